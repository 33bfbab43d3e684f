"""Passes an error of a middleware to the application's exception handlers.

Starlette calls those handlers below all middleware, so it would answer such an error with status 500.
"""

from __future__ import annotations

from typing import Any

from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.types import Receive, Scope, Send


def handlers_of(scope: Scope) -> dict[Any, Any]:
    """Return the exception handlers of the application that the request has entered last.

    The handler for `Exception` is left out. Starlette calls it above all middleware, and then logs the error.
    """
    handlers = getattr(scope.get("app"), "exception_handlers", {})
    return {kind: handler for kind, handler in handlers.items() if kind is not Exception}


async def handle(error: Exception, handlers: dict[Any, Any], scope: Scope, receive: Receive, send: Send) -> None:
    """Respond with the handler that Starlette chooses for `error`. Raise the error if there is none."""

    async def fail(scope: Scope, receive: Receive, send: Send) -> None:
        raise error

    await ExceptionMiddleware(fail, handlers)(scope, receive, send)
