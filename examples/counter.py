"""Increment one counter from four processes while a node is killed.

`incr` is atomic, so concurrent increments do not overwrite each other. When the primary dies, the client sends its
increment to the new primary, which recognizes a retry and does not apply it twice. Each call therefore counts exactly
once and returns a unique number.

    python examples/counter.py
"""

from __future__ import annotations

import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from zkv import Client, LocalCluster

PROCESSES = 4
TIMES = 500


def count(manager: str) -> list[int]:
    """Increment the shared counter `TIMES` times and return the results."""
    with Client(manager) as kv:
        return [kv.incr("counter:visits") for _ in range(TIMES)]


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
        with ProcessPoolExecutor(PROCESSES, mp_context=get_context("spawn")) as pool:
            counting = [pool.submit(count, kv.manager) for _ in range(PROCESSES)]
            while kv.get("counter:visits", 0) < TIMES:  # wait until the processes are in the middle of their work
                time.sleep(0.01)
            cluster.kill(kv.locate("counter:visits"))
            print("killed the counter's primary")
            sums = [number for each in counting for number in each.result()]

        print(f"{PROCESSES} processes counted {TIMES} times each: {kv.get('counter:visits')}")
        print("every call returned a unique number:", sorted(sums) == list(range(1, PROCESSES * TIMES + 1)))


if __name__ == "__main__":
    main()
