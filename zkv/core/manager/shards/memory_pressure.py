"""Relieves nodes that are short of memory: moves copies from them to others (pure).

At its memory limit a primary refuses writes or evicts entries, but a backup takes whatever its primary accepted. So a
node may exceed its limit, most likely if limits differ and weights do not match them. If it does, or if it refuses
writes, copies move from it to nodes that have room. For this, the weight of each node in the placement is multiplied by
a *factor*, which is 1 until a node is short of memory. `steering` makes the moves, so its guarantees hold: new copies
are complete before old ones go, moves are throttled, and the map stops changing in the end.

These rules keep shards from moving back and forth for ever:

- Nothing is decided while the map changes or a fill is in progress, nor before a node has been short of memory for a
  while. So each decision sees the effect of the last one.
- A node gives away so much that it is well below its limit (`GOAL`), and those that take it stay further below theirs
  (`ROOM`). So only growth can cause the next shortage, not a fluctuation. Copies for which no other node has room stay.
- A decision fixes the number of copies of each node, as factors, even if the amount of data changes. It is durable, so
  that a restarted manager does not undo it.
- The factors are dropped only when every node would have been far below its limit (`CALM`) without them for minutes.

Nodes without a limit are never short of memory, and always have room. Zones may restrict the planner more than the
calculation here assumes. So the resulting plan is computed first, and the factors are discarded if it makes another
node short of memory.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from zkv.core.manager.admin.capacity import is_over_limit
from zkv.core.manager.effects import Event
from zkv.core.manager.event_log import EventLog
from zkv.core.placement.initial import Candidate, natural_order, shares
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Member, ShardMap

RELIEF_TARGET: Final = 0.9
"""A relieved node gives copies away down to this part of its limit."""
RECEIVER_MAX: Final = 0.85
"""A node takes copies from others up to this part of its limit."""
RECOVERED_BELOW: Final = 0.95
"""A node is reported as below its limit again when it is down to this part of it."""
LOW_USAGE: Final = 0.7
"""The shortage is over when without factors all nodes would be below this part of their limits."""
STABLE_MS: Final = 5000.0
"""Nothing is decided until the map has not changed for this long."""
HOLD_MS: Final = 3000.0
"""A node is relieved after a shortage of this duration."""
REFUSED_MS: Final = 10_000.0
"""After refusing a write a node counts as short of memory for this long."""
LOW_USAGE_MS: Final = 120_000.0
"""Factors are dropped after this long below `CALM`."""


class MemoryPressure:
    """The nodes that are short of memory, and the factors. Times are on the manager's awake clock."""

    def __init__(
        self, settings: ClusterSettings, log: EventLog, factors: Mapping[str, float], events: Iterable[Event]
    ) -> None:
        """`factors`, `events`: from the stored state."""
        self._settings = settings
        self._log = log
        self.factors: dict[str, float] = dict(factors)
        """Node name -> factor of its weight; 1 if missing. Durable."""
        reported = {str(event.data["node"]): event.data["over"] for event in events if event.kind == "memory"}
        self._reported = {name for name, over in reported.items() if over}
        """Names of nodes that were reported to be over their limit."""
        self._refused: dict[int, tuple[int, float]] = {}
        """boot -> (writes refused for lack of memory, when that number last grew)"""
        self._short_ms: dict[int, float] = {}
        """boot -> since when it is short of memory."""
        self._stable: tuple[int, float] = (-1, 0.0)
        """The map's version, and since when it is unchanged."""
        self._low_usage_ms: float | None = None
        """Since when no node would need the factors."""

    def weighted(self, members: Iterable[Member]) -> list[Member]:
        """`members`, with their weights multiplied by the factors."""
        if not self.factors:
            return list(members)
        return [one._replace(weight=one.weight * self.factors.get(one.name, 1.0)) for one in members]

    def update(
        self, map: ShardMap, nodes: Sequence[Member], load: Mapping[int, Load], busy: bool, now_ms: float
    ) -> bool:
        """Called once per heartbeat. Returns whether the factors have changed.

        `holders`: members that may be given shards, with their own weights; `load`: boot -> what its last heartbeat
        said; `busy`: whether shards are moving, or an operator places them.
        """
        self._log_changes(nodes, load)
        if map.version != self._stable[0] or busy:
            self._stable = (map.version, now_ms)
        self._track_shortages(nodes, load, now_ms)
        if not map.version or not (self.factors or self._short_ms) or any(one.boot not in load for one in nodes):
            self._low_usage_ms = None
            return False
        is_stable = now_ms - self._stable[1] >= STABLE_MS
        overloaded = [boot for boot, since_ms in self._short_ms.items() if now_ms - since_ms >= HOLD_MS]
        distribution = _Distribution(map, nodes, load, self._settings.replicas)
        if not self.factors or not distribution.is_usage_low():
            self._low_usage_ms = None
        elif self._low_usage_ms is None:
            self._low_usage_ms = now_ms
        if not is_stable or not distribution.is_complete:
            return False
        if self._low_usage_ms is not None:
            return self._drop_factors(now_ms)
        return bool(overloaded) and self._relieve(distribution, overloaded, now_ms)

    def _track_shortages(self, nodes: Sequence[Member], load: Mapping[int, Load], now_ms: float) -> None:
        """Note which nodes are over their limit or refused writes lately."""
        short = []
        known, self._refused = self._refused, {}
        for one in nodes:
            held = load.get(one.boot, Load())
            if not held.limit_bytes:
                continue
            count, at_ms = known.get(one.boot, (held.refused, float("-inf")))
            self._refused[one.boot] = (held.refused, now_ms if held.refused > count else at_ms)
            at_ms = self._refused[one.boot][1]
            # Refusals before the last moves ended do not count: these may have helped.
            if is_over_limit(held) or (now_ms - at_ms < REFUSED_MS and at_ms >= self._stable[1]):
                short.append(one.boot)
        self._short_ms = {boot: self._short_ms.get(boot, now_ms) for boot in short}

    def _drop_factors(self, now_ms: float) -> bool:
        if self._low_usage_ms is None or now_ms - self._low_usage_ms < LOW_USAGE_MS:
            return False
        self.factors, self._low_usage_ms = {}, None
        self._log.add("move", "no memory is short any more: shards are placed by the nodes' own weights again")
        return True

    def _log_changes(self, nodes: Sequence[Member], load: Mapping[int, Load]) -> None:
        for one in nodes:
            held = load.get(one.boot, Load())
            data = {"node": one.name, "bytes": held.bytes, "limit_bytes": held.limit_bytes}
            if is_over_limit(held) and one.name not in self._reported:
                self._reported.add(one.name)
                text = f"{one.name} is over its memory limit: {held.bytes} of {held.limit_bytes} bytes"
                self._log.add("memory", text, over=True, **data)
            elif one.name in self._reported and one.boot in load and held.bytes <= RECOVERED_BELOW * held.limit_bytes:
                self._reported.discard(one.name)
                text = f"{one.name} is below its memory limit again: {held.bytes} of {held.limit_bytes} bytes"
                self._log.add("memory", text, over=False, **data)
            elif one.name in self._reported and one.boot in load and not held.limit_bytes:
                self._reported.discard(one.name)
                self._log.add("memory", f"{one.name} has no memory limit any more", over=False, **data)

    def _relieve(self, distribution: _Distribution, overloaded: Sequence[int], now_ms: float) -> bool:
        shed = distribution.shed(overloaded)
        if shed is None:
            return False
        self.factors, moved = shed
        self._stable = (-1, now_ms)
        names = ", ".join(sorted(moved, key=natural_order))
        text = f"{sum(moved.values())} copies are to leave {names}, short of memory, for nodes that have room"
        self._log.add("move", text, nodes=moved)
        return True


class _Distribution:
    """How many copies each node holds, their size, and how many it should hold."""

    def __init__(self, map: ShardMap, nodes: Sequence[Member], load: Mapping[int, Load], replicas: int) -> None:
        self._nodes = sorted(nodes, key=lambda one: natural_order(one.name))
        self._shards = len(map.shards)
        self._replicas = min(replicas, len(nodes))
        counts = Counter(boot for shard in map.shards for boot in shard.replicas)
        self._copies = {one.boot: counts[one.boot] for one in nodes}
        self._load = load
        total = sum(self._copies.values())
        self._mean_bytes = sum(load[one.boot].bytes for one in nodes) / total if total else 0.0
        """The average size of a copy."""
        self.is_complete = total == sum(counts.values()) == self._shards * self._replicas
        """Whether the holders have all copies that there should be, and other nodes have none."""

    def is_usage_low(self) -> bool:
        """Whether every node would be far below its limit without factors."""
        plain = self._placed({one.boot: one.weight for one in self._nodes})
        return all(
            plain[one.boot] * self._mean_bytes <= LOW_USAGE * limit
            for one in self._nodes
            if (limit := self._load[one.boot].limit_bytes)
        )

    def shed(self, overloaded: Sequence[int]) -> tuple[dict[str, float], dict[str, int]] | None:
        """Factors that give the nodes of `pressed` fewer copies, and how many fewer; None if nothing helps.

        First all other nodes may take these copies. If the zones do not allow that, only nodes in the same zones may;
        if the hosts do not, only nodes on the same hosts.
        """
        zones = {one.zone for one in self._nodes if one.boot in overloaded}
        hosts = {one.host for one in self._nodes if one.boot in overloaded}
        near = [one for one in self._nodes if one.zone in zones]
        for receivers in (self._nodes, near, [one for one in near if one.host in hosts]):
            wanted = self._wanted(overloaded, [one for one in receivers if one.boot not in overloaded])
            made = self._placed({boot: max(count, 1) for boot, count in wanted.items()})
            moved = {
                one.name: self._copies[one.boot] - round(made[one.boot])
                for one in self._nodes
                if one.boot in overloaded and made[one.boot] <= self._copies[one.boot] - 1
            }
            if moved and self._causes_no_shortage(made, overloaded):
                return self._factors(wanted), moved
        return None

    def _wanted(self, overloaded: Sequence[int], receivers: Sequence[Member]) -> dict[int, int]:
        """Copies by node. One by one they go from the fullest node to the one with the fewest for its weight."""
        wanted = dict(self._copies)
        load = self._load
        own = {boot: load[boot].bytes / max(1, self._copies[boot]) for boot in overloaded}
        goal = {boot: RELIEF_TARGET * min(1.0, load[boot].bytes / load[boot].limit_bytes) for boot in overloaded}

        def filled(boot: int) -> float:
            """Which part of its limit a pressed node would hold."""
            left = load[boot].bytes - (self._copies[boot] - wanted[boot]) * own[boot]
            return left / load[boot].limit_bytes

        for _ in range(sum(self._copies.values())):
            donors = [boot for boot in overloaded if wanted[boot] > 1 and filled(boot) > goal[boot]]
            free = [one for one in receivers if self._has_room(one.boot, wanted[one.boot] + 1)]
            if not donors or not free:
                break
            wanted[max(donors, key=filled)] -= 1
            wanted[min(free, key=lambda one: wanted[one.boot] / one.weight).boot] += 1
        return wanted

    def _has_room(self, boot: int, copies: float) -> bool:
        """Whether a node has room for `copies` copies in total."""
        held = self._load[boot]
        after = held.bytes + (copies - self._copies[boot]) * self._mean_bytes
        return copies <= self._shards and (not held.limit_bytes or after <= RECEIVER_MAX * held.limit_bytes)

    def _causes_no_shortage(self, made: Mapping[int, float], overloaded: Sequence[int]) -> bool:
        """Whether nodes that get more copies have room for them, rounding aside, and `pressed` nodes get no more."""
        return all(
            count <= self._copies[boot]
            or (boot not in overloaded and (count < self._copies[boot] + 1 or self._has_room(boot, int(count))))
            for boot, count in made.items()
        )

    def _placed(self, weights: Mapping[int, float]) -> dict[int, float]:
        """How many copies the planner gives to each node, before rounding."""
        nodes = [Candidate(one.name, one.boot, one.zone, weights[one.boot], one.host) for one in self._nodes]
        parts = shares(nodes, self._replicas)
        return {node.boot: float(part) * self._shards for node, part in zip(nodes, parts, strict=True)}

    def _factors(self, wanted: Mapping[int, int]) -> dict[str, float]:
        """Factors that make the weights proportional to `wanted`, with the same average, so that a new node gets its
        usual part."""
        # The scale has few bits, so that products are exact. A rounding error could give a node one copy more.
        mantissa, exponent = math.frexp(sum(one.weight for one in self._nodes) / sum(wanted.values()))
        scale = math.ldexp(round(mantissa * 1024), exponent - 10)
        return {one.name: max(wanted[one.boot], 1) * scale / one.weight for one in self._nodes}
