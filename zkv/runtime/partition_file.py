"""The file in which a launcher describes simulated network partitions to its nodes.

A partition has two sides, and all frames between them are silently dropped, in both directions. This needs no
privileges, because the nodes drop the frames themselves (`zkv.runtime.node.partition_filter`). For the same reason, at
least one side must contain a node: the manager and the clients cannot be partitioned from each other.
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
"""The name that stands for all clients. Every process that the launcher did not start counts as a client."""
MANAGER: Final = "manager"

CUTS_FILE_ENV: Final = "ZKV_CUTS_FILE"
CUTS_FD_ENV: Final = "ZKV_CUTS_FD"
"""Set by a launcher for its nodes: the file's path, and a socket on which any byte signals a change of the file."""


@dataclass(frozen=True, slots=True)
class Partition:
    """A partition between two groups of named processes. Raises UsageError if it cannot be simulated."""

    names: tuple[str, ...]
    apart_from: tuple[str, ...] | None = None
    """The other side. None means every process that is not in `names`, including those that start later."""

    def __post_init__(self) -> None:
        if not self.names or self.apart_from == ():
            raise UsageError(
                "invalid partition: name a process on each side, or omit the second side to isolate the first"
            )
        both = set(self.names).intersection(self.apart_from or ())
        if both:
            raise UsageError(f"{min(both)} is on both sides of the partition")
        if self.apart_from is not None and self.separates(CLIENTS, MANAGER):
            raise UsageError("cannot partition the clients from the manager: partitions are enforced by the nodes")

    def __str__(self) -> str:
        side = "all others" if self.apart_from is None else ", ".join(self.apart_from)
        return f"{', '.join(self.names)} partitioned from {side}"

    def separates(self, name: str, other: str) -> bool:
        """Return whether the two processes are on opposite sides."""
        if name in self.names and self._is_on_other_side(other):
            return True
        return other in self.names and self._is_on_other_side(name)

    def _is_on_other_side(self, name: str) -> bool:
        if self.apart_from is None:
            return name not in self.names
        return name in self.apart_from


@dataclass(frozen=True, slots=True)
class PartitionTable:
    """The content of the file: all current partitions."""

    number: int = 0
    """Incremented by each change. A node acknowledges a change with this number once it has applied it."""
    partitions: tuple[Partition, ...] = ()
    boots: Mapping[int, str] = field(default_factory=dict)
    """The name of each node by boot id. Frames carry boot ids, whereas partitions are defined by name."""

    def separates(self, name: str, other: str) -> bool:
        """Return whether any partition separates the two processes."""
        return any(partition.separates(name, other) for partition in self.partitions)

    def reaches_manager(self, name: str) -> bool | None:
        """Return whether a node can reach the manager.

        The result is None if it can, but is partitioned from other nodes, whose peer reports may get it excluded.
        """
        if self.separates(name, MANAGER):
            return False
        if any(self.separates(name, other) for other in self.boots.values()):
            return None
        return True

    def to_json(self) -> str:
        """Return the text of the file."""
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
        """Parse the output of `to_json`."""
        body = json.loads(text)
        check_version(body, VERSION, "cuts.json")
        partitions = tuple(
            Partition(tuple(names), None if apart is None else tuple(apart)) for names, apart in body["cuts"]
        )
        return cls(body["number"], partitions, {int(boot, 16): name for boot, name in body["boots"].items()})

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the file at `path`. A missing file means that there are no partitions."""
        try:
            return cls.from_json(path.read_text(encoding="utf-8-sig"))
        except FileNotFoundError:
            return cls()
