"""Building blocks of `harness.Bench`: keys of its two shards, processes, frames, faults and hand-built requests."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from zkv.core.client.client import ClientCore
from zkv.core.node.node import Node
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.shardmap import shard_of

CLUSTER = 0xC1
LOW = 2**32
BEGAN_MS = 1_700_000_000_000
"""Cluster time at the start of a scenario."""
ANY = "*"
SHARDS = {"s": 0, "t": 1}
STATUS_NAMES = {
    wire.OK: "OK",
    wire.UNMET: "UNMET",
    wire.MOVED: "MOVED",
    wire.NOT_READY: "NOT_READY",
    wire.OLD_ROUTE: "OLD_ROUTE",
    wire.BUSY: "BUSY",
    wire.LATE: "LATE",
    wire.EXPIRED: "EXPIRED",
    wire.MAYBE: "MAYBE",
    wire.THIN: "THIN",
    wire.WRONG_TYPE: "WRONG_TYPE",
    wire.TOO_LARGE: "TOO_LARGE",
    wire.OVERTAKEN: "OVERTAKEN",
    wire.NO_ROOM: "NO_ROOM",
    wire.GONE: "GONE",
    wire.FAR: "FAR",
    wire.CONFLICT: "CONFLICT",
}


def _keys_of(shard: int) -> Iterator[str]:
    return (key for key in (f"{'st'[shard]}{number}" for number in count()) if shard_of(key, 2) == shard)


_S, _T = _keys_of(0), _keys_of(1)
S, S2, S3 = next(_S), next(_S), next(_S)
"""Keys of shard s."""
T, T2 = next(_T), next(_T)
"""Keys of shard t."""


@dataclass
class Process:
    """A node or client: a core with its own clock and inbox."""

    pid: str
    core: Node | ClientCore
    offset_ms: float
    rate: float = 1.0
    inbox: list[tuple[Address, bytes]] = field(default_factory=list)
    alive: bool = True
    paused: bool = False


@dataclass
class Frame:
    """One frame on a link."""

    sender: str
    receiver: str
    source: Address
    data: bytes

    @property
    def kind(self) -> str:
        return wire.KIND_NAMES[self.data[wire.KIND_OFFSET]]


@dataclass
class Fault:
    """A fault on a link. Matching frames are appended to `held`, or dropped if `held` is None."""

    sender: str
    receiver: str
    kind: str
    held: list[Frame] | None = None

    def matches(self, frame: Frame) -> bool:
        return (
            self.sender in (ANY, frame.sender)
            and self.receiver in (ANY, frame.receiver)
            and self.kind in (ANY, frame.kind)
        )


@dataclass
class Ask:
    """A hand-built request, and its reply once that has arrived."""

    client: str
    batch: int
    watermark: int
    op: int | bytes
    keys: list[str]
    values: list[Any] | None
    indices: list[int] | None
    deadline_ms: float
    """Deadline on the harness clock, `Bench.now_ms`."""
    attempt: int = 1
    ack: str = "all"
    operands: list[int] | None = None
    shards: list[int] | None = None
    """The shard of each key. If None, it is computed from the key."""
    ttls: list[int] | None = None
    """The time to live of each key in milliseconds; 0 means no expiry."""
    statuses: list[str] = field(default_factory=lambda: ["UNANSWERED"])
    versions: list[int] = field(default_factory=list)
    results: list[Any] = field(default_factory=list)
    """The result of each operation, or an empty list if none returned a result."""

    @property
    def status(self) -> str:
        """The status that all operations share or, if they differ, all statuses joined by slashes."""
        return self.statuses[0] if len(set(self.statuses)) == 1 else "/".join(self.statuses)

    @property
    def version(self) -> int:
        return self.versions[0]

    @property
    def value(self) -> Any:
        return self.results[0] if self.results else None


def split_names(names: str) -> list[str]:
    """Split a string of node names: "PB'C" becomes ["P", "B'", "C"]."""
    pids: list[str] = []
    for letter in names:
        if letter == "'":
            pids[-1] += letter
        else:
            pids.append(letter)
    return pids
