"""Compute a matrix product in several processes that share numpy arrays.

An array is stored as its dtype, shape and bytes, without pickling. `mput` and `mget` transfer blocks to and from all
nodes in parallel, and `wait` returns once all blocks of the result exist. A value is limited to 16 MiB by default, so
split larger arrays into blocks, as this program does.

    python examples/shared_arrays.py
"""

from __future__ import annotations

from multiprocessing import get_context

from zkv import Client, LocalCluster

try:
    import numpy as np
except ImportError:
    raise SystemExit("this example needs numpy: pip install numpy") from None

BLOCKS = 8
PROCESSES = 2


def multiply(manager: str, blocks: range) -> None:
    """Compute some blocks of the product."""
    with Client(manager) as kv:
        right = kv.get("matrix:right")
        lefts = kv.mget([f"matrix:left:{block}" for block in blocks])
        kv.mput({f"matrix:product:{block}": left @ right for block, left in zip(blocks, lefts, strict=True)})


def main() -> None:
    random = np.random.default_rng(seed=1)
    left, right = random.random((800, 300)), random.random((300, 200))
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
        kv.put("matrix:right", right)
        kv.mput({f"matrix:left:{block}": rows for block, rows in enumerate(np.split(left, BLOCKS))})
        spawn = get_context("spawn")
        workers = [
            spawn.Process(target=multiply, args=(kv.manager, range(first, BLOCKS, PROCESSES)))
            for first in range(PROCESSES)
        ]
        for worker in workers:
            worker.start()
        names = [f"matrix:product:{block}" for block in range(BLOCKS)]
        kv.wait(names, timeout_s=60)  # this also works for workers on other machines
        product = np.vstack(kv.mget(names))
        for worker in workers:
            worker.join()

        print(f"{PROCESSES} processes made {BLOCKS} blocks: {product.dtype} {product.shape}")
        print("equal to the local product:", np.allclose(product, left @ right))


if __name__ == "__main__":
    main()
