"""zkv and Redis as maintenance.py uses them: each has three servers, of which one can be stopped or replaced."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from signal import Signals
from tempfile import TemporaryDirectory
from typing import Any, Final

import redis

from experiments.memory.bulk import stores
from experiments.memory.bulk.stores import EMPTY_BYTES, LIMIT_S, SCORES, wait_until
from experiments.shared.clusters import UNSYNCED
from experiments.shared.healing import REPORT_S
from experiments.shared.record import ROOT
from experiments.shared.redis_servers import PROGRAM
from tests.support.processes import Children, free_ports
from zkv import LocalCluster
from zkv.launcher.ports import HOST

TIMERS: Final[dict[str, Any]] = {"suspect_ms": 10_000, "dead_ms": 20_000, "lease_ms": 3000}
MISSED: Final[dict[Any, int]] = {f"missed:{number}": number for number in range(1000)}
"""What is written, outside the measured keys, while a server is away."""


class Zkv:
    """Three nodes with WALs, and no gateway."""

    def __init__(self, stack: ExitStack, shards: int) -> None:
        self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="zkv-maintenance-")))
        self._cluster = stack.enter_context(
            LocalCluster(3, data_dir=self._directory / "data", shards=shards, **TIMERS, **UNSYNCED)
        )
        self._kv = stack.enter_context(self._cluster.client(timeout_s=120))
        self.address = self._cluster.manager
        self._cluster.wait_healthy(LIMIT_S)

    def pids(self) -> list[int]:
        status = self._cluster.status()
        return [process["pid"] for process in (*status["nodes"], status["manager"]) if process["pid"]]

    def put(self, values: dict[str, bytes], ttl_s: float | None) -> None:
        self._kv.mput(values, ttl_s=ttl_s)

    def put_scores(self, scores: dict[str, int]) -> None:
        self._kv.sorted_set(SCORES).update(scores)

    def count(self) -> int:
        return self._kv.count()

    def settle(self) -> None:
        time.sleep(REPORT_S)

    def leave(self, signal: Signals) -> None:
        self._cluster.kill("server2", signal=signal.name.removeprefix("SIG"))
        wait_until(lambda: len(self.pids()) == 3 and len(self._nodes()) == 2, 0.05)
        with self._cluster.client(namespace="other", timeout_s=120) as kv:
            kv.mput(MISSED)

    def rejoin(self) -> None:
        self._command("launch", "restart", "server2", f"--run-dir={self._cluster.run_dir}")
        self._cluster.wait_healthy(LIMIT_S)

    def replace(self) -> None:
        self._cluster.add(wait=False)
        self._cluster.wait_healthy(LIMIT_S)

    def dump(self) -> None:
        self._command("admin", "dump", str(file := self._directory / "dump"), f"--manager={self.address}")
        file.unlink()

    def flush(self) -> None:
        self._kv.flush("")

    def free(self) -> None:
        self._kv.delete(SCORES)
        wait_until(lambda: all(node["bytes"] <= EMPTY_BYTES for node in self._nodes()))

    def _nodes(self) -> list[dict[str, Any]]:
        return [node for node in self._cluster.health()["nodes"] if node["state"] == "up"]

    def _command(self, *words: str) -> None:
        command = [sys.executable, "-m", "zkv", *words]
        subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL, timeout=LIMIT_S)


class Redis(stores.Redis):
    """A primary with two replicas and append-only files. `address` is that of a database for other clients."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack, self._children = stack, stack.enter_context(Children())
        self._processes: list[subprocess.Popen[bytes]] = []
        self._links = []
        (self._port,) = free_ports(1)
        for name in ("primary", "staying", "leaving"):
            self._start(name)
        self.link, self.address = self._links[0], f"redis://{HOST}:{self._port}/1"

    def _start(self, name: str) -> None:
        """Start a server in the directory `name`, and wait until it is in sync."""
        (directory := self._children.directory / name).mkdir(exist_ok=True)
        port = free_ports(1)[0] if self._processes else self._port
        command = [PROGRAM, "--bind", HOST, "--port", str(port), "--dir", str(directory), "--save", ""]
        command += ["--appendonly", "yes", "--repl-diskless-sync-delay", "0"]
        command += ["--replicaof", HOST, str(self._port)] if self._processes else []
        self._processes.append(self._children.start_listening(name, command, port))
        self._links.append(self._stack.enter_context(redis.Redis(HOST, port, socket_timeout=LIMIT_S)))
        wait_until(lambda: self._links[-1].info("replication").get("master_link_status", "up") == "up", 0.05)
        self.settle()

    def pids(self, *, with_data: bool = False) -> list[int]:
        return [process.pid for process in self._processes]

    def count(self) -> int:
        return int(self.link.dbsize())

    def leave(self, signal: Signals) -> None:
        self._links.pop().close()
        process = self._processes.pop()
        process.send_signal(signal)
        process.wait(LIMIT_S)
        with redis.Redis.from_url(self.address) as link:
            link.mset(MISSED)

    def rejoin(self) -> None:
        self._start("leaving")

    def replace(self) -> None:
        self._start("replacement")

    def flush(self) -> None:
        self.execute("FLUSHDB")

    def free(self) -> None:
        self.execute("DEL", SCORES)
