"""Share the results of an expensive function between processes with `kv.cached`.

On a cache miss, one caller computes the result while the others wait for it. Three processes that need the same 100
results at the same time therefore compute each of them once.

    python examples/cache_decorator.py
"""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from zkv import Client, LocalCluster

PROCESSES = 3


def total_steps(manager: str) -> int:
    """Return the sum of the Collatz step counts of 1 to 100."""
    with Client(manager) as kv:

        @kv.cached(ttl_s=3600, name="collatz_steps")  # an inner function needs a name
        def collatz_steps(number: int) -> int:
            kv.incr("computed")
            steps = 0
            while number != 1:
                number = number // 2 if number % 2 == 0 else 3 * number + 1
                steps += 1
            return steps

        return sum(collatz_steps(number) for number in range(1, 101))


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
        with ProcessPoolExecutor(PROCESSES, mp_context=get_context("spawn")) as pool:
            print("totals:", *pool.map(total_steps, [kv.manager] * PROCESSES))
        print(f"{100 * PROCESSES} calls computed {kv.get('computed')} results")


if __name__ == "__main__":
    main()
