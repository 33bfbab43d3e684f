"""The worker of `release`. It measures whichever version of zkv is on its path, and uses only what all of them provide.

Its arguments are a number of nodes and "secure" or "open", to start a cluster with three replicas, or else the endpoint
of a manager. Each input line names a function of `commands`, whose result is printed.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from zkv import Client, LocalCluster

KEYS: Final = [f"key{number}" for number in range(200)]
VALUE: Final = b"x" * 100
BATCH: Final = {f"batch{number}": VALUE for number in range(4096)}
LARGE_BATCH: Final = {f"large{number}": bytes(1000) for number in range(2048)}
FIELDS: Final = dict.fromkeys(KEYS, VALUE)
SETTLE_S: Final = 3.0
"""How long a cluster may take to enter idle mode."""
IDLE_S: Final = 2.0


def call_ms(call: Callable[[str], object], keys: list[str] = KEYS) -> float:
    """Return the mean time of a call for each key."""
    began_s = time.perf_counter()
    for key in keys:
        call(key)
    return 1000 * (time.perf_counter() - began_s) / len(keys)


def cpu_ms(cluster: LocalCluster) -> float:
    """Return the CPU time of all threads of the manager and the nodes."""
    status = cluster.status()
    pids = [process["pid"] for process in (status["manager"], *status["nodes"])]
    files = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e6


def commands(kv: Client, cluster: Any) -> dict[str, Callable[[], object]]:
    """Return the measurements by name. Without a cluster, only the calls work."""

    def idle() -> float:
        time.sleep(SETTLE_S)
        before_ms = cpu_ms(cluster)
        time.sleep(IDLE_S)
        return (cpu_ms(cluster) - before_ms) / IDLE_S

    def failover() -> float:
        call_ms(put)
        began_s = time.perf_counter()
        cluster.kill(put(KEYS[0]).server)
        put(KEYS[0])
        took_ms = 1000 * (time.perf_counter() - began_s)
        cluster.add()
        cluster.wait_healthy()
        return took_ms

    def put(key: str) -> Any:
        return kv.put(key, VALUE)

    calls = {"get": lambda: call_ms(kv.get), "put": lambda: call_ms(put)}
    calls["mget"] = lambda: call_ms(lambda _: kv.mget(list(BATCH)), KEYS[:2])
    calls["mput"] = lambda: call_ms(lambda _: kv.mput(BATCH), KEYS[:2])
    calls["mput-large"] = lambda: call_ms(lambda _: kv.mput(LARGE_BATCH), KEYS[:1])
    calls["hash"] = lambda: call_ms(lambda key: kv.hash(f"hash:{key}").update(FIELDS), KEYS[:2])
    return {"manager": lambda: kv.manager, "idle": idle, "failover": failover, **calls}


def main() -> None:
    with ExitStack() as stack:
        cluster = None
        if len(sys.argv) == 3:
            cluster = stack.enter_context(LocalCluster(int(sys.argv[1]), 3, secure=sys.argv[2] == "secure"))
        kv = stack.enter_context(Client(sys.argv[1]) if cluster is None else cluster.client())
        kv.mput(dict.fromkeys(KEYS, VALUE))
        kv.mput(BATCH)
        named = commands(kv, cluster)
        for line in sys.stdin:
            print(named[line.strip()](), flush=True)


if __name__ == "__main__":
    main()
