"""Measure how the time of the calls on a consumer group depends on the number of entries, all of which are pending.

The older half of each stream is taken, and the newer half consists of dead letters. A group stores its pending entries
in runs, so there are two layouts: runs of 100 entries, as batches leave them, and runs of a single entry, which is the
worst case. Each size has a node of its own, and the sizes take turns. The calls are the verbs that the Python client
and the gateway send, and their arguments are the same at both sizes. A round leaves the length of the stream unchanged.

Finally the group is deleted, which can be measured only once. That call removes a bounded part of the group, and the
node removes the rest in the background. The script times the call and the longest get of the following two seconds.

The exit status is 1 if the median time of a call in the rounds more than doubles at the large size.

\b
    python experiments/speed/group_sizes.py
    python experiments/speed/group_sizes.py --entries 20000 --single-entries 20000 --no-record
"""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from zkv import Client, LocalCluster
from zkv.client.collections.calls import call_plan
from zkv.core.protocol.collections import BRIEF_ITEMS
from zkv.core.protocol.groups import CLAIMS_AT_ONCE, WORKERS, GroupCounts, PendingRun
from zkv.core.protocol.streams import MAX_ID, ZERO_ID, pack_id

SMALL: Final = 1000
LAYOUTS: Final = {"runs": 100, "single": 1}
"""Name of a layout -> the number of entries in each run."""
STREAM: Final = "entries"
GROUP: Final = b"group"
CONSUMER: Final = b"consumer"
VALUE: Final = b"x" * 100
HIDE_MS: Final = 3_600_000
PAGE: Final = 100
CLEANUP_S: Final = 2.0
MAX_GROWTH: Final = 2.0


class PendingStream:
    """A stream whose entries are all pending in one group, and the times of the calls on it."""

    def __init__(self, kv: Client, size: int, run_size: int) -> None:
        self.kv, self.size = kv, size
        self.times_us: defaultdict[str, list[float]] = defaultdict(list)
        ids = [pack_id(1, number) for number in range(size)]
        for start in range(0, size, BRIEF_ITEMS):
            self.call("stream.add", [(entry_id, VALUE) for entry_id in ids[start : start + BRIEF_ITEMS]], None, 0)
        self.call("group.create", GROUP, None, size, False)
        runs = []
        for start in range(0, size, run_size):
            first, last, is_dead = ids[start], ids[min(start + run_size, size) - 1], start >= size // 2
            runs.append(PendingRun(first, last, WORKERS, 1, is_dead, True, 0 if is_dead else HIDE_MS, 0, b""))
        for start in range(0, len(runs), CLAIMS_AT_ONCE):
            self.call("group.put", GROUP, runs[start : start + CLAIMS_AT_ONCE], 0)
        counts = GroupCounts(*self.call("group.counts", GROUP))
        assert counts.taken + counts.dead == size, counts
        self._middle = ids[size * 3 // 10]
        """An entry that is taken, and that the rounds do not trim."""

    def call(self, *call: Any) -> Any:
        """Return the result of a verb."""
        return self.kv._run(call_plan(STREAM, call))

    def timed(self, name: str, *call: Any) -> Any:
        """Like `call`, and note the time under `name`."""
        began_s = time.perf_counter()
        result = self.call(*call)
        self.times_us[name].append(1e6 * (time.perf_counter() - began_s))
        assert result, f"{name} has found nothing to do"
        return result

    def run_round(self) -> None:
        """Make each call once. The two entries that this adds are handled, and the two oldest are trimmed."""
        timed, middle = self.timed, self._middle
        timed("add with maxlen", "stream.add", [(b"", VALUE)], self.size, 0)
        timed("add", "stream.add", [(b"", VALUE)], None, 0)
        timed("trim", "stream.trim", self.size, ZERO_ID)
        ((entry_id, claim, *_),) = timed("take", "group.take", GROUP, 1, HIDE_MS, None)
        timed("extend", "group.extend", GROUP, [(entry_id, claim)], HIDE_MS, False)
        timed("release", "group.release", GROUP, [(entry_id, claim)], 0, False, b"cause")
        ((entry_id, claim, *_),) = timed("take again", "group.take", GROUP, 1, HIDE_MS, None)
        timed("done", "group.done", GROUP, [(entry_id, claim)], True)
        timed("counts", "group.counts", GROUP)
        timed("dead, 100 entries", "group.dead", GROUP, b"", PAGE)
        ids, *_ = timed("XREADGROUP", "consumer.read", GROUP, CONSUMER, 1, False)
        timed("XACK", "consumer.ack", GROUP, ids)
        timed("XPENDING, the summary", "consumer.page", GROUP, b"")
        timed("XPENDING, 100 entries", "consumer.pending", GROUP, None, middle, MAX_ID, PAGE, 0)
        timed("XAUTOCLAIM, 10 entries", "consumer.sweep", GROUP, CONSUMER, middle, 10, PAGE, 0, False)
        timed("XINFO GROUPS", "group.page", b"")

    def delete_group(self) -> dict[str, float]:
        """Delete the group. Return the time of that call, and of the longest get while the node cleans up."""
        began_s, longest_s = time.perf_counter(), 0.0
        self.call("group.delete", GROUP)
        deleted_s = time.perf_counter()
        while (sent_s := time.perf_counter()) < deleted_s + CLEANUP_S:
            self.kv.get("other")
            longest_s = max(longest_s, time.perf_counter() - sent_s)
        return {"call_ms": round(1000 * (deleted_s - began_s), 1), "longest_get_ms": round(1000 * longest_s, 1)}


def measure(layout: str, entries: int, rounds: int) -> dict[str, Any]:
    """Return the figures of one layout. Each is a pair, for the small and for the large stream."""
    with (
        LocalCluster(1) as first,
        LocalCluster(1) as second,
        first.client(timeout_s=60) as small,
        second.client(timeout_s=60) as large,
    ):
        streams = [PendingStream(kv, size, LAYOUTS[layout]) for kv, size in ((small, SMALL), (large, entries))]
        for number in range(rounds):
            for stream in streams[:: -1 if number % 2 else 1]:
                stream.run_round()
        return {
            "entries": [SMALL, entries],
            "median_us": {name: [round(median(its.times_us[name])) for its in streams] for name in streams[0].times_us},
            "deletion": [stream.delete_group() for stream in streams],
        }


@experiment(__doc__)
@click.option("--entries", type=click.IntRange(min=SMALL), default=1_000_000, show_default=True, help="In runs of 100.")
@click.option("--single-entries", type=click.IntRange(min=SMALL), default=1_000_000, show_default=True, help="Singly.")
@click.option("--rounds", type=click.IntRange(1, 100), default=100, show_default=True, help="Turns of each size.")
def main(entries: int, single_entries: int, rounds: int) -> None:
    has_grown = False
    for layout, size in zip(LAYOUTS, (entries, single_entries), strict=True):
        figures = measure(layout, size, rounds)
        click.echo(f"{layout + ', µs':26}{SMALL:10,}{size:10,}")
        for name, (small_us, large_us) in figures["median_us"].items():
            is_missed = large_us > MAX_GROWTH * small_us
            click.echo(f"{name:26}{small_us:10,}{large_us:10,}{large_us / small_us:7.2f}{'  MISSED' * is_missed}")
            has_grown |= is_missed
        click.echo(f"deletion: {figures['deletion']}")
        record("groups", key=("part", "layout"), part="sizes", layout=layout, **figures)
    sys.exit(has_grown)


if __name__ == "__main__":
    main()
