"""All writes that nodes of a simulation have applied, by version. Dumps and loads are checked against them.

A version names one outcome for ever, at every node. Not all of them are committed: an entry may be lost with the
primary that made it. An entry is certainly committed if a client was told of it. A node at position V also has every
entry of V's epoch up to V, because members apply what one primary makes of a shard in order, and without gaps
(SAFETY 6, 7).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart
from zkv.linearizability import MANAGER, OK, History, Violation


class LedgerRow(NamedTuple):
    """What one version did to a key."""

    key: str
    value: Any
    """None: a delete."""
    expires_ms: int
    seen_ms: float
    """When the first node applied it."""


@dataclass
class DumpedShard:
    """A shard as a dump shows it."""

    shard: int
    position: int
    began_ms: float
    """When its first page was asked for."""
    ended_ms: float
    """When its last page came."""
    cluster_ms: int
    """The latest cluster time of all nodes when the last page came."""
    rows: dict[str, tuple[int, Any, int]] = field(default_factory=dict)
    """Key -> (version, value, expiry)."""

    def __str__(self) -> str:
        span = f"{self.began_ms:.1f}–{self.ended_ms:.1f}"
        return f"picture of shard {self.shard} at {self.position}, {span}, {len(self.rows)} entries"


class WriteLedger:
    """All writes of one run."""

    def __init__(self) -> None:
        self.rows: defaultdict[int, dict[int, LedgerRow]] = defaultdict(dict)
        """Shard -> version -> what it did."""
        self._resets: defaultdict[int, list[tuple[int, float]]] = defaultdict(list)
        """Shard -> (a version below all later ones, time) of each reset."""

    def record_applied(self, part: WritesPart, now_ms: float) -> None:
        """Note what a node has applied. Raises `Violation` if another node has something else under a version."""
        expiries = part.expiries or [0] * len(part.keys)
        columns = (part.shards, part.versions, part.keys, part.values, expiries)
        for shard, version, key, value, expires_ms in zip(*columns, strict=True):
            row = LedgerRow(key, value, expires_ms, now_ms)
            known = self.rows[shard].setdefault(version, row)
            if known[:3] != row[:3]:
                raise Violation(f"version {version} of shard {shard} is {known} at one node and {row} at another")

    def reset(self, shard: int, version: int, now_ms: float) -> None:
        """Note that a shard was created anew, empty. `version` is below all later ones."""
        self._resets[shard].append((version, now_ms))

    def check(self, snapshots: list[DumpedShard], history: History, shard_of: Callable[[str], int]) -> None:
        """Raise `Violation` unless each picture shows every key as the newest commit up to its position left it."""
        certain: dict[int, dict[int, float]] = defaultdict(dict)
        """Shard -> version -> when a client was first told of it: it is committed."""
        for key, operations in history.operations.items():
            known = certain[shard_of(key)]
            for one in operations:
                if one.outcome == OK and one.version and one.client != MANAGER:
                    known[one.version] = min(one.end_ms, known.get(one.version, one.end_ms))
        for snapshot in snapshots:
            self._check(snapshot, certain[snapshot.shard])

    def _check(self, snapshot: DumpedShard, certain: dict[int, float]) -> None:
        shard, position = snapshot.shard, snapshot.position
        resets = self._resets[shard]
        # At position 0 the picture may be of a shard that was created anew meanwhile, and has no writes yet.
        lives_by_ms = snapshot.began_ms if position else snapshot.ended_ms
        born = max((one for one, when_ms in resets if one <= position or when_ms <= lives_by_ms), default=0)
        newest = max((version for version, acked_ms in certain.items() if acked_ms < snapshot.began_ms), default=0)
        if newest > max(position, born):
            raise Violation(f"a dump shows a moment of long ago: {newest} was known before it began: {snapshot}")
        by_key: dict[str, dict[int, LedgerRow]] = defaultdict(dict)
        for version in sorted(self.rows[shard], reverse=True):
            if born < version <= position:
                row = self.rows[shard][version]
                by_key[row.key][version] = row
        for key, (version, value, expires_ms) in snapshot.rows.items():
            made = by_key[key].get(version)
            if made is None or made[:3] != (key, value, expires_ms):
                raise Violation(f"a dump shows {value!r} under {key}, {version}, but it is {made}: {snapshot}")
        for key, rows in by_key.items():
            shown = snapshot.rows[key][0] if key in snapshot.rows else 0
            for version, row in rows.items():
                if version <= shown or (not shown and row.value is None):
                    break
                if not shown and 0 < row.expires_ms <= snapshot.cluster_ms:
                    break
                if version in certain or wire.epoch_of(version) == wire.epoch_of(position):
                    raise Violation(f"a dump lacks {row} of version {version}, and shows {shown}: {snapshot}")


__all__ = ["WriteLedger", "DumpedShard", "LedgerRow"]
