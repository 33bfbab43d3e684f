"""The ids of sessions, and their keys in the cluster.

The middleware cannot know which change of a session is a login. As with Starlette's own cookie, an id therefore stands
for one *version* of the contents, and each change gets a new id. Whoever knew an id before a login sees only the
contents from before it.

- An id is `s.SESSION.VERSION`, with two random parts. It is valid while the key of its version and the key of its
  session both exist. A logout deletes the session's key, which ends all versions at once.
- A version is *retired* when the browser first sends its successor, and then expires after `GRACE_S`. Retiring it
  earlier would log out a browser that has not received the response with the new id.
- For `GRACE_S` after a version has got a successor, it is *superseded*. A request that only extends it then sets no
  cookie, because that would replace the newer id in the browser.
- A *plain* id has no parts, and needs only the key of its version. Its first change creates the session's key, whose
  value names that key for the logout.
"""

from __future__ import annotations

import json
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from zkv.client import AsyncClient
from zkv.errors import ZkvError
from zkv.integrations.starlette.common import hashed

BOUND_ID_PREFIX: Final = "s."
"""The prefix of session ids that are bound to their cookie's path and domain. Other ids contain no dot."""
GRACE_S: Final = 30.0
"""How long a retired id stays valid, for the requests that a browser has sent before it got the next one."""


@dataclass(frozen=True)
class SessionStore:
    """Reads and writes the sessions of one site."""

    kv: AsyncClient
    cookie: str
    path: str
    domain: str | None
    secret_key: str | None = field(repr=False)
    ttl_s: float

    async def read(self, token: str) -> dict[str, Any]:
        """Return the contents for an id, which are empty if the id is not valid."""
        keys = [self._key(token), self._session_key(token), self._predecessor_key(token)]
        contents, session, predecessor = await self.kv.mget(keys, read="primary")
        if contents is None or (session is None and not _is_plain(token)):
            return {}
        if predecessor is not None:
            with suppress(ZkvError):  # the next request tries again
                await self.kv.touch(predecessor, self._grace_s)
                await self.kv.delete(self._predecessor_key(token))
        return dict(contents)

    async def create(self, contents: dict[str, Any]) -> str:
        """Begin a session, and return its first id."""
        token = _new_id(secrets.token_urlsafe(16))
        await self.kv.put(self._key(token), contents, ttl_s=self.ttl_s)
        await self.kv.put(self._session_key(token), True, ttl_s=self.ttl_s)
        return token

    async def replace(self, token: str, contents: dict[str, Any]) -> str | None:
        """End a session and begin another. Return the new id, or None if the session had already ended."""
        new = await self.create(contents)  # first, so that the session survives if the contents cannot be saved
        if await self.end(token):
            return new
        await self.end(new)
        return None

    async def refresh(self, token: str, contents: dict[str, Any]) -> str | None:
        """Restart the expiry of an unchanged version. Return its id, or None if it has ended or is superseded."""
        if await self.kv.get(self._superseded_key(token), read="primary"):
            return None
        if not await self.kv.put(self._key(token), contents, if_present=True, ttl_s=self.ttl_s):
            return None
        return token if await self._extend(token) or _is_plain(token) else None

    async def save(self, token: str, contents: dict[str, Any]) -> str | None:
        """Save a new version. Return its id, or None if the session has ended."""
        new = _new_id(_session_of(token))
        await self.kv.mput({self._key(new): contents, self._predecessor_key(new): self._key(token)}, ttl_s=self.ttl_s)
        is_open = await self._extend(new)
        if not is_open and _is_plain(token):
            await self.kv.put(self._session_key(new), self._key(token), ttl_s=self.ttl_s)
            is_open = await self.kv.get(self._key(token), read="primary") is not None  # a logout may have intervened
        if not is_open:
            await self.end(new)
            return None
        await self.kv.put(self._superseded_key(token), True, ttl_s=self._grace_s)
        return new

    async def end(self, token: str) -> bool:
        """Make all ids of a session invalid. Return whether the session existed."""
        # The key of a plain id goes first, so that `save` cannot create the session's key again.
        if _is_plain(token):
            plain_key = self._key(token)
        else:
            plain_key = await self.kv.get(self._session_key(token), read="primary")
        had_plain_id = isinstance(plain_key, str) and (await self.kv.delete(plain_key)).existed
        deleted = await self.kv.delete(self._session_key(token))
        await self.kv.mdelete([self._key(token), self._predecessor_key(token)])
        return deleted.existed or had_plain_id

    async def _extend(self, token: str) -> bool:
        """Restart the expiry of a session. Return whether its key exists."""
        return await self.kv.touch(self._session_key(token), self.ttl_s) is not None

    @property
    def _grace_s(self) -> float:
        return min(GRACE_S, self.ttl_s)

    def _key(self, token: str) -> str:
        """Return the key of a version. The id is hashed, so that a list of keys does not reveal valid cookies."""
        # An id without the prefix does not record its path and domain.
        is_bound = token.startswith(BOUND_ID_PREFIX) and (self.path, self.domain) != ("/", None)
        if is_bound or self.secret_key is not None:
            site = json.dumps([self.path, self.domain, str(self.secret_key), token])
            return f"starlette:site-session:{self.cookie}:{hashed(site)}"
        return f"starlette:session:{self.cookie}:{hashed(token)}"

    def _session_key(self, token: str) -> str:
        """Return the key without which no version of this id's session is valid."""
        return f"{self._key(BOUND_ID_PREFIX + _session_of(token))}:open"

    def _predecessor_key(self, token: str) -> str:
        """Return the key that names the preceding version, until that one is retired."""
        return f"{self._key(token)}:predecessor"

    def _superseded_key(self, token: str) -> str:
        """Return the key that exists while this version is superseded."""
        return f"{self._key(token)}:superseded"


def _new_id(session: str) -> str:
    return f"{BOUND_ID_PREFIX}{session}.{secrets.token_urlsafe(32)}"


def _is_plain(token: str) -> bool:
    return token.count(".") != 2


def _session_of(token: str) -> str:
    """Return the part SESSION of an id and of its successors."""
    return hashed(f"session:{token}")[:32] if _is_plain(token) else token.split(".")[1]
