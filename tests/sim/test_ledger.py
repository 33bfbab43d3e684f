"""The write ledger accepts the consistent snapshots of a shard, and rejects all others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.checkers.linearizability import OK, UNKNOWN, History, Operation
from tests.checkers.violations import Violation
from tests.simulator.checks.write_ledger import DumpedShard, WriteLedger
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart

OLD, NEW = 1 << wire.COUNTER_BITS, 2 << wire.COUNTER_BITS
"""The base versions of two epochs."""
WRITES: list[tuple[int, str, Any, int]] = [
    (OLD + 1, "a", "a1", 0),
    (OLD + 2, "b", "b1", 0),
    (OLD + 3, "a", "a2", 0),
    (OLD + 4, "b", None, 0),
    (OLD + 5, "c", "c1", 900),
    (OLD + 6, "a", "lost", 0),
    (NEW + 1, "b", "b2", 0),
    (NEW + 2, "a", "a3", 0),
]
"""(version, key, value, expiry) of each write. The primary of the new epoch never received "lost"."""
A1, A2, A3 = (OLD + 1, "a1", 0), (OLD + 3, "a2", 0), (NEW + 2, "a3", 0)
B1, B2 = (OLD + 2, "b1", 0), (NEW + 1, "b2", 0)
C1 = (OLD + 5, "c1", 900)


def check(position: int, rows: dict[str, Any], *, began_ms: float = 0.0, cluster_ms: int = 100) -> None:
    """Check a snapshot that started at `began_ms`. "a2" was acknowledged at 5 ms; "lost" never was."""
    ledger, history = WriteLedger(), History()
    for version, key, value, expires_ms in WRITES:
        ledger.record_applied(WritesPart(7, 1, 1, None, [0], [version], [key], [value], None, [expires_ms]), 1.0)
    history.operations["a"] = [
        Operation("c", "put", "a", 3.0, "a2", 5.0, OK, OLD + 3),
        Operation("c", "put", "a", 6.0, "lost", 9.0, UNKNOWN),
    ]
    ledger.check([DumpedShard(0, position, began_ms, began_ms + 1, cluster_ms, rows)], history, lambda key: 0)


GOOD: dict[str, Callable[[], None]] = {
    "empty-shard": lambda: check(0, {}),
    "first-entry": lambda: check(OLD + 1, {"a": A1}),
    "newest-of-each-key": lambda: check(OLD + 3, {"a": A2, "b": B1}),
    "deleted-key": lambda: check(OLD + 4, {"a": A2}),
    "expiring-entry": lambda: check(OLD + 5, {"a": A2, "c": C1}),
    "expired-entry-omitted": lambda: check(OLD + 5, {"a": A2}, cluster_ms=900),
    "uncommitted-write-omitted": lambda: check(NEW + 1, {"a": A2, "b": B2, "c": C1}),
    "last-position": lambda: check(NEW + 2, {"a": A3, "b": B2, "c": C1}, began_ms=20.0),
}
BAD: dict[str, Callable[[], None]] = {
    "missing-key": lambda: check(OLD + 2, {"a": A1}),
    "older-value": lambda: check(OLD + 3, {"a": A1, "b": B1}),
    "newer-value": lambda: check(OLD + 2, {"a": A2, "b": B1}),
    "ignored-delete": lambda: check(OLD + 4, {"a": A2, "b": B1}),
    "dropped-expiry": lambda: check(OLD + 5, {"a": A2, "c": (OLD + 5, "c1", 0)}),
    "unexpired-entry-missing": lambda: check(OLD + 5, {"a": A2}, cluster_ms=899),
    "unwritten-value": lambda: check(OLD + 1, {"a": (OLD + 1, "x", 0)}),
    "acked-write-of-earlier-epoch-missing": lambda: check(NEW + 1, {"b": B2, "c": C1}),
    "write-of-current-epoch-missing": lambda: check(NEW + 2, {"a": A2, "b": B2, "c": C1}),
    "stale-snapshot": lambda: check(OLD + 2, {"a": A1, "b": B1}, began_ms=20.0),
}


@pytest.mark.parametrize("name", GOOD)
def test_ledger_accepts_consistent_snapshot(name: str) -> None:
    GOOD[name]()


@pytest.mark.parametrize("name", BAD)
def test_ledger_rejects_inconsistent_snapshot(name: str) -> None:
    with pytest.raises(Violation) as caught:
        BAD[name]()
    assert caught.value.kind == "wrong-dump"


def test_snapshot_after_reset_must_omit_earlier_writes() -> None:
    """This includes a snapshot that was requested before the reset and taken after it."""
    ledger, history = WriteLedger(), History()
    ledger.record_applied(WritesPart(7, 1, 1, None, [0], [OLD + 1], ["a"], ["a1"]), 1.0)
    history.operations["a"] = [Operation("c", "put", "a", 1.0, "a1", 2.0, OK, OLD + 1)]
    ledger.reset(0, NEW, 10.0)
    ledger.record_applied(WritesPart(7, 1, 1, None, [0], [NEW + 1], ["b"], ["b2"]), 12.0)
    for position, rows, began_ms in (
        (NEW + 1, {"b": B2}, 9.0),
        (NEW + 1, {"b": B2}, 11.0),
        (0, {}, 9.0),
        (0, {}, 11.0),
    ):
        ledger.check([DumpedShard(0, position, began_ms, 13.0, 0, rows)], history, lambda key: 0)
    for position, rows, began_ms, ended_ms in (
        (NEW + 1, {"a": A1, "b": B2}, 11.0, 13.0),
        (OLD + 1, {"a": A1}, 11.0, 13.0),
        (0, {}, 9.0, 9.5),
    ):
        with pytest.raises(Violation):
            ledger.check([DumpedShard(0, position, began_ms, ended_ms, 0, rows)], history, lambda key: 0)


def test_ledger_rejects_two_values_for_one_version() -> None:
    ledger = WriteLedger()
    ledger.record_applied(WritesPart(7, 1, 1, None, [0], [OLD], ["a"], ["one"]), 1.0)
    ledger.record_applied(WritesPart(7, 1, 1, None, [0], [OLD], ["a"], ["one"]), 2.0)
    with pytest.raises(Violation) as caught:
        ledger.record_applied(WritesPart(7, 1, 1, None, [0], [OLD], ["a"], ["two"]), 3.0)
    assert caught.value.kind == "version-conflict"
