"""Sessions for Starlette and FastAPI."""

from __future__ import annotations

import asyncio
import json
import secrets
from copy import deepcopy
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from math import ceil
from typing import Any, Final

from starlette.datastructures import MutableHeaders, Secret
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zkv.client import AsyncClient
from zkv.errors import TimedOut, Unavailable, ZkvError
from zkv.integrations.starlette.common import check_async_client, hashed
from zkv.integrations.starlette.contents import Session, UnreadSession
from zkv.integrations.starlette.handlers import handle, handlers_of

FORTNIGHT_S: Final = 14 * 86400
BOUND_ID_PREFIX: Final = "s."
"""The prefix of session ids that are bound to their cookie's path and domain. Other ids contain no dot."""
OUTAGE_READ_S: Final = 0.25
"""How long a request waits for its session after a failed read.

All requests with a cookie read their session, because `request.session` cannot wait.
"""


class _Unanswered(Exception):
    """A request has ended with an error of zkv, and nothing has been sent to the browser."""

    def __init__(self, error: ZkvError) -> None:
        self.error = error


@dataclass(eq=False)
class SessionMiddleware:
    """Middleware that stores `request.session` in the cluster. The cookie holds only a random id.

    The options are those of Starlette's own middleware. A session expires `max_age` seconds after it was last assigned
    to or changed. With `max_age=None`, it ends when the browser closes, or after 14 days. If concurrent requests change
    a session, the last write wins. WebSockets can only read it. Sites share sessions only if their namespace,
    `session_cookie`, `path`, `domain` and `secret_key` are all the same.

    `secret_key` is optional. Reading a session does not save it; call `request.session.mark_modified()` to extend its
    life.

    If a session cannot be read because of an outage, the request goes on, and any use of the session raises TimedOut or
    Unavailable. Until a read succeeds again, requests wait for only a quarter of a second. If a session cannot be
    saved, the page's response is dropped, and its background tasks may not run. Both errors reach the application's
    exception handlers, unless a middleware that was added after this one uses the session.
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
        check_async_client(self.kv)
        self._has_read_failed = False
        self._outage_reads: set[asyncio.Task[dict[str, Any]]] = set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self.app(scope, receive, send)
            return
        # A mounted application replaces `scope["app"]`.
        outer_handlers = handlers_of(scope)
        try:
            await self._serve(scope, receive, send)
        except _Unanswered as unanswered:
            error = unanswered.error
        else:
            return
        await handle(error, outer_handlers | handlers_of(scope), scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application with its session. Raise _Unanswered if an error of zkv has prevented any response."""
        token = HTTPConnection(scope).cookies.get(self.session_cookie)
        session: Session | UnreadSession
        try:
            before = await self._read(token) if token else {}
            session = Session(deepcopy(before))
        except (TimedOut, Unavailable) as error:
            session = UnreadSession(error)
        scope["session"] = session
        save_error: ZkvError | None = None
        has_responded = False

        async def send_with_cookie(message: Message) -> None:
            nonlocal save_error, has_responded
            if message["type"] == "http.response.start" and save_error is None:
                message.setdefault("headers", [])
                headers = MutableHeaders(scope=message)
                if session.accessed:
                    headers.add_vary_header("Cookie")
                try:
                    if isinstance(session, Session):
                        cookie = await self._save_changes(token, before, session)
                        if cookie:
                            headers.append("Set-Cookie", cookie)
                except ZkvError as error:
                    save_error = error
            if save_error is not None:
                raise save_error
            has_responded = True
            await send(message)

        try:
            await self.app(scope, receive, send_with_cookie)
        except Exception as error:
            # The layers below believe that the response has started, and turn a failed save into other exceptions.
            cause = save_error or error
            if has_responded or not isinstance(cause, ZkvError):
                raise
            raise _Unanswered(cause) from None
        if save_error is not None:
            raise _Unanswered(save_error)

    async def _read(self, token: str) -> dict[str, Any]:
        """Return the stored session, or an empty one if the cluster has none with this id."""
        if not self._has_read_failed:
            return await self._get(token)
        # The read continues without its request. Otherwise, no read would ever succeed again over a slow link.
        read = asyncio.create_task(self._get(token))
        self._outage_reads.add(read)
        read.add_done_callback(self._forget_read)
        await asyncio.wait([read], timeout=OUTAGE_READ_S)
        if not read.done():
            message = f"the session was not read within {OUTAGE_READ_S} s, which is the limit after a failed read"
            raise TimedOut(message, outcome_unknown=False)
        return read.result()

    def _forget_read(self, read: asyncio.Task[dict[str, Any]]) -> None:
        self._outage_reads.remove(read)
        if not read.cancelled():
            read.exception()  # asyncio would log an error that no request has seen

    async def _get(self, token: str) -> dict[str, Any]:
        """Read a session within the client's timeout, and record whether the cluster has answered."""
        try:
            stored: dict[str, Any] = await self.kv.get(self._key(token), {}, read="primary")
        except (TimedOut, Unavailable):
            self._has_read_failed = True
            raise
        self._has_read_failed = False
        return stored

    async def _save_changes(self, token: str | None, before: dict[str, Any], session: Session) -> str | None:
        """Save the session if the request has changed it. Return the cookie to set, if any."""
        if not session and not before:
            return None
        if not session.modified and not session.renews and session == before:
            return None
        # Never adopt an id that the cluster does not know, because an attacker may have chosen it.
        return await self._save(token if before else None, session)

    async def _save(self, token: str | None, session: Session) -> str | None:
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
        # An id without the prefix does not record its path and domain. It stays valid until its session ends.
        is_bound = token.startswith(BOUND_ID_PREFIX) and (self.path, self.domain) != ("/", None)
        if is_bound or self.secret_key is not None:
            site = json.dumps([self.path, self.domain, str(self.secret_key), token])
            return f"starlette:site-session:{self.session_cookie}:{hashed(site)}"
        return f"starlette:session:{self.session_cookie}:{hashed(token)}"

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
    request.scope["session"].renew()
