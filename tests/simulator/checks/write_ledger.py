"""Record all writes that nodes apply, by version, and check dumps and loads against them.

A version identifies the same outcome at every node, for ever. Not every version is committed, because an entry can be
lost with the primary that wrote it. An entry is certainly committed if a client has seen it. A node at position V also
has every entry of V's epoch up to V, because replicas apply a primary's writes to a shard in order and without gaps
(SAFETY 6, 7).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.checkers.linearizability import MANAGER, OK, History
from tests.checkers.violations import Violation
from zkv.core.keys import is_internal
from zkv.core.protocol import wire
from zkv.core.protocol.inline import bare
from zkv.core.protocol.messages import WritesPart
from zkv.runtime.node.server import LIBRARY_RULES


class LedgerRow(NamedTuple):
    """The outcome of the write with a given version."""

    key: str
    value: Any
    """None for a delete."""
    expires_ms: int
    seen_ms: float
    """When the first node applied it."""
    cluster_ms: int
    """The cluster time of that node at that moment, or 0 if it was unknown."""


@dataclass
class DumpedShard:
    """The snapshot of one shard in a dump."""

    shard: int
    position: int
    began_ms: float
    """When the dump last had the shards pinned."""
    ended_ms: float
    """When the last page arrived."""
    cluster_ms: int
    """The highest cluster time of any node when the last page arrived."""
    rows: dict[str, tuple[int, Any, int]] = field(default_factory=dict)
    """Key -> (version, value, expiry)."""

    def __str__(self) -> str:
        span = f"{self.began_ms:.1f}–{self.ended_ms:.1f}"
        return f"snapshot of shard {self.shard} at {self.position}, {span}, {len(self.rows)} entries"


class WriteLedger:
    """All writes of one run."""

    def __init__(self) -> None:
        self.rows: defaultdict[int, dict[int, LedgerRow]] = defaultdict(dict)
        """Shard -> version -> the write."""
        self._resets: defaultdict[int, list[tuple[int, float]]] = defaultdict(list)
        """Shard -> (lower bound of later versions, time) of each reset."""

    def record_applied(self, part: WritesPart, now_ms: float, cluster_ms: int = 0) -> None:
        """Record the writes that a node has applied. Raise `Violation` if another node disagrees about a version."""
        expiries = part.expiries or [0] * len(part.keys)
        columns = (part.shards, part.versions, part.keys, part.values, expiries)
        for shard, version, key, value, expires_ms in zip(*columns, strict=True):
            row = LedgerRow(key, value, expires_ms, now_ms, cluster_ms)
            known = self.rows[shard].setdefault(version, row)
            if known[:3] != row[:3]:
                raise Violation(
                    "version-conflict",
                    f"version {version} of shard {shard} is {known} at one node and {row} at another",
                )

    def reset(self, shard: int, version: int, now_ms: float) -> None:
        """Record that a shard was reset. `version` is lower than all later versions."""
        self._resets[shard].append((version, now_ms))

    def last_reset(self, shard: int, by_ms: float) -> int:
        """Return the version of a shard's last reset up to a time, or 0."""
        return max((version for version, when_ms in self._resets[shard] if when_ms <= by_ms), default=0)

    def check(self, snapshots: list[DumpedShard], history: History, shard_of: Callable[[str], int]) -> None:
        """Raise `Violation` unless each snapshot has every key's newest commit up to the snapshot's position."""
        certain: dict[int, dict[int, float]] = defaultdict(dict)
        """Shard -> committed version -> when a client first saw it."""
        for key, operations in history.operations.items():
            known = certain[shard_of(key)]
            for operation in operations:
                if operation.outcome == OK and operation.version and operation.client != MANAGER:
                    known[operation.version] = min(operation.end_ms, known.get(operation.version, operation.end_ms))
        for snapshot in snapshots:
            self._check(snapshot, certain[snapshot.shard])

    def _check(self, snapshot: DumpedShard, certain: dict[int, float]) -> None:
        shard = snapshot.shard
        position = snapshot.position
        resets = self._resets[shard]
        # A snapshot at position 0 may be of a shard that was reset during the dump and has no writes yet.
        reset_by_ms = snapshot.began_ms if position else snapshot.ended_ms
        born = max(
            (
                reset_position
                for reset_position, when_ms in resets
                if reset_position <= position or when_ms <= reset_by_ms
            ),
            default=0,
        )
        newest = max((version for version, acked_ms in certain.items() if acked_ms < snapshot.began_ms), default=0)
        if newest > max(position, born):
            raise Violation(
                "wrong-dump", f"a dump is stale: a client saw version {newest} before it started: {snapshot}"
            )
        by_key: dict[str, dict[int, LedgerRow]] = defaultdict(dict)
        for version in sorted(self.rows[shard], reverse=True):
            row = self.rows[shard][version]
            if born < version <= position and not is_internal(row.key) and LIBRARY_RULES.is_dumped(row.key):
                by_key[row.key][version] = row
        for key, (version, value, expires_ms) in snapshot.rows.items():
            made = by_key[key].get(version)
            if made is None or (bare(made.value), made.expires_ms) != (value, expires_ms):
                raise Violation(
                    "wrong-dump",
                    f"a dump has {value!r} for {key} at version {version}, but the write was {made}: {snapshot}",
                )
        for key, rows in by_key.items():
            shown = snapshot.rows[key][0] if key in snapshot.rows else 0
            for version, row in rows.items():
                if version <= shown or (not shown and row.value is None):
                    break
                if not shown and 0 < row.expires_ms <= snapshot.cluster_ms:
                    break
                if version in certain or wire.epoch_of(version) == wire.epoch_of(position):
                    raise Violation(
                        "wrong-dump", f"a dump has version {shown} and lacks version {version}, {row}: {snapshot}"
                    )


__all__ = ["WriteLedger", "DumpedShard", "LedgerRow"]
