"""Move copies from nodes that are short of memory to nodes that have room.

At its memory limit a primary refuses writes or evicts entries, but a backup must accept whatever its primary accepted.
A node can therefore exceed its limit, most often when limits differ and weights do not match them. If a node exceeds
its limit or refuses writes, this module shifts copies away from it by multiplying each node's weight by a *factor*,
which is 1 until a shortage occurs. `scheduler` performs the moves, so its guarantees hold: new copies are complete
before old ones are dropped, moves are throttled, and the map eventually stops changing.

These rules prevent oscillation:

- No decision is made while the map is changing or a backfill is in progress, or before a shortage has persisted. Each
  decision therefore sees the effect of the previous one.
- A node sheds copies until it is well below its limit (`RELIEF_TARGET`), and the receivers stay further below theirs
  (`RECEIVER_MAX`). Only growth, not fluctuation, can cause the next shortage. Copies for which no other node has room
  stay where they are.
- A decision fixes each node's number of copies, in the form of factors, even if the amount of data changes. It is
  durable, so a restarted manager does not undo it.
- The factors are dropped only after minutes in which every node would have been far below its limit without them
  (`LOW_USAGE`). That period doubles each time, in case the shortage is periodic.
- A heavy shard (see `heavy_shards`) stays, and the other shards leave. It moves only if it shares its node with a
  larger one, or to a node with a higher limit, and only if that node has room for it.

A node without a limit is never short of memory and always has room. Zones may constrain placement more than the
calculation here assumes, so the resulting shares are computed first, and the factors are discarded if they would make
another node short of memory.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from zkv.core.backoff import doubled
from zkv.core.manager.admin.capacity import is_over_limit
from zkv.core.manager.effects import OperatorEvent
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.memory_reports import MemoryReports
from zkv.core.manager.shards.heavy_shards import (
    DOMINANT_FRACTION,
    Relocation,
    can_replace,
    find_heavy_shards,
    heavy_shards_on,
)
from zkv.core.placement.initial import Candidate, natural_order, shares
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import Member, ShardMap

RELIEF_TARGET: Final = 0.9
"""An overloaded node sheds copies until its usage is down to this fraction of its limit."""
RECEIVER_MAX: Final = 0.85
"""A node receives copies until its usage is up to this fraction of its limit."""
RECOVERED_BELOW: Final = 0.95
"""A node is reported as below its limit again when its usage is down to this fraction of it."""
LOW_USAGE: Final = 0.7
"""The shortage is over when, without the factors, all nodes would be below this fraction of their limits."""
STABLE_MS: Final = 5000.0
"""No decision is made until the map has been unchanged for this long."""
HOLD_MS: Final = 3000.0
"""A shortage must last this long before copies are moved."""
LOW_USAGE_MS: Final = 120_000.0
"""The factors are dropped after this long below `LOW_USAGE`, the first time."""
MAX_LOW_USAGE_MS: Final = 32 * LOW_USAGE_MS
MAX_FORMERLY_HEAVY: Final = 64


class MemoryPressure:
    """Track the nodes that are short of memory, and choose the weight factors. Times are on the manager's awake
    clock.
    """

    def __init__(
        self, log: EventLog, reports: MemoryReports, factors: Mapping[str, float], events: Iterable[OperatorEvent]
    ) -> None:
        """Resume with the `factors` and `events` of the stored state."""
        self._log = log
        self._reports = reports
        self.factors: dict[str, float] = dict(factors)
        """Weight factors by node name; the default is 1. They are part of the stored state."""
        reported = {str(event.data["node"]): event.data["over"] for event in events if event.kind == "memory"}
        self._reported = {name for name, over in reported.items() if over}
        """Names of the nodes that the event log shows as over their limit."""
        self._heavy: dict[int, int] = {}
        """The size in bytes of each heavy shard."""
        self.pinned: dict[int, None] = {}
        """The shards that were heavy most recently. A node stops reporting a heavy shard once it has some room."""
        self.relocation: Relocation | None = None
        """The move of a heavy shard that is in progress."""
        self._short_ms: dict[int, float] = {}
        """By boot id, when the node became short of memory."""
        self._stable_version = -1
        """The map's version at the last update, or -1 if the next update must restart `_stable_since_ms`."""
        self._stable_since_ms = 0.0
        """When the map last changed or shards were last moving."""
        self._low_usage_ms: float | None = None
        """Since when no node has needed the factors."""
        self._low_usage_wait_ms = LOW_USAGE_MS

    def weighted(self, members: Iterable[Member]) -> list[Member]:
        """Return `members` with their weights multiplied by the factors."""
        if not self.factors:
            return list(members)
        return [node._replace(weight=node.weight * self.factors.get(node.name, 1.0)) for node in members]

    def update(
        self, map: ShardMap, nodes: Sequence[Member], load: Mapping[int, Load], replicas: int, busy: bool, now_ms: float
    ) -> bool:
        """Update the factors, and return whether they changed. Call this once per tick.

        `nodes` are the members that may receive shards, with their configured weights. `load` holds their last reported
        load by boot id. `busy` says whether shards are moving or a placement file is in use.
        """
        self._log_changes(nodes, load)
        self._track_heavy_shards(map, nodes, load)
        if map.version != self._stable_version or busy:
            self._stable_version = map.version
            self._stable_since_ms = now_ms
        self._track_shortages(nodes, load, now_ms)
        has_work = bool(self.factors or self._short_ms)
        if not map.version or not has_work or any(node.boot not in load for node in nodes):
            self._low_usage_ms = None
            return False
        is_stable = now_ms - self._stable_since_ms >= STABLE_MS
        overloaded = [boot for boot, since_ms in self._short_ms.items() if now_ms - since_ms >= HOLD_MS]
        distribution = _Distribution(map, nodes, load, self._heavy, replicas)
        if not self.factors or not distribution.is_usage_low():
            self._low_usage_ms = None
        elif self._low_usage_ms is None:
            self._low_usage_ms = now_ms
        if not is_stable or not distribution.is_complete or self.relocation is not None:
            return False
        if self._low_usage_ms is not None:
            return self._drop_factors(now_ms)
        if not overloaded:
            return False
        return self._relieve(distribution, distribution.with_sharers(overloaded), now_ms)

    def _track_heavy_shards(self, map: ShardMap, nodes: Sequence[Member], load: Mapping[int, Load]) -> None:
        """Update the heavy shards, and end the relocation if it is complete or one of its nodes has failed."""
        self._heavy = find_heavy_shards(map, load, self._reports.largest)
        if not self._heavy.keys() <= self.pinned.keys():
            former = [shard for shard in self.pinned if shard not in self._heavy]
            self.pinned = dict.fromkeys([*former[-MAX_FORMERLY_HEAVY:], *self._heavy])
        if self.relocation is not None:
            shard, donor, receiver = self.relocation
            replicas = map.shards[shard].replicas
            if receiver in replicas or donor not in replicas or not {donor, receiver} <= {node.boot for node in nodes}:
                self.relocation = None

    def _track_shortages(self, nodes: Sequence[Member], load: Mapping[int, Load], now_ms: float) -> None:
        """Record which nodes are over their limit or have recently refused writes."""
        # Ignore refusals from before the last moves finished, because those moves may have helped.
        refusing = {boot for boot, at_ms in self._reports.refusing.items() if at_ms >= self._stable_since_ms}
        short = [node.boot for node in nodes if node.boot in refusing or is_over_limit(load.get(node.boot, Load()))]
        self._short_ms = {boot: self._short_ms.get(boot, now_ms) for boot in short}

    def _drop_factors(self, now_ms: float) -> bool:
        if self._low_usage_ms is None or now_ms - self._low_usage_ms < self._low_usage_wait_ms:
            return False
        self.factors = {}
        self._low_usage_ms = None
        self._low_usage_wait_ms = doubled(self._low_usage_wait_ms, MAX_LOW_USAGE_MS)
        self._log.add("move", "the memory shortage is over: placement uses the configured node weights again")
        return True

    def _log_changes(self, nodes: Sequence[Member], load: Mapping[int, Load]) -> None:
        for node in nodes:
            held = load.get(node.boot, Load())
            data = {"node": node.name, "bytes": held.bytes, "limit_bytes": held.limit_bytes}
            if is_over_limit(held) and node.name not in self._reported:
                self._reported.add(node.name)
                text = f"{node.name} is over its memory limit: {held.bytes} of {held.limit_bytes} bytes"
                self._log.add("memory", text, over=True, **data)
            elif node.name in self._reported and node.boot in load and held.bytes <= RECOVERED_BELOW * held.limit_bytes:
                self._reported.discard(node.name)
                text = f"{node.name} is below its memory limit again: {held.bytes} of {held.limit_bytes} bytes"
                self._log.add("memory", text, over=False, **data)
            elif node.name in self._reported and node.boot in load and not held.limit_bytes:
                self._reported.discard(node.name)
                self._log.add("memory", f"{node.name} no longer has a memory limit", over=False, **data)

    def _relieve(self, distribution: _Distribution, overloaded: Sequence[int], now_ms: float) -> bool:
        self.relocation = distribution.relocate(overloaded)
        if self.relocation is not None:
            self._stable_version = -1
            self._stable_since_ms = now_ms
            shard, donor, receiver = self.relocation
            source = distribution.members[donor].name
            target = distribution.members[receiver].name
            text = f"moving the large shard {shard} from {source} (short of memory) to {target}"
            self._log.add("move", text, nodes={source: 1})
            return False
        shed = distribution.shed(overloaded)
        if shed is None:
            return False
        self.factors, moved = shed
        self._stable_version = -1
        self._stable_since_ms = now_ms
        names = ", ".join(sorted(moved, key=natural_order))
        text = f"moving {sum(moved.values())} copies from {names} (short of memory) to nodes that have room"
        self._log.add("move", text, nodes=moved)
        return True


def _limit_of(load: Load) -> float:
    return load.limit_bytes or math.inf


class _Distribution:
    """The number and size of the copies on each node, from which new factors are computed."""

    def __init__(
        self, map: ShardMap, nodes: Sequence[Member], load: Mapping[int, Load], heavy: Mapping[int, int], replicas: int
    ) -> None:
        self._map = map
        self.members = {node.boot: node for node in nodes}
        self._nodes = sorted(nodes, key=lambda node: natural_order(node.name))
        self._shards = len(map.shards)
        self._replicas = min(replicas, len(nodes))
        counts = Counter(boot for shard in map.shards for boot in shard.replicas)
        self._copies = {node.boot: counts[node.boot] for node in nodes}
        self._load = load
        total = sum(self._copies.values())
        self._heavy = {boot: heavy_shards_on(boot, map, heavy) for boot in self.members}
        self._heavy_count = len(heavy)
        self._light_copies = {boot: self._copies[boot] - len(held) for boot, held in self._heavy.items()}
        self._light_bytes = {boot: max(0, load[boot].bytes - sum(held.values())) for boot, held in self._heavy.items()}
        self._mean_bytes = sum(self._light_bytes.values()) / max(1, sum(self._light_copies.values()))
        """The average size of a copy that is not heavy."""
        self.is_complete = total == sum(counts.values()) == self._shards * self._replicas
        """Whether every shard has all its copies, and all of them are on `nodes`."""

    def is_usage_low(self) -> bool:
        """Return whether every node would be far below its limit without the factors."""
        plain = self._placed({node.boot: node.weight for node in self._nodes})
        for boot, copies in plain.items():
            limit = self._load[boot].limit_bytes
            if limit and self._bytes_with(boot, copies) > LOW_USAGE * limit:
                return False
        return True

    def _bytes_with(self, boot: int, copies: float) -> float:
        """Return the memory that a node would use with `copies` copies in total."""
        return self._load[boot].bytes + (copies - self._copies[boot]) * self._mean_bytes

    def with_sharers(self, overloaded: Sequence[int]) -> list[int]:
        """Return `overloaded` and the nodes without room that share a heavy shard with them."""
        shards = {shard for boot in overloaded for shard in self._heavy[boot]}
        sharers = [boot for boot, held in self._heavy.items() if boot not in overloaded and not shards.isdisjoint(held)]
        return [*overloaded, *(boot for boot in sharers if not self._has_room(boot, self._copies[boot]))]

    def relocate(self, overloaded: Sequence[int]) -> Relocation | None:
        """Return a move of a heavy shard that relieves one of the `overloaded` nodes, or None if there is none."""
        load = self._load
        for donor in overloaded:
            sizes = self._heavy[donor]
            limit = load[donor].limit_bytes
            largest_first = sorted(sizes, key=sizes.__getitem__, reverse=True)
            for shard in reversed(largest_first):
                is_largest = shard == largest_first[0]
                if is_largest and sizes[shard] < DOMINANT_FRACTION * limit:
                    continue
                receivers = []
                for boot in self.members:
                    if load[boot].bytes + sizes[shard] > RECEIVER_MAX * _limit_of(load[boot]):
                        continue  # it has no room for the shard
                    if is_largest and _limit_of(load[boot]) <= limit:
                        continue  # the shard would fill it just as much
                    if boot in overloaded:
                        continue
                    if can_replace(self._map.shards[shard].replicas, donor, boot, self.members):
                        receivers.append(boot)
                if receivers:
                    roomiest = max(receivers, key=lambda boot: _limit_of(load[boot]) - load[boot].bytes)
                    return Relocation(shard, donor, roomiest)
        return None

    def shed(self, overloaded: Sequence[int]) -> tuple[dict[str, float], dict[str, int]] | None:
        """Return factors that take copies from the `overloaded` nodes, and how many each loses; or None if no move
        would help.

        At first any other node may receive the copies. If zone limits prevent that, only nodes in the same zones are
        considered, and if host limits do, only nodes on the same hosts.
        """
        zones = {node.zone for node in self._nodes if node.boot in overloaded}
        hosts = {node.host for node in self._nodes if node.boot in overloaded}
        near = [node for node in self._nodes if node.zone in zones]
        for receivers in (self._nodes, near, [node for node in near if node.host in hosts]):
            wanted = self._wanted(overloaded, [node for node in receivers if node.boot not in overloaded])
            made = self._placed({boot: max(count, 1) for boot, count in wanted.items()})
            moved = {
                node.name: self._copies[node.boot] - round(made[node.boot])
                for node in self._nodes
                if node.boot in overloaded and made[node.boot] <= self._copies[node.boot] - 1
            }
            if moved and self._causes_no_shortage(made, overloaded):
                return self._factors(wanted), moved
        return None

    def _wanted(self, overloaded: Sequence[int], receivers: Sequence[Member]) -> dict[int, int]:
        """Return the desired number of copies per node. Copies move one at a time from the fullest node to the receiver
        with the fewest for its weight.
        """
        wanted = dict(self._copies)
        load = self._load
        own = {boot: self._light_bytes[boot] / max(1, self._light_copies[boot]) for boot in overloaded}
        goal = {boot: RELIEF_TARGET * min(1.0, load[boot].bytes / load[boot].limit_bytes) for boot in overloaded}

        def filled(boot: int) -> float:
            """Return the fraction of its limit that an overloaded node would use."""
            left = load[boot].bytes - (self._copies[boot] - wanted[boot]) * own[boot]
            return left / load[boot].limit_bytes

        for _ in range(sum(self._copies.values())):
            donors = [
                boot
                for boot in overloaded
                if wanted[boot] > max(1, len(self._heavy[boot])) and filled(boot) > goal[boot]
            ]
            free = [node for node in receivers if self._has_room(node.boot, wanted[node.boot] + 1)]
            if not donors or not free:
                break
            wanted[max(donors, key=filled)] -= 1
            wanted[min(free, key=lambda node: wanted[node.boot] / node.weight).boot] += 1
        return wanted

    def _has_room(self, boot: int, copies: float) -> bool:
        """Return whether a node has room for `copies` copies in total."""
        # With more copies than this, the node would have to take a heavy shard.
        most = self._shards - self._heavy_count + len(self._heavy[boot])
        return copies <= most and self._bytes_with(boot, copies) <= RECEIVER_MAX * _limit_of(self._load[boot])

    def _causes_no_shortage(self, made: Mapping[int, float], overloaded: Sequence[int]) -> bool:
        """Return whether every node that gains copies has room for them, ignoring rounding, and no `overloaded` node
        gains any.
        """
        for boot, count in made.items():
            if count <= self._copies[boot]:
                continue
            if boot in overloaded:
                return False
            gains_whole_copy = count >= self._copies[boot] + 1
            if gains_whole_copy and not self._has_room(boot, int(count)):
                return False
        return True

    def _placed(self, weights: Mapping[int, float]) -> dict[int, float]:
        """Return how many copies placement would give each node with these weights, before rounding."""
        nodes = [Candidate(node.name, node.boot, node.zone, weights[node.boot], node.host) for node in self._nodes]
        parts = shares(nodes, self._replicas)
        return {node.boot: float(part) * self._shards for node, part in zip(nodes, parts, strict=True)}

    def _factors(self, wanted: Mapping[int, int]) -> dict[str, float]:
        """Return factors that make the weights proportional to `wanted`. The average weight is preserved, so that a new
        node gets its usual share.
        """
        # Use a scale with few significant bits so that products are exact. A rounding error could give a node an extra
        # copy.
        mantissa, exponent = math.frexp(sum(node.weight for node in self._nodes) / sum(wanted.values()))
        scale = math.ldexp(round(mantissa * 1024), exponent - 10)
        return {node.name: max(wanted[node.boot], 1) * scale / node.weight for node in self._nodes}
