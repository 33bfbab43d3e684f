"""Access control for the page: token authentication, and protection against other sites in the same browser.

If the cluster has a secret, the URL carries a token derived from it, as in Jupyter, and a cookie then stores the token.
Without a secret, the page accepts only loopback host names. Otherwise a site could point its own name at this server
and read the page (DNS rebinding).
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from typing import Any, Final
from urllib.parse import urlsplit

from zkv.core.settings import is_loopback, join_endpoint

App = Callable[[Any, Any, Any], Awaitable[None]]
METRICS_PATH: Final = "/metrics"
"""This path needs no token. The metrics name namespaces and queues, but keys only if `is_authorized`."""


def is_authorized(header: str, token: str) -> bool:
    """Return whether the page needs no token, or the `Authorization` header has it as a bearer token."""
    return not token or hmac.compare_digest(header.encode(), f"Bearer {token}".encode())


def with_access_control(app: App, token: str, *, any_name: bool) -> App:
    """Wrap an ASGI application with the access checks. `any_name` also allows host names other than loopback."""
    from starlette.requests import HTTPConnection
    from starlette.responses import PlainTextResponse, RedirectResponse

    cookie = f"zkv-{token[:4]}"  # cookies are shared by all ports of a host

    def is_token(shown: str) -> bool:
        return hmac.compare_digest(shown.encode(), token.encode())

    def denial_reason(request: HTTPConnection) -> str:
        host = request.headers.get("host", "")
        site, use = (request.headers.get(f"sec-fetch-{what}") for what in ("site", "dest"))
        is_embedded = site in ("cross-site", "same-site") and use != "document"
        if is_embedded or request.headers.get("origin", f"//{host}").partition("//")[2] != host:
            return "cross-site requests are not allowed"
        if not (any_name or is_loopback(join_endpoint(urlsplit(f"//{host}").hostname or "", 0))):
            return "this page is only served on localhost: see `zkv web --help` for remote access"
        if token and request.scope["path"] != METRICS_PATH and not is_token(request.cookies.get(cookie, "")):
            return "a token is required: open the URL with ?token=… that `zkv web` or `zkv launch status` prints"
        return ""

    async def guard(scope: Any, receive: Any, send: Any) -> None:
        async def send_denying_frames(message: Any) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), (b"x-frame-options", b"DENY")]
            await send(message)

        if scope["type"] == "lifespan":
            return await app(scope, receive, send)
        request = HTTPConnection(scope)
        if token and scope["type"] == "http" and is_token(request.query_params.get("token", "")):
            redirect = RedirectResponse(".")
            redirect.set_cookie(cookie, token, httponly=True)
            return await redirect(scope, receive, send)
        why = denial_reason(request)
        if not why:
            return await app(scope, receive, send_denying_frames)
        if scope["type"] == "http":
            return await PlainTextResponse(why, 403)(scope, receive, send)
        await send({"type": "websocket.close"})
        return None

    return guard
