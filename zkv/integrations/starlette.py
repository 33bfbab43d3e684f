"""Sessions and rate limits for Starlette and FastAPI, shared by all processes of a site (docs/RECIPES.md)."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Awaitable, Callable
from copy import deepcopy
from dataclasses import KW_ONLY, dataclass
from math import ceil, inf
from typing import Any, Final

from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zkv.client import AsyncClient
from zkv.errors import UsageError

FORTNIGHT_S: Final = 14 * 86400


class _Session(dict[str, Any]):
    accessed = False
    renews = False

    def mark_accessed(self) -> None:
        """Called by `request.session`."""
        self.accessed = True


@dataclass(eq=False)
class SessionMiddleware:
    """Keeps `request.session` in the cluster; the cookie is a random id. The options are those of Starlette's own.

    A session ends `max_age` seconds after its last change; None: with the browser, or after a fortnight. Of requests
    that change it at the same time the last one wins. WebSockets can only read it.
    """

    app: ASGIApp
    kv: AsyncClient
    _: KW_ONLY
    session_cookie: str = "session"
    max_age: int | None = FORTNIGHT_S
    path: str = "/"
    same_site: str = "lax"
    https_only: bool = False
    domain: str | None = None
    partitioned: bool = False

    def __post_init__(self) -> None:
        _check(self.kv)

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
                is_changed = session != before or session.renews
                # An id that the cluster does not know is never adopted: somebody else may have chosen it.
                if is_changed and (cookie := await self._save(token if before else None, session)):
                    headers.append("Set-Cookie", cookie)
            await send(message)

        await self.app(scope, receive, send_with_cookie)

    async def _save(self, token: str | None, session: _Session) -> str | None:
        """Returns the cookie; None if the session has ended meanwhile, for a slow request must not undo a logout."""
        if (session.renews or not session) and token:
            if not (await self.kv.delete(self._key(token))).existed and session:
                return None
            token = None
        if not session:
            return self._cookie("null", 0)
        ttl_s = FORTNIGHT_S if self.max_age is None else max(self.max_age, 0.001)
        new = token or secrets.token_urlsafe(32)
        saved = await self.kv.put(self._key(new), dict(session), if_present=bool(token), ttl_s=ttl_s)
        return self._cookie(new, self.max_age) if saved else None

    def _key(self, token: str) -> str:
        """Hashed, so that who can list keys cannot make cookies of them."""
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
    """Give the session a new id. Call it at a login: whoever knew the old id would be logged in, too."""
    request.scope["session"].renews = True


def _address(request: HTTPConnection) -> str:
    return request.client.host if request.client else ""


def rate_limit(
    kv: AsyncClient, name: str, times: int, per_s: float, *, who: Callable[[HTTPConnection], object] = _address
) -> Callable[[HTTPConnection], Awaitable[None]]:
    """A check that lets a caller pass `times` in the `per_s` seconds from his first request, and answers 429 to the
    rest. For FastAPI's `Depends`, or to be awaited with the request. `who` tells callers apart: by address."""
    _check(kv)

    async def check(request: HTTPConnection) -> None:
        key = f"starlette:rate:{name}:{_hashed(str(who(request)))}"
        async with kv.pipeline() as p:
            p.put(key, 0, if_absent=True, ttl_s=per_s)
            count, left = p.incr(key), p.ttl(key)
        if left.result() == inf:  # it expired between put and incr
            await kv.touch(key, per_s)
        if count.result() > times:
            raise HTTPException(429, headers={"Retry-After": str(ceil(min(left.result() or 0, per_s)))})

    return check


def _hashed(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _check(kv: object) -> None:
    if not isinstance(kv, AsyncClient):
        raise UsageError(f"kv must be an AsyncClient, not a {type(kv).__name__}")
