"""Takes the pictures of the page in docs/pictures/: `make screenshots`."""

from __future__ import annotations

import re
import socket
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.scenario.managed_cluster import ManagedCluster
from tests.support.browser import CHROMIUM, MISSING, browsing
from tests.support.load import loaded
from tests.support.processes import answer, spawn
from zkv import Client, LocalCluster
from zkv.core.shardmap import ShardMap
from zkv.monitor.observer import Observer

PICTURES: Final = Path(__file__).with_name("pictures")


def of_a_kill() -> None:
    how: dict[str, Any] = {"memory_limit": "256MiB"}
    with (
        LocalCluster(6, 3, allow_faults=True, allow_changes=True, **how) as cluster,
        cluster.client(timeout_s=60) as kv,
    ):
        kv.mput({f"image:{number}": bytes(20_000) for number in range(5000)})
        kv.mput({f"user:{number}": {"name": "Ada", "cart": ["lamp", "book"]} for number in range(40, 48)}, ttl_s=1800)
        with browsing(cluster.dashboard) as (page, _):
            page.get_by_label("Key prefix").fill("user:")
            page.keyboard.press("Enter")
            page.get_by_role("button", name="user:42").click()
            with loaded(cluster.manager, 1, pace_s=0.001):
                page.get_by_role("button", name="Start a load").click()
                time.sleep(25)
                page.get_by_role("button", name="Kill").click()
                page.get_by_text(re.compile(r"; [1-9]\d* of .* s left")).wait_for()
                page.evaluate("scrollTo(0, 0)")
                page.screenshot(path=PICTURES / "page.png")
                cluster.wait_healthy(120)
                page.emulate_media(color_scheme="dark")
                page.set_viewport_size({"width": 390, "height": 1250})
                time.sleep(3)
                page.screenshot(path=PICTURES / "phone.png")


class Simulated:
    """A hundred nodes in virtual time, of which two have just died."""

    def __init__(self) -> None:
        managed = ManagedCluster(nodes=100, replicas=3, shards=1024, memory_limit_bytes=50_000)
        managed.form()
        managed.put(managed.client(), {f"key{number}": bytes(100) for number in range(3000)})
        for name in ("server17", "server62"):
            managed.crash_node(name)
        managed.advance(150)
        self._manager = managed.manager.core

    def status(self) -> dict[str, Any]:
        return self._manager.status()

    def map(self) -> ShardMap:
        return self._manager.map

    def events(self, after: int) -> tuple[list[dict[str, Any]], int]:
        log = self._manager.log
        ahead_ms = int(1000 * time.time()) - log.wall_ms
        return [one | {"time_ms": one["time_ms"] + ahead_ms} for one in log.after(after, 1000)], log.last

    def timings(self, status: dict[str, Any], wait_s: float) -> dict[str, dict[str, Any]]:
        return {}


def _serve(end: Connection) -> None:
    from zkv.web.server import serve

    listener, source = socket.create_server(("127.0.0.1", 0)), Simulated()
    end.send(listener.getsockname()[1])
    serve(listener, Observer(source), Client())


def of_a_hundred() -> None:
    process, end = spawn(_serve)
    try:
        with browsing(f"http://127.0.0.1:{answer(end)}", viewport={"width": 1360, "height": 760}) as (page, _):
            page.get_by_text("server100").first.wait_for()
            page.screenshot(path=PICTURES / "hundred.png")
    finally:
        process.terminate()


if __name__ == "__main__":
    if CHROMIUM is None:
        sys.exit(MISSING)
    of_a_kill()
    of_a_hundred()
