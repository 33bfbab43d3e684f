"""Checks for tests that stop a whole cluster and start it again."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from tests.process.support import WAIT_S
from tests.support.services import until
from zkv import Client, ZkvError
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.admin_waits import has_settled


@contextmanager
def writing_until_the_stop(managers: str, acknowledged: list[str]) -> Iterator[None]:
    """Write new keys during the block, and append those whose writes succeed. Each key is its own value."""
    is_over = threading.Event()
    before = len(acknowledged)

    def write() -> None:
        with Client(managers, timeout_s=1) as kv:
            while not is_over.wait(0.01):
                key = uuid.uuid4().hex
                with suppress(ZkvError):
                    kv.put(key, key)
                    acknowledged.append(key)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            until(lambda: len(acknowledged) > before + 100, "keys are being written")
            yield
        finally:
            is_over.set()
        writer.result()


def assert_serves(managers: str, acknowledged: list[str]) -> None:
    """Wait until the cluster serves, and check that it has every key and accepts writes."""

    def read_and_write() -> list[object] | None:
        with suppress(ZkvError), Client(managers, timeout_s=2) as kv:
            kv.mput({f"probe{number}": number for number in range(100)})
            return kv.mget(acknowledged)
        return None

    assert until(read_and_write, "all shards are served") == acknowledged


def wait_until_healthy(managers: str, nodes: int) -> None:
    """Wait until this many nodes are up, each shard has all its replicas, and none is moving."""

    def is_healthy() -> bool:
        with suppress(ZkvError):
            status = link.status()
            up = [node for node in status["nodes"] if node["state"] == "up"]
            return status["health"] == "healthy" and len(up) == nodes and has_settled(link, status, ())
        return False

    with AdminLink(managers, timeout_s=WAIT_S) as link:
        until(is_healthy, f"the cluster is healthy with {nodes} nodes")
