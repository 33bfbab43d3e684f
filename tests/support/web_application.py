"""The web application that `webservers.py` runs: `/KEY` increments the counter KEY, and returns its new value.

It opens its clients and reads a key while it is imported, which preforking servers do before they fork.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import Any

from zkv import AsyncClient, Client

kv = Client(os.environ["WEBSERVERS_MANAGER"])
async_kv = AsyncClient(os.environ["WEBSERVERS_MANAGER"])
kv.get("settings")


def wsgi(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    """Answer a WSGI request."""
    body = b"%d" % kv.incr(environ["PATH_INFO"])
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope: dict[str, Any], _: object, send: Callable[[dict[str, Any]], Awaitable[None]]) -> None:
    """Answer an ASGI request."""
    body = b"%d" % await async_kv.incr(scope["path"])
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
    await send({"type": "http.response.body", "body": body})
