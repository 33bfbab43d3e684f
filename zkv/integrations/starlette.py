"""Sessions and rate limits for Starlette and FastAPI, shared by all processes of a site (see docs/guide/frameworks.md).

`secret_key` is optional. Reading a session does not save it; call `request.session.mark_modified()` to extend its life.
While the cluster is unavailable, requests that use a session or a limit fail.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Awaitable, Callable
from copy import deepcopy
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from inspect import isawaitable
from math import ceil, inf
from typing import Any, Final, Self

from starlette.datastructures import MutableHeaders, Secret
from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zkv.client import AsyncClient
from zkv.client.arguments import checked_ttl_ms
from zkv.client.results import Key
from zkv.client.transactions.interface import AsyncTransaction
from zkv.core.durations import Duration, seconds
from zkv.errors import UsageError
from zkv.integrations.counters import incr_expiring

FORTNIGHT_S: Final = 14 * 86400
BOUND_ID_PREFIX: Final = "s."
"""The prefix of session ids that are bound to their cookie's path and domain. The ids of zkv 0.1 contain no dot."""


class _Session(dict[str, Any]):
    """Behaves like Starlette's `Session`, whose module cannot be imported without itsdangerous."""

    accessed = False
    modified = False
    renews = False
    """Whether `renew_session` has requested a new session id."""

    def mark_accessed(self) -> None:
        """Record that the session was read. `request.session` calls this."""
        self.accessed = True

    def mark_modified(self) -> None:
        """Save the session and restart its expiry after this request, even if its content has not changed."""
        self.accessed = self.modified = True

    def __setitem__(self, key: str, value: Any) -> None:
        self.mark_modified()
        super().__setitem__(key, value)

    def __delitem__(self, key: str) -> None:
        self.mark_modified()
        super().__delitem__(key)

    def __ior__(self, other: Any) -> Self:  # type: ignore[override,misc]
        self.update(other)
        return self

    def update(self, *others: Any, **items: Any) -> None:
        self.mark_modified()
        super().update(*others, **items)

    def setdefault(self, key: str, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self, key: str, *default: Any) -> Any:
        if key in self:
            self.mark_modified()
        return super().pop(key, *default)

    def popitem(self) -> tuple[str, Any]:
        if self:
            self.mark_modified()
        return super().popitem()

    def clear(self) -> None:
        self.mark_modified()
        super().clear()


@dataclass(eq=False)
class SessionMiddleware:
    """Middleware that stores `request.session` in the cluster. The cookie holds only a random id.

    The options are those of Starlette's own middleware. A session expires `max_age` seconds after it was last assigned
    to or changed. With `max_age=None`, it ends when the browser closes, or after 14 days. If concurrent requests change
    a session, the last write wins. WebSockets can only read it. Sites share sessions only if their namespace,
    `session_cookie`, `path`, `domain` and `secret_key` are all the same.
    """

    app: ASGIApp
    kv: AsyncClient
    _: KW_ONLY
    session_cookie: str = "session"
    max_age: int | timedelta | None = FORTNIGHT_S
    path: str = "/"
    same_site: str = "lax"
    https_only: bool = False
    domain: str | None = None
    partitioned: bool = False
    secret_key: str | Secret | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        _check_async_client(self.kv)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self.app(scope, receive, send)
            return
        token = HTTPConnection(scope).cookies.get(self.session_cookie)
        before = await self.kv.get(self._key(token), {}, read="primary") if token else {}
        session = scope["session"] = _Session(deepcopy(before))

        async def send_with_cookie(message: Message) -> None:
            if message["type"] == "http.response.start":
                message.setdefault("headers", [])
                headers = MutableHeaders(scope=message)
                if session.accessed:
                    headers.add_vary_header("Cookie")
                is_changed = (session or before) and (session.modified or session.renews or session != before)
                # Never adopt an id that the cluster does not know, because an attacker may have chosen it.
                if is_changed and (cookie := await self._save(token if before else None, session)):
                    headers.append("Set-Cookie", cookie)
            await send(message)

        await self.app(scope, receive, send_with_cookie)

    async def _save(self, token: str | None, session: _Session) -> str | None:
        """Save or delete the session and return the cookie to set.

        Return None if the session has ended in the meantime, so that a slow request cannot undo a logout.
        """
        if not session:
            if token:
                await self.kv.delete(self._key(token))
            return self._cookie("null", 0)
        max_age = ceil(self.max_age.total_seconds()) if isinstance(self.max_age, timedelta) else self.max_age
        ttl_s = FORTNIGHT_S if max_age is None else max(max_age, 0.001)
        new = token if token and not session.renews else BOUND_ID_PREFIX + secrets.token_urlsafe(32)
        saved = await self.kv.put(self._key(new), dict(session), if_present=new == token, ttl_s=ttl_s)
        # The old id is deleted last, so that the session survives if it cannot be saved under the new one.
        if token and new != token and not (await self.kv.delete(self._key(token))).existed:
            await self.kv.delete(self._key(new))
            return None
        return self._cookie(new, max_age) if saved else None

    def _key(self, token: str) -> str:
        """Return the session's key. The id is hashed, so that a list of keys does not reveal valid cookies."""
        # An id from zkv 0.1 does not record its path and domain. It stays valid until its session ends.
        is_bound = token.startswith(BOUND_ID_PREFIX) and (self.path, self.domain) != ("/", None)
        if is_bound or self.secret_key is not None:
            site = json.dumps([self.path, self.domain, str(self.secret_key), token])
            return f"starlette:site-session:{self.session_cookie}:{_hashed(site)}"
        return f"starlette:session:{self.session_cookie}:{_hashed(token)}"

    def _cookie(self, token: str, max_age: int | None) -> str:
        parts = {
            f"{self.session_cookie}={token}; path={self.path}": True,
            f"Max-Age={max_age}": max_age is not None,
            f"httponly; samesite={self.same_site}": True,
            "secure": self.https_only,
            f"domain={self.domain}": self.domain is not None,
            "partitioned": self.partitioned,
        }
        return "; ".join(part for part, is_wanted in parts.items() if is_wanted)


def renew_session(request: HTTPConnection) -> None:
    """Give the session a new id.

    Call this at login. Otherwise anyone who knew the id before the login would be logged in too (session fixation).
    """
    request.scope["session"].renews = True


def _address(request: HTTPConnection) -> str:
    return request.client.host if request.client else ""


def rate_limit(
    kv: AsyncClient,
    name: str,
    times: int,
    per_s: Duration,
    *,
    who: Callable[[HTTPConnection], object] = _address,
    sliding: bool = False,
) -> Callable[[HTTPConnection], Awaitable[None]]:
    """Return a check that allows each caller `times` requests per window, and responds to further ones with status 429.

    A window starts with the caller's first request and lasts `per_s` seconds, so almost twice the limit can pass
    around its end. With `sliding`, no period of `per_s` seconds has more than `times` accepted requests. That costs a
    transaction for each request, and a key for each accepted one. Pass the check to FastAPI's `Depends`, or await it
    with the request.

    `who` is a function or coroutine function that takes the request and identifies the caller; the default uses the
    client's address. Limits share their counts only if `name`, `times`, `per_s` and `sliding` are all the same.
    """
    _check_async_client(kv)
    window_s = seconds(per_s)
    window_ms = checked_ttl_ms(window_s, required=True)
    if not isinstance(times, int | float) or not times >= 0:
        raise UsageError(f"times must be a non-negative number of requests, not {times!r}")
    if not callable(who):
        raise UsageError(f"who must be a function that takes the request and returns the caller's name, not {who!r}")

    async def check(request: HTTPConnection) -> None:
        caller = _hashed(await _caller(who, request))
        key = f"starlette:limit:{name}:{times}:{window_ms}:{caller}"
        # If equal limits guard one request, for example on a router and on its route, only the first one counts it.
        if request.scope.setdefault("zkv.rate_limits", {}).setdefault(key, check) is not check:
            count = await kv.get(key, 0, read="primary")
        elif (count := await incr_expiring(kv, key, 1, window_s)) == 1:
            count = await _continue_window(kv, f"starlette:rate:{name}:{caller}", key, window_s) or count
        if count > times:
            raise HTTPException(429, headers={"Retry-After": str(ceil(min(await kv.ttl(key) or 0, window_s)))})

    async def check_sliding(request: HTTPConnection) -> None:
        key = f"starlette:sliding:{name}:{times}:{window_ms}:{_hashed(await _caller(who, request))}"
        if times == inf or request.scope.setdefault("zkv.rate_limits", {}).setdefault(key, check) is not check:
            return
        oldest = await kv.transact(_take_slot, key, int(times), window_s) if times >= 1 else (key,)
        if oldest is not None:
            raise HTTPException(429, headers={"Retry-After": str(ceil(await kv.ttl(oldest) or window_s * (times < 1)))})

    return check_sliding if sliding else check


async def _take_slot(tx: AsyncTransaction, key: str, slots: int, window_s: float) -> Key | None:
    """Occupy the next of a ring of slots for one window. If it is still occupied, return its key instead.

    The slots are used in turn, so the next one is that of the oldest request, and only the cluster's clock matters.
    """
    position = await tx.get(key, 0)
    if await tx.exists((key, position)):
        return key, position
    tx.put((key, position), True, ttl_s=window_s)
    tx.put(key, (position + 1) % slots, ttl_s=window_s)
    return None


async def _caller(who: Callable[[HTTPConnection], object], request: HTTPConnection) -> str:
    caller = who(request)
    if isawaitable(caller):
        caller = await caller
    if (text := str(caller)) == object.__repr__(caller):  # a memory address, which differs between requests
        raise UsageError(f"who returned {text}, which does not identify a caller: return a name or an id")
    return text


async def _continue_window(kv: AsyncClient, old_key: str, key: str, window_s: float) -> Any:
    """Carry over the count and the end of a window that zkv 0.1 started. Return the sum, or None if there is none."""
    left_s = await kv.ttl(old_key)
    if not left_s or left_s > window_s:
        return None
    count = await incr_expiring(kv, key, await kv.get(old_key, 0, read="primary"), left_s)
    await kv.touch(key, left_s)
    return count


def _hashed(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _check_async_client(kv: object) -> None:
    if not isinstance(kv, AsyncClient):
        raise UsageError(f"kv must be an AsyncClient, not a {type(kv).__name__}")
