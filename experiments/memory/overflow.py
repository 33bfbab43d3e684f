"""Measure the latency of values that have been spilled to disk.

The script loads more data than the nodes have memory for, with `--overflow disk`. One client then reads and writes one
value at a time, in several access patterns.

\b
hot       reads of a few keys that fit into memory
zipfian   reads from a Zipf distribution with exponent 0.99
any       uniformly distributed reads
cold      the same, after the files have been dropped from the page cache
writes    uniformly distributed puts, while the WAL is being compacted

\b
    python experiments/memory/overflow.py                        20 GB in three nodes of 1 GB each
    python experiments/memory/overflow.py --gigabytes 1 --limit 64MiB
"""

from __future__ import annotations

import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from tests.support.measuring import summary
from zkv import Client, LocalCluster
from zkv.cli.common.live import progress

GB: Final = 10**9
AT_ONCE: Final = 20
EXPONENT: Final = 0.99
HOT: Final = 1000
"""Keys that are read again and again."""


class Values:
    """Distinct, incompressible values of one length."""

    def __init__(self, length: int) -> None:
        self._length = length
        self._noise = random.Random(1).randbytes(2 * length)

    def of(self, number: int, turn: int = 0) -> bytes:
        """Return the value of a key after `turn` rewrites."""
        name, begin = b"%d %d " % (number, turn), (number * 31 + turn) % self._length
        return name + self._noise[begin : begin + self._length - len(name)]


def fill(kv: Client, count: int, values: Values) -> float:
    """Put all keys. Return how long that took."""
    began_s = time.perf_counter()
    with progress("putting", "keys") as show:
        for first in range(0, count, AT_ONCE):
            kv.mput({f"key{number}": values.of(number) for number in range(first, min(count, first + AT_ONCE))})
            show(first, count)
    return time.perf_counter() - began_s


def forget(directory: Path) -> None:
    """Drop the WAL files in this directory from the page cache."""
    os.sync()
    for file in directory.rglob("*.wal"):
        descriptor = os.open(file, os.O_RDONLY)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(descriptor)


def fetched(cluster: LocalCluster) -> int:
    """Return the number of values that the nodes have read from disk so far."""
    time.sleep(0.3)  # wait for the next heartbeats
    return sum(node["fetched"] for node in cluster.health()["nodes"])


def timed(call: Callable[[int], None], numbers: Iterator[int], seconds: float) -> list[float]:
    """Make calls one at a time and return their latencies in milliseconds."""
    took_ms = []
    ends_s = time.perf_counter() + seconds
    while (began_s := time.perf_counter()) < ends_s:
        call(next(numbers))
        took_ms.append(1000 * (time.perf_counter() - began_s))
    return took_ms


def chosen(rng: random.Random, keys: Sequence[int], exponent: float = 0.0) -> Iterator[int]:
    """Yield random keys, from a Zipf distribution if `exponent` is not zero."""
    sums = list(accumulate((place + 1) ** -exponent for place in range(len(keys))))
    while True:
        yield from rng.choices(keys, cum_weights=sums, k=1000)


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Return the values that the report quotes."""
    newest = records[-1]
    found = {"overflow_gb": f"{newest['gigabytes']:g} GB", "overflow_value": f"{newest['value_kb']} kB"}
    for name, row in newest["ways"].items():
        found |= {f"overflow_{name}_p50": f"{row['p50_ms']:.1f} ms", f"overflow_{name}_p99": f"{row['p99_ms']:.1f} ms"}
        if "hit_percent" in row:
            found[f"overflow_{name}_hits"] = f"{row['hit_percent']:.0f} %"
    return found


@experiment(__doc__)
@click.option("--gigabytes", default=20.0, show_default=True, help="All values together.")
@click.option("--value-kb", default=100, show_default=True, help="Size of a value.")
@click.option("--limit", default="1GB", show_default=True, help="Memory of each node.")
@click.option("--nodes", default=3, show_default=True)
@click.option("--replicas", default=1, show_default=True)
@click.option("--seconds", default=20.0, show_default=True, help="Length of each access pattern.")
def main(gigabytes: float, value_kb: int, limit: str, nodes: int, replicas: int, seconds: float) -> None:
    rng, values = random.Random(7), Values(1000 * value_kb)
    count = int(gigabytes * GB / (1000 * value_kb))
    keys = rng.sample(range(count), count)
    turns: dict[int, int] = {}
    with (
        tempfile.TemporaryDirectory(prefix="zkv-overflow-") as home,
        LocalCluster(nodes, replicas, data_dir=home, memory_limit=limit, overflow="disk") as cluster,
        cluster.client(timeout_s=30) as kv,
    ):
        took_s = fill(kv, count, values)
        click.echo(f"{count:,} values written in {took_s:.0f} s, {gigabytes * 1000 / took_s:.0f} MB a second")

        def read(number: int) -> None:
            assert kv.get(f"key{number}") == values.of(number, turns.get(number, 0)), "a value is wrong"

        def write(number: int) -> None:
            turns[number] = turns.get(number, 0) + 1
            kv.put(f"key{number}", values.of(number, turns[number]))

        hot = keys[:HOT]
        ways = {
            "hot": (read, chosen(rng, hot)),
            "zipfian": (read, chosen(rng, keys, EXPONENT)),
            "any": (read, chosen(rng, keys)),
            "cold": (read, chosen(rng, keys)),
            "writes": (write, chosen(rng, keys)),
        }
        for number in hot:
            read(number)
        rows: dict[str, dict[str, float]] = {}
        for name, (call, numbers) in ways.items():
            if name == "cold":
                forget(Path(home))
            before = fetched(cluster)
            took_ms = timed(call, numbers, seconds)
            rows[name] = {"calls": len(took_ms), **summary(took_ms)}
            took = f"p50 {rows[name]['p50_ms']} ms, p99 {rows[name]['p99_ms']} ms"
            said = f"{name}: {len(took_ms) / seconds:.0f} per second, {took}"
            if call is read:
                rows[name]["hit_percent"] = hits = round(100 * (1 - (fetched(cluster) - before) / len(took_ms)), 1)
                said += f", {hits:.0f} % from memory"
            click.echo(said)
        after = [node for node in cluster.health()["nodes"] if node["state"] == "up"]
        size = sum(node["log_bytes"] for node in after) / (replicas * gigabytes * GB)
        rss = max(node["rss_bytes"] for node in after)
        click.echo(f"the WALs take {size:.2f} times the data size; the largest process takes {rss / 1e9:.2f} GB")
    record(
        "overflow",
        gigabytes=gigabytes,
        value_kb=value_kb,
        limit=limit,
        nodes=nodes,
        replicas=replicas,
        written_mb_per_s=round(gigabytes * 1000 / took_s),
        ways=rows,
        disk_of_data=round(size, 3),
        rss_bytes=rss,
    )


if __name__ == "__main__":
    main()
