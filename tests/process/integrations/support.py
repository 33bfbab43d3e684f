"""Small sites for the tests of the adapters."""

import asyncio
from contextlib import contextmanager

from django.conf import settings
from django.core.cache import caches
from django.test import override_settings
from flask import Flask
from flask_caching import Cache
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from zkv import AsyncClient
from zkv.integrations.starlette import SessionMiddleware


@contextmanager
def django_site(location, **params):
    if not settings.configured:
        settings.configure(SECRET_KEY="tests")
    cache = {"BACKEND": "zkv.integrations.django.ZkvCache", "LOCATION": location, **params}
    with override_settings(CACHES={"default": cache}):
        yield caches["default"]


def flask_cache(manager, options=None, **config):
    app = Flask(__name__)
    app.config.update(config, CACHE_OPTIONS={"manager": manager, **(options or {})})
    return Cache(app, config={"CACHE_TYPE": "zkv.integrations.cachelib.ZkvCache"})


def with_async_client(manager, function):
    async def main():
        async with AsyncClient(manager) as kv:
            return await function(kv)

    return asyncio.run(main())


def visit(manager, token="", view=len, **options):
    """Call `view` with the session of one request. Return the session and the id that the response sets, or None."""
    return visit_page(manager, token, lambda request: view(request.session), **options)


def visit_page(manager, token, page, **options):
    """Do what `visit` does, for a function that takes the request."""
    cookie = f"{options.get('session_cookie', 'session')}={token}"
    scope, sent = {"type": "http", "headers": [(b"cookie", cookie.encode())]}, asyncio.Queue()

    async def app(scope, receive, send):
        page(Request(scope))
        await Response()(scope, receive, send)

    with_async_client(manager, lambda kv: SessionMiddleware(app, kv, **options)(scope, sent.get, sent.put))
    header = dict(sent.get_nowait()["headers"]).get(b"set-cookie")
    return scope["session"], header and header.decode().partition(";")[0].partition("=")[2]


def log_in(session):
    session["user"] = "ada"


async def passes(*limits, host="a"):
    """Return whether one request passes all limits."""
    request = Request({"type": "http", "client": (host, 1)})
    try:
        for limit in limits:
            await limit(request)
    except HTTPException as refusal:
        if refusal.status_code != 429 or int(refusal.headers["Retry-After"]) < 1:
            raise
        return False
    return True
