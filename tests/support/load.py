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

from tests.support.processes import working
from zkv import Client, ZkvError


class Written:
    """The writes of one client, against which reads are checked. A key must have the last acknowledged value, or the
    value of a put with an unknown outcome, which may take effect at any time.
    """

    def __init__(self) -> None:
        self._newest: dict[str, str] = {}
        self._unsure: dict[str, set[str]] = {}

    def put(self, kv: Client, key: str, value: str) -> None:
        """Put a value, and remember the outcome. Raises ZkvError."""
        try:
            kv.put(key, value)
        except ZkvError as error:
            if error.outcome_unknown:
                self._unsure.setdefault(key, set()).add(value)
            raise
        self._newest[key] = value

    def lost(self, kv: Client, *keys: str) -> int:
        """Count the given keys (by default all) that have a wrong value. Raises ZkvError."""
        names = keys or tuple(self._newest)
        return sum(
            key in self._newest and value != self._newest[key] and value not in self._unsure.get(key, ())
            for key, value in zip(names, kv.mget(names), strict=True)
        )


@dataclass
class Report:
    """The results of one process."""

    calls: list[tuple[float, float]] = field(default_factory=list)
    """(when it began, how long it took) of each call, in seconds."""
    errors: list[str] = field(default_factory=list)
    lost: int = 0
    """Reads that returned a wrong value."""
    acknowledged: int = 0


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
    end.send(report)
