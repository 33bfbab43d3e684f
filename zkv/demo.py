"""`python -m zkv.demo`: kill the primary of a hot key under load, and check that no acknowledged write is lost.

The demo starts five nodes with three replicas of each key and writes about 1500 times a second. After 1500 acknowledged
writes it kills the primary of the hot key with SIGKILL. It continues until 5000 writes are acknowledged, and then reads
every key back. It prints how long writes were interrupted and how many were lost. The exit status is 1 if any write was
lost.
"""

from __future__ import annotations

import io
import os
import sys
import threading
import time
from dataclasses import dataclass, field
from itertools import pairwise

from zkv import Client, LocalCluster, ZkvError

NODES = 5
REPLICAS = 3
WRITERS = 6
PUTS_PER_S = 1500
KILL_AFTER = 1500
TARGET_WRITES = 5000
# Minimum duration of the load after the kill, however fast the writers are.
AFTER_KILL_S = 2.0
TIMEOUT_S = 120.0
HOT_KEY = "hot"
KEYS = [f"key{number}" for number in range(1000)]
PROGRESS_EVERY_S = 0.5


@dataclass(slots=True)
class WriterRecord:
    """The history of one writer. Only the writer's thread modifies it; other threads may read the lengths."""

    newest: dict[str, tuple[int, str]] = field(default_factory=dict)
    """Key -> (version, value) of the newest write that was acknowledged to this writer."""
    unknown: dict[str, set[str]] = field(default_factory=dict)
    """Key -> values of the writes whose outcome is unknown."""
    acks: list[tuple[float, str]] = field(default_factory=list)
    """(time, key) of each acknowledged write. Times are seconds of `time.monotonic`."""
    refused: int = 0
    """Number of writes that are known not to have been applied."""
    errors: list[str] = field(default_factory=list)


def write(number: int, manager: str, keys: list[str], record: WriterRecord, stop: threading.Event) -> None:
    """Put unique values at a constant rate, one per call, until `stop` is set."""
    interval_s = WRITERS / PUTS_PER_S
    with Client(manager) as kv:
        due = time.monotonic() + interval_s * number / WRITERS
        count = 0
        while not stop.wait(max(0.0, due - time.monotonic())):
            due += interval_s  # a fixed schedule, so the writer catches up after an interruption
            key = keys[count % len(keys)]
            value = f"{number}-{count}"
            count += 1
            try:
                result = kv.put(key, value)
            except ZkvError as error:
                record.errors.append(str(error))
                if error.outcome_unknown:
                    record.unknown.setdefault(key, set()).add(value)
                else:
                    record.refused += 1
                continue
            record.acks.append((time.monotonic(), key))
            if result.version > record.newest.get(key, (0, ""))[0]:
                record.newest[key] = (result.version, value)


def read_back(kv: Client, records: list[WriterRecord]) -> tuple[int, list[str]]:
    """Compare each key with its newest acknowledged write. Return the number of keys read and the mismatches."""
    newest: dict[str, tuple[int, str]] = {}
    unknown: dict[str, set[str]] = {}
    for record in records:
        for key, put in record.newest.items():
            newest[key] = max(put, newest.get(key, (0, "")))
        for key, values in record.unknown.items():
            unknown.setdefault(key, set()).update(values)
    wrong = []
    for key, (version, value) in newest.items():
        entry = kv.entry(key)
        if entry is None:
            wrong.append(f"{key}: missing, {value!r} (version {version}) was acknowledged")
        elif (entry.version, entry.value) == (version, value):
            continue
        elif entry.version > version and entry.value in unknown.get(key, ()):
            continue  # a later write with an unknown outcome was applied
        else:
            wrong.append(
                f"{key}: {entry.value!r} (version {entry.version}), {value!r} (version {version}) was acknowledged"
            )
    return len(newest), wrong


def longest_gap_ms(times: list[float]) -> float:
    """Return the longest interval between consecutive times, in milliseconds."""
    return max((later - earlier for earlier, later in pairwise(sorted(times))), default=0.0) * 1000


def run() -> int:
    """Run the demo and return the exit status."""
    print(f"Starting {NODES} nodes with {REPLICAS} replicas of each key ...", end=" ", flush=True)
    began = time.monotonic()
    with LocalCluster(NODES, REPLICAS) as cluster, cluster.client() as kv:
        print(f"ready in {time.monotonic() - began:.1f} s")
        pids = {node["name"]: node["pid"] for node in cluster.status()["nodes"]}
        for name in cluster.names:
            print(f"  {name}, pid {pids[name]}")
        # Look up the keys before the kill, because they have other primaries afterwards.
        victim = kv.locate(HOT_KEY)
        victim_keys = {key for key in [HOT_KEY, *KEYS] if kv.locate(key) == victim}

        print(f"\nWriting about {PUTS_PER_S} puts/s, one put per call, from {WRITERS} clients:")
        print(f"one writes the key {HOT_KEY!r}, the others write {len(KEYS)} keys\n")
        records = [WriterRecord() for _ in range(WRITERS)]
        stop = threading.Event()
        writers = [
            threading.Thread(
                target=write,
                args=(
                    number,
                    cluster.manager,
                    [HOT_KEY] if number == 0 else KEYS[number - 1 :: WRITERS - 1],
                    records[number],
                    stop,
                ),
                daemon=True,
            )
            for number in range(WRITERS)
        ]
        started = time.monotonic()
        for writer in writers:
            writer.start()
        try:
            killed = kill_under_load(cluster, started, records, victim, pids[victim])
        finally:
            stop.set()
            for writer in writers:
                writer.join()
        took_s = max(when for record in records for when, _ in record.acks) - started

        print("\nReading every key back ...", end=" ", flush=True)
        read, wrong = read_back(kv, records)
        print(f"{read} keys\n")
    acks = sorted(ack for record in records for ack in record.acks)
    before = [when for when, _ in acks if when < killed]
    unknown = sum(len(values) for record in records for values in record.unknown.values())
    refused = sum(record.refused for record in records)
    at_victim_ms = longest_gap_ms([when for when, key in acks if key in victim_keys])
    print(f"  acknowledged   {len(acks)} puts, {len(acks) / took_s:.0f} puts/s")
    print(f"  interrupted    {at_victim_ms:.0f} ms for keys of {victim}, the killed primary")
    print(f"                 {longest_gap_ms([when for when, _ in acks]):.0f} ms for all keys together")
    print(f"                 ({longest_gap_ms(before):.0f} ms was the longest pause before the kill)")
    print(f"  unanswered     {unknown} puts, {refused} refused")
    print(f"  lost           {len(wrong)}")
    for error in sorted({error for record in records for error in record.errors})[:5]:
        print(f"  client error: {error}")
    for line in wrong[:20]:
        print(f"  LOST {line}")
    if wrong:
        print("\nAcknowledged writes were lost. This must not happen: please report it.")
        return 1
    if len(acks) < TARGET_WRITES:
        print(f"\nOnly {len(acks)} of {TARGET_WRITES} writes were acknowledged within {TIMEOUT_S:g} s.")
        return 1
    print("\nNo acknowledged write was lost. All processes are stopped.")
    return 0


def kill_under_load(cluster: LocalCluster, started: float, records: list[WriterRecord], victim: str, pid: int) -> float:
    """Print progress, kill the victim, and wait until enough writes are acknowledged. Return the time of the kill."""
    killed: float | None = None
    next_line = started + PROGRESS_EVERY_S
    while True:
        time.sleep(0.005)
        now = time.monotonic()
        acknowledged = sum(len(record.acks) for record in records)
        if killed is None and acknowledged >= KILL_AFTER:
            killed = time.monotonic()
            cluster.kill(victim)
            print(
                f"  {now - started:4.1f} s  {acknowledged:5} acknowledged   "
                f"SIGKILL {victim} (pid {pid}), primary of {HOT_KEY!r}"
            )
        if now >= next_line:
            next_line += PROGRESS_EVERY_S
            print(f"  {now - started:4.1f} s  {acknowledged:5} acknowledged")
        if now - started > TIMEOUT_S:
            return killed or now
        if killed is not None and acknowledged >= TARGET_WRITES and now - killed >= AFTER_KILL_S:
            return killed


def main() -> int:
    """Run the demo, reporting an expected error in one line instead of a traceback."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # show progress also through a pipe
    if sys.argv[1:]:
        print(f"{__doc__}\nIt takes no options.")
        return 0 if sys.argv[1:] in (["--help"], ["-h"]) else 2
    try:
        return run()
    except KeyboardInterrupt:
        print("\ninterrupted; all processes are stopped", file=sys.stderr)
        return 130
    except BrokenPipeError:  # the reader of the output has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the interpreter flushes the output when it exits
        return 141
    except (ZkvError, OSError) as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        print(f"\ndemo: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
