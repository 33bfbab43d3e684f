"""The ids of sessions, and their keys in the cluster.

The middleware cannot know which change of a session is a login. As with Starlette's own cookie, an id therefore stands
for one *version* of the contents, and each change gets a new id. Whoever knew an id before a login sees only the
contents from before it.

- An id is `s.SESSION.VERSION`, with two random parts. It is valid while the key of its version and the key of its
  session both exist. A logout deletes the session's key, which ends all versions at once.
- A version is *retired* when the browser first sends its successor, and then expires after `GRACE_S`. Retiring it
  earlier would log out a browser that has not received the response with the new id.
- An id without the part SESSION has only one key. Its first change begins a new session.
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
        if contents is None or session is None:
            return {}
        if predecessor is not None:
            with suppress(ZkvError):  # the next request tries again
                await self._retire(predecessor)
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

    async def save(self, token: str, before: dict[str, Any], contents: dict[str, Any]) -> str | None:
        """Save a session and restart its expiry. Return the id for these contents, or None if the session has ended."""
        if contents == before:
            is_saved = await self.kv.put(self._key(token), contents, if_present=True, ttl_s=self.ttl_s)
            return token if is_saved and await self._extend(token) else None
        session = _session_of(token)
        if session is None:
            return await self.replace(token, contents)
        new = _new_id(session)
        await self.kv.mput({self._key(new): contents, self._predecessor_key(new): self._key(token)}, ttl_s=self.ttl_s)
        if not await self._extend(new):
            await self.end(new)
            return None
        if _may_be_logout(before, contents):
            await self._retire(self._key(token))  # the browser may never send the new id
        return new

    async def end(self, token: str) -> bool:
        """Make all ids of a session invalid. Return whether the session existed."""
        deleted = await self.kv.delete(self._session_key(token))
        await self.kv.mdelete([self._key(token), self._predecessor_key(token)])
        return deleted.existed

    async def _extend(self, token: str) -> bool:
        """Restart the expiry of a session. Return whether it exists."""
        return await self.kv.touch(self._session_key(token), self.ttl_s) is not None

    async def _retire(self, key: str) -> None:
        await self.kv.touch(key, min(GRACE_S, self.ttl_s))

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
        session = _session_of(token)
        return self._key(token) if session is None else f"{self._key(BOUND_ID_PREFIX + session)}:open"

    def _predecessor_key(self, token: str) -> str:
        """Return the key that names the preceding version, until that one is retired."""
        return f"{self._key(token)}:predecessor"


def _new_id(session: str) -> str:
    return f"{BOUND_ID_PREFIX}{session}.{secrets.token_urlsafe(32)}"


def _session_of(token: str) -> str | None:
    parts = token.split(".")
    return parts[1] if len(parts) == 3 else None


def _may_be_logout(before: dict[str, Any], contents: dict[str, Any]) -> bool:
    """Return whether an item was removed, or was set to None or False."""
    for name, old in before.items():
        new = contents.get(name)
        if new is not old and (new is None or new is False):
            return True
    return False
