"""Client processes that read and write continuously, record each call's latency, and check every read.

Each process has its own keys, so it knows what every read must return. It alternates single puts and gets. Times are
from the monotonic clock, which all processes of a machine share.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import NamedTuple

from tests.support.processes import working
from zkv import Client, ZkvError


class Period(NamedTuple):
    """The time between two readings of the monotonic clock."""

    began_s: float
    ended_s: float

    def overlaps(self, other: Period) -> bool:
        return self.began_s <= other.ended_s and other.began_s <= self.ended_s


class Written:
    """The writes of one client, against which reads are checked. A key must have the last acknowledged value, or the
    value of a put with an unknown outcome, which may take effect at any time.
    """

    def __init__(self) -> None:
        self._newest: dict[str, str] = {}
        self._unsure: dict[str, set[str]] = {}
        self._put_s: dict[str, float] = {}
        """When the last acknowledged put of each key began."""
        self.misses: list[Period] = []
        """For each read that found no value, the period in which the key has disappeared."""

    def put(self, kv: Client, key: str, value: str) -> None:
        """Put a value, and remember the outcome. Raises ZkvError."""
        began_s = time.monotonic()
        try:
            kv.put(key, value)
        except ZkvError as error:
            if error.outcome_unknown:
                self._unsure.setdefault(key, set()).add(value)
            raise
        self._newest[key] = value
        self._put_s[key] = began_s

    def lost(self, kv: Client, *keys: str) -> int:
        """Count the given keys (by default all) that have a wrong value or none. Raises ZkvError."""
        names = keys or tuple(self._newest)
        found = dict(zip(names, kv.mget(names), strict=True))
        read_s = time.monotonic()
        wrong = [key for key, value in found.items() if not self._may_have(key, value)]
        self.misses += [Period(self._put_s[key], read_s) for key in wrong if found[key] is None]
        return len(wrong)

    def _may_have(self, key: str, value: object) -> bool:
        if key not in self._newest:  # no put has been acknowledged
            return True
        return value == self._newest[key] or value in self._unsure.get(key, ())


@dataclass
class Report:
    """The results of one process."""

    calls: list[tuple[float, float]] = field(default_factory=list)
    """(when it began, how long it took) of each call, in seconds."""
    errors: list[str] = field(default_factory=list)
    lost: int = 0
    """Reads that returned a wrong value or none."""
    acknowledged: int = 0
    misses: list[Period] = field(default_factory=list)
    """See `Written.misses`. They are included in `lost`."""


class Load:
    """The reports of all processes. Use it after the load has ended."""

    def __init__(self, reports: Sequence[Report]) -> None:
        self._reports = reports

    def latencies_ms(self, began_s: float, ended_s: float) -> list[float]:
        """Return the sorted latencies of the calls that were in flight between two times."""
        calls = (call for report in self._reports for call in report.calls)
        return sorted(1000 * took for start, took in calls if start + took >= began_s and start <= ended_s)

    @property
    def errors(self) -> list[str]:
        return [error for report in self._reports for error in report.errors]

    @property
    def lost(self) -> int:
        return sum(report.lost for report in self._reports)

    def lost_except_evicted(self, evictions: Sequence[Period]) -> int:
        """Return `lost` without the keys that may have disappeared in a period in which the nodes could evict them."""
        misses = (miss for report in self._reports for miss in report.misses)
        evicted = [miss for miss in misses if any(map(miss.overlaps, evictions))]
        return self.lost - len(evicted)

    @property
    def acknowledged(self) -> int:
        return sum(report.acknowledged for report in self._reports)


@contextmanager
def loaded(manager: str, processes: int = 4, *, pace_s: float = 0.0, namespace: str | None = None) -> Iterator[Load]:
    """Run processes that read and write during the block. `pace_s`: how long each pauses after a put and a get."""
    with working(_work, *((manager, f"load{number}-", pace_s, namespace) for number in range(processes))) as reports:
        yield Load(reports)


def _work(end: Connection, manager: str, prefix: str, pace_s: float, namespace: str | None) -> None:
    report, written, number = Report(), Written(), 0
    keys = [f"{prefix}{number}" for number in range(500)]

    def look(kv: Client, *keys: str) -> None:
        try:
            report.lost += written.lost(kv, *keys)
        except ZkvError as error:
            report.errors.append(f"get: {error}")

    with Client(manager, timeout_s=20, namespace=namespace) as kv:
        kv.mget(keys)  # connect to all nodes before the measurement
        end.send("ready")
        end.recv()
        while not end.poll(pace_s):
            key = keys[number % len(keys)]
            began_s = time.monotonic()
            try:
                written.put(kv, key, f"{number}")
                report.acknowledged += 1
            except ZkvError as error:
                report.errors.append(f"put: {error}")
            halfway_s = time.monotonic()
            look(kv, key)
            report.calls.append((began_s, halfway_s - began_s))
            report.calls.append((halfway_s, time.monotonic() - halfway_s))
            number += 1
        end.recv()
        look(kv)
    report.misses = written.misses
    end.send(report)
