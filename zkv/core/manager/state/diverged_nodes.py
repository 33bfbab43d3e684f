"""Track the running nodes that may hold data which the manager's map does not account for (SAFETY 30, 33).

Such a node has a map that the manager's does not descend from. It keeps its data, and takes no part in the cluster. No
shard is reset while one of them is heard.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from zkv.core.manager.event_log import EventLog, join_names
from zkv.core.protocol.messages import Join
from zkv.core.protocol.wire import Header
from zkv.core.shardmap import DEAD, Member, ShardMap

TRACKED_LIMIT: Final = 1024
"""Maximum number of nodes, and of map versions, that are remembered."""
SILENCE_MS: Final = 5000.0
"""A node that has been silent for this long is forgotten."""
SETTLING_MS: Final = 1000.0
"""Time for a node to install the manager's map, before it is reported. Also the interval between comparisons."""
NAME_CHARS: Final = 100


@dataclass(slots=True)
class _Node:
    name: str
    since_ms: float
    heard_ms: float
    version: int = 0
    """The version of its map."""
    compared_ms: float = float("-inf")
    """When its map was last compared with the manager's."""
    join: Join | None = None
    is_logged: bool = False


class DivergedNodes:
    """The nodes that do not follow the manager's map. All times are on the awake clock."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._nodes: dict[int, _Node] = {}
        """By boot id."""
        self._harmless: set[int] = set()
        """The versions of unknown maps under which, when they were compared, no shard had writes that the manager's map
        would void."""
        self.highest_version = 0
        """The highest version of a node's map that the manager has not adopted. Its next map must exceed that."""

    def record(self, header: Header, map: ShardMap, join: Join | None, awake_ms: float) -> None:
        """Record a frame of such a node. `map` is the manager's, and `join` the frame's body if it is a JOIN."""
        boot = header.sender
        if boot not in self._nodes and len(self._nodes) >= TRACKED_LIMIT:
            del self._nodes[next(iter(self._nodes))]
        node = self._nodes.setdefault(boot, _Node(map.name_of(boot), awake_ms, awake_ms))
        node.heard_ms = awake_ms
        node.version = header.map_version
        if join is not None:
            node.name = join.name[:NAME_CHARS]
            node.join = join
        if not node.is_logged and awake_ms - node.since_ms >= SETTLING_MS:
            node.is_logged = True
            self._log.add("manager", describe_diverged([node.name]), boot=f"{boot:016x}")

    def forget(self, boot: int, members: Mapping[int, Member]) -> None:
        """Record that a process follows the manager's map.

        Its dead predecessors are forgotten too, because this process has the data that they left on the disk.
        """
        self._nodes.pop(boot, None)
        if self._nodes and boot in members:
            for former in members[boot].former_boots:
                if former not in members or members[former].state == DEAD:
                    self._nodes.pop(former, None)

    def record_comparison(self, boot: int, version: int, awake_ms: float, *, is_harmless: bool) -> None:
        """Record that the manager keeps its own map after it has seen the map of `boot`, which has this version."""
        self.highest_version = max(self.highest_version, version)
        if is_harmless:
            if len(self._harmless) >= TRACKED_LIMIT:
                self._harmless.clear()
            self._harmless.add(version)
            self._nodes.pop(boot, None)
        elif boot in self._nodes:
            self._nodes[boot].compared_ms = awake_ms

    def is_harmless(self, version: int) -> bool:
        """Return whether the map with this version has no change of a shard that was used and is unknown here."""
        return version in self._harmless

    def is_compared(self, boot: int) -> bool:
        """Return whether the manager has seen the map of `boot`, and has found a change that it lacks."""
        return boot in self._nodes and self._nodes[boot].compared_ms > float("-inf")

    def is_comparison_due(self, boot: int, awake_ms: float) -> bool:
        """Return whether to request the map of `boot`. It may be adopted later, if shards are lost by then."""
        return awake_ms - self._nodes[boot].compared_ms >= SETTLING_MS

    def join_of(self, boot: int) -> Join | None:
        """Return the last JOIN of `boot`, if one was recorded."""
        return self._nodes[boot].join if boot in self._nodes else None

    def followers_of(self, map: ShardMap) -> set[int]:
        """Return the boots, and former boots, of the nodes that have `map` or an ancestor of it.

        A node that was restored from a backup is left out, because its former boots may have had any later map.
        """
        followers: set[int] = set()
        for boot, node in self._nodes.items():
            if node.join is not None and not node.join.restored and map.descends_from(node.version):
                followers.update((boot, *(node.join.formers or ())))
        return followers

    def is_heard(self, boot: int, awake_ms: float) -> bool:
        """Return whether `boot` is such a node, and is running. The roster takes it for silent."""
        return boot in self._nodes and awake_ms - self._nodes[boot].heard_ms < SILENCE_MS

    def names(self, awake_ms: float, *, settled: bool = False) -> list[str]:
        """Return the names of the nodes that were heard recently. With `settled`, omit those that are only late."""
        heard = (node for boot, node in self._nodes.items() if self.is_heard(boot, awake_ms))
        return sorted({node.name for node in heard if node.is_logged or not settled})


def describe_diverged(names: list[str]) -> str:
    """Return a message that names the nodes with data that the manager cannot use, and says where to read on."""
    return (
        f"the manager's map has DIVERGED from that of {join_names(names)}, whose data is kept but not used: see "
        '"Diverged maps" in docs/operating/troubleshooting.md'
    )
