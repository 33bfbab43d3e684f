"""Keep the workers of a training job in step with a barrier made of `incr` and `wait`.

`incr` counts each arrival exactly once, even across a failover, so the barrier cannot open early. The last worker to
arrive writes the key that the others wait for. Each worker stores its gradient before it arrives, and reads see every
acknowledged write, so after the barrier every worker reads all gradients.

    python examples/training_barrier.py
"""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from zkv import Client, LocalCluster

WORKERS = 3
STEPS = 25


def barrier(kv: Client, name: str, parties: int) -> None:
    """Return once `parties` workers have reached the barrier."""
    if kv.incr(f"{name}:arrived") == parties:
        kv.put(f"{name}:open", True)
    kv.wait(f"{name}:open", timeout_s=60)


def train(manager: str, rank: int) -> tuple[float, float]:
    """Fit y = a * x + b to a third of the data, in step with the others."""
    data = [(x / 10, 3 * x / 10 + 1) for x in range(rank, 30, WORKERS)]
    a = b = 0.0
    with Client(manager) as kv:
        for step in range(STEPS):
            errors = [(a * x + b - y, x) for x, y in data]
            kv.put(f"train:{step}:{rank}", [sum(e * x for e, x in errors), sum(e for e, _ in errors)])
            barrier(kv, f"train:{step}", WORKERS)
            gradients = kv.mget([f"train:{step}:{other}" for other in range(WORKERS)])
            a -= 0.008 * sum(gradient[0] for gradient in gradients)
            b -= 0.008 * sum(gradient[1] for gradient in gradients)
    return a, b


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, ProcessPoolExecutor(WORKERS, get_context("spawn")) as pool:
        models = list(pool.map(partial(train, cluster.manager), range(WORKERS)))
        a, b = models[0]
        print(f"after {STEPS} steps: y = {a:.2f} * x + {b:.2f}")
        print(f"all {WORKERS} workers have the same model:", len(set(models)) == 1)


if __name__ == "__main__":
    main()
