"""An application whose lifespan is `async with kv` can be started several times, as its own tests do."""

from contextlib import asynccontextmanager

from fastapi import Depends, FastAPI, Request
from fastapi.testclient import TestClient

from tests.process.support import STEADY
from zkv import AsyncClient, LocalCluster
from zkv.integrations.starlette import SessionMiddleware, rate_limit


def test_sessions_and_rate_limit_work_after_each_start():
    with LocalCluster(1, shards=4, **STEADY) as cluster:
        kv = AsyncClient(cluster.manager, timeout_s=30)

        @asynccontextmanager
        async def lifespan(_):
            async with kv:
                yield

        app = FastAPI(lifespan=lifespan)
        app.add_middleware(SessionMiddleware, kv=kv)

        @app.get("/", dependencies=[Depends(rate_limit(kv, "home", 4, 10**8))])
        async def home(request: Request):
            request.session["visits"] = request.session.get("visits", 0) + 1
            return request.session["visits"]

        for _ in range(2):
            with TestClient(app) as browser:
                assert [browser.get("/").json(), browser.get("/").json()] == [1, 2]
        with TestClient(app) as browser:
            assert browser.get("/").status_code == 429
