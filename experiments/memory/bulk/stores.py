"""zkv and Redis behind one interface. Each keeps three copies, logs its writes, and waits for all copies."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import redis

from experiments.shared.clusters import UNSYNCED
from experiments.shared.record import ROOT
from experiments.shared.redis_servers import start_redis
from tests.support.measuring import TICKS_PER_S
from tests.support.processes import Children, free_ports
from zkv import LocalCluster
from zkv.launcher.ports import HOST

LIMIT_S: Final = 3600
"""The longest time that any step may take."""
SESSION_TTL_S: Final = 86_400
SCORES: Final = "scores"
EMPTY_BYTES: Final = 2**16
"""The room for records and tombstones on a node that counts as empty."""
KEY_BYTES: Final = 400
"""The room for each key of the other client."""


def wait_until(condition: Callable[[], object], interval_s: float = 0.2) -> None:
    deadline_s = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"a step has not finished after {LIMIT_S} s")
        time.sleep(interval_s)


def processor_s(pid: int) -> float:
    """Return the processor time of a process and its finished children. Clock ticks alone are too coarse for Redis."""
    own_ns = sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat"))
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return own_ns / 1e9 + (int(fields[13]) + int(fields[14])) / TICKS_PER_S


class Zkv:
    """Three nodes with the default settings. `link` is connected to their gateway."""

    def __init__(self, stack: ExitStack, namespace: str, other_keys: int) -> None:
        self._empty_bytes = EMPTY_BYTES + KEY_BYTES * other_keys
        self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="zkv-many-")))
        self._running = stack.enter_context(ExitStack())
        self._namespace, (self._port,) = namespace, free_ports(1)
        self.restart()

    def restart(self) -> None:
        self._running.close()
        keep, data = self._running.enter_context, self._directory / "data"
        self.cluster = keep(
            LocalCluster(
                3,
                shards=1024,
                port=self._port,
                data_dir=data,
                gateway_namespace=self._namespace,
                start_timeout_s=LIMIT_S,
                **UNSYNCED,
            )
        )
        self.address = self.cluster.manager
        self.kv = keep(self.cluster.client(namespace=self._namespace, timeout_s=120))
        self.link: Any = keep(redis.Redis.from_url(str(self.cluster.gateway_url), socket_timeout=LIMIT_S))
        self.link.get(SCORES)  # the gateway connects to the nodes on demand
        self.cluster.wait_healthy(LIMIT_S)

    def replace_node(self) -> None:
        self.cluster.kill("server1")
        self.cluster.add(wait=False)
        self.cluster.wait_healthy(LIMIT_S)

    def pids(self, *, with_data: bool = False) -> list[int]:
        status = self.cluster.status()
        others = [] if with_data else [status["manager"], status["gateway"]]
        return [process["pid"] for process in status["nodes"] + others if process["pid"]]

    def put(self, values: dict[str, bytes], ttl_s: float | None) -> None:
        self.kv.mput(values, ttl_s=ttl_s)

    def put_hashes(self, hashes: dict[str, dict[str, bytes]]) -> None:
        with self.kv.pipeline() as pipeline:
            for name, fields in hashes.items():
                pipeline.hash(name).update(fields)
                pipeline.touch(name, ttl_s=SESSION_TTL_S)

    def put_scores(self, scores: dict[str, int]) -> None:
        self.kv.sorted_set(SCORES).update(scores)

    def dump(self) -> None:
        file = self._directory / "dump"
        words = [sys.executable, "-m", "zkv", "admin", "dump", str(file), f"--manager={self.address}"]
        subprocess.run(words, cwd=ROOT, check=True, stdout=subprocess.DEVNULL, timeout=LIMIT_S)
        file.unlink()

    def execute(self, *command: str) -> None:
        self.link.execute_command(*command)

    def settle(self) -> None:
        """Wait until the nodes have reported their present size to the manager."""
        time.sleep(1.5)

    def is_empty(self) -> bool:
        """Return whether the nodes have freed all expiring keys and all members, and have dropped their tombstones."""
        nodes = self.cluster.health()["nodes"]
        return not any(node["bytes"] > self._empty_bytes for node in nodes)


class Redis:
    """A primary with two replicas and append-only files."""

    def __init__(self, stack: ExitStack) -> None:
        port = start_redis(stack.enter_context(Children()), 2, appendfsync="everysec")
        self.address = f"redis://{HOST}:{port}"
        self.link: Any = stack.enter_context(redis.Redis(HOST, port, socket_timeout=LIMIT_S))
        ports = [self.link.info()[name]["port"] for name in ("slave0", "slave1")]
        self._links: list[Any] = [self.link, *(stack.enter_context(redis.Redis(HOST, each)) for each in ports)]
        self._pids = [link.info()["process_id"] for link in self._links]
        self.execute("FLUSHDB")

    def pids(self, *, with_data: bool = False) -> list[int]:
        return self._pids

    def put(self, values: dict[str, bytes], ttl_s: float | None) -> None:
        pipeline = self._pipeline().mset(values)
        if ttl_s is not None:
            for key in values:
                pipeline.pexpire(key, round(1000 * ttl_s))
        self._commit(pipeline)

    def put_hashes(self, hashes: dict[str, dict[str, bytes]]) -> None:
        pipeline = self._pipeline()
        for name, fields in hashes.items():
            pipeline.hset(name, mapping=fields).expire(name, SESSION_TTL_S)
        self._commit(pipeline)

    def put_scores(self, scores: dict[str, int]) -> None:
        self._commit(self._pipeline().zadd(SCORES, scores))

    def dump(self) -> None:
        self.link.bgsave()
        self.settle()

    def execute(self, *command: str) -> None:
        self._commit(self._pipeline().execute_command(*command))

    def settle(self) -> None:
        """Wait until no server is writing a snapshot."""
        flags = "rdb_bgsave_in_progress", "aof_rewrite_in_progress", "aof_rewrite_scheduled"
        wait_until(lambda: not any(any(map(link.info("persistence").get, flags)) for link in self._links), 0.05)

    def is_empty(self) -> bool:
        return not any(link.dbsize() for link in self._links)

    def _pipeline(self) -> Any:
        return self.link.pipeline(transaction=False)

    def _commit(self, pipeline: Any) -> None:
        pipeline.wait(2, 1000 * LIMIT_S).execute()
