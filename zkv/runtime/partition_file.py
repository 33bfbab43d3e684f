"""Simulated network partitions between local processes: the file by which a launcher tells its nodes who is cut off.

A cut has two sides, and no frame passes between them in either direction, as in a network that loses packets. It needs
no privileges, because the nodes drop the frames themselves (`zkv.runtime.node.partition_filter`). So at least one side must have a
node; the manager and the clients cannot be cut off from each other.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

from zkv.errors import UsageError
from zkv.runtime.files.format_version import check_version

VERSION: Final = 1
CLIENTS: Final = "clients"
"""The name of all clients together. Every process that the launcher did not start counts as a client."""
MANAGER: Final = "manager"

CUTS_FILE_ENV: Final = "ZKV_CUTS_FILE"
CUTS_FD_ENV: Final = "ZKV_CUTS_FD"
"""Set by a launcher for its nodes: the file, and a socket on which any byte means that the file has changed."""


@dataclass(frozen=True, slots=True)
class Partition:
    """One cut. Raises UsageError if it is not possible."""

    names: tuple[str, ...]
    apart_from: tuple[str, ...] | None = None
    """The other side; None: every process that is not in `names`, also later ones."""

    def __post_init__(self) -> None:
        if not self.names or self.apart_from == ():
            raise UsageError("a partition has two sides: name whom it cuts off, and from whom if not from everybody")
        both = set(self.names).intersection(self.apart_from or ())
        if both:
            raise UsageError(f"{min(both)} is on both sides of the partition")
        if self.apart_from is not None and self.separates(CLIENTS, MANAGER):
            raise UsageError("the clients cannot be cut off from the manager: partitions are made at the nodes")

    def __str__(self) -> str:
        side = "everybody else" if self.apart_from is None else ", ".join(self.apart_from)
        return f"{', '.join(self.names)} cut off from {side}"

    def separates(self, one: str, other: str) -> bool:
        """Whether nothing passes between these two."""
        return (one in self.names and self._is_on_other_side(other)) or (
            other in self.names and self._is_on_other_side(one)
        )

    def _is_on_other_side(self, name: str) -> bool:
        return name not in self.names if self.apart_from is None else name in self.apart_from


@dataclass(frozen=True, slots=True)
class PartitionTable:
    """The content of the file."""

    number: int = 0
    """Raised with each change. A node confirms the change with this number once it applies it."""
    partitions: tuple[Partition, ...] = ()
    boots: Mapping[int, str] = field(default_factory=dict)
    """Boot id -> name of each node. Frames carry boot ids, cuts are made by name."""

    def separates(self, one: str, other: str) -> bool:
        """Whether any cut separates these two."""
        return any(partition.separates(one, other) for partition in self.partitions)

    def reaches_manager(self, name: str) -> bool | None:
        """Whether the manager hears that node; None: it does, but other nodes may accuse it."""
        if self.separates(name, MANAGER):
            return False
        return None if any(self.separates(name, other) for other in self.boots.values()) else True

    def to_json(self) -> str:
        """The file's text."""
        return json.dumps(
            {
                "version": VERSION,
                "number": self.number,
                "cuts": [[partition.names, partition.apart_from] for partition in self.partitions],
                "boots": {f"{boot:016x}": name for boot, name in self.boots.items()},
            }
        )

    @classmethod
    def from_json(cls, text: str) -> Self:
        """The inverse of `to_json`."""
        body = json.loads(text)
        check_version(body, VERSION, "cuts.json")
        partitions = tuple(
            Partition(tuple(names), None if apart is None else tuple(apart)) for names, apart in body["cuts"]
        )
        return cls(body["number"], partitions, {int(boot, 16): name for boot, name in body["boots"].items()})

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the file at `path`; no cuts if there is none."""
        try:
            return cls.from_json(path.read_text(encoding="utf-8-sig"))
        except FileNotFoundError:
            return cls()
