"""Sessions for Starlette and FastAPI."""

from __future__ import annotations

import asyncio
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
from zkv.integrations.starlette.common import check_async_client
from zkv.integrations.starlette.contents import Session, UnreadSession
from zkv.integrations.starlette.handlers import handle, handlers_of
from zkv.integrations.starlette.store import SessionStore

FORTNIGHT_S: Final = 14 * 86400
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

    Each change of the contents gives the cookie a new id, so an id from before a login never sees the login. For the
    sake of parallel requests, the previous id keeps its old contents until 30 seconds after the browser has first sent
    the new one. If the browser never does so, as after a lost response, both ids last until they expire.
    `request.session.clear()` and `renew_session` end all earlier ids immediately. Removing an item does not, unless it
    was the last one.

    `secret_key` is optional. Reading a session does not save it; call `request.session.mark_modified()` to extend its
    life.

    If a session cannot be read or decoded, the request goes on, and any use of the session raises that error. In an
    outage it is TimedOut or Unavailable, and requests wait for only a quarter of a second until a read succeeds again.
    If a session cannot be saved, the page's response is dropped, and its background tasks may not run. Both errors
    reach the application's exception handlers, unless a middleware that was added after this one uses the session.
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
        max_age = self.max_age
        self._max_age_s = ceil(max_age.total_seconds()) if isinstance(max_age, timedelta) else max_age
        ttl_s = FORTNIGHT_S if self._max_age_s is None else max(self._max_age_s, 0.001)
        secret_key = None if self.secret_key is None else str(self.secret_key)
        self._store = SessionStore(self.kv, self.session_cookie, self.path, self.domain, secret_key, ttl_s)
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
        except ZkvError as error:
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
                        if scope["session"] is not session:  # a logout, as in `request.scope["session"] = {}`
                            session.clear()
                            session.update(scope["session"])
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
            stored = await self._store.read(token)
        except (TimedOut, Unavailable):
            self._has_read_failed = True
            raise
        self._has_read_failed = False
        return stored

    async def _save_changes(self, token: str | None, before: dict[str, Any], session: Session) -> str | None:
        """Save the session if the request has changed it. Return the cookie to set, if any.

        There is none if the session has ended in the meantime, so that a slow request cannot undo a logout.
        """
        if not session and not before:
            return None
        if not session.modified and not session.renews and session == before:
            return None
        new: str | None
        if not token or not before:  # never adopt an id that the cluster does not know: an attacker may have chosen it
            new = await self._store.create(dict(session))
        elif not session:
            await self._store.end(token)
            return self._cookie("null", 0)
        elif session.renews:
            new = await self._store.replace(token, dict(session))
        elif session == before:
            new = await self._store.refresh(token, dict(session))
        else:
            new = await self._store.save(token, dict(session))
        return None if new is None else self._cookie(new, self._max_age_s)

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
    """Give the session a new id, and end all its earlier ids at once.

    A login is safe without this call. With it, somebody who knew an earlier id cannot even log the user out.
    """
    request.scope["session"].renew()
