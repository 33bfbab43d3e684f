"""The working state of `zkv.core.placement.rearrange`: the assignment so far, each node's excess or room, and the
constraints.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from fractions import Fraction

from zkv.core.placement.initial import Candidate, hosts_of, shares, zone_limits

__all__ = ["NO_NODE", "Copies"]

NO_NODE = -1
"""Stands for the donor of a missing copy, or the receiver of a dropped one."""


class Copies:
    """The assignment of copies to nodes while a placement is computed. Nodes are indexes into the list sorted by
    name.
    """

    def __init__(
        self, nodes: Sequence[Candidate], current: Sequence[tuple[int, ...]], replicas: int, scatter_width: int
    ) -> None:
        self.replicas = replicas
        self.scatter_width = scatter_width
        ideals = [part * len(current) for part in shares(nodes, replicas)]
        self.ideals = [float(ideal) for ideal in ideals]
        """By node, its unrounded share of all copies. `low` and `high` are that share rounded down and up."""
        self.low = [math.floor(ideal) for ideal in ideals]
        self.high = [math.ceil(ideal) for ideal in ideals]
        scale = len(current) / sum((Fraction(node.weight) for node in nodes), Fraction())
        self.primary_ideals = [Fraction(node.weight) * scale for node in nodes]  # at most its copies

        found = hosts_of(nodes, replicas)
        numbers = {zone: number for number, zone in enumerate(found.zones)}
        self.zone = [numbers[node.zone] for node in nodes]
        self.limits = zone_limits(found.sizes, replicas)
        """By zone, the minimum and maximum number of copies of one shard."""
        total = sum(found.sizes)
        self.zoned = any(  # if false, the limits of nodes and hosts imply those of zones
            high < min(size, replicas) or low > max(0, replicas - total + size)
            for size, (low, high) in zip(found.sizes, self.limits, strict=True)
        )
        self.host = {node: host[0] for hosts in found.zones.values() for host in hosts for node in host}
        """By node, its host, identified by the first node on that host."""
        self.host_limit = found.host_limit
        self.hosted = total < len(nodes)  # if false, "one copy per node" implies the host limit

        # Many shards have the same replicas, so convert each distinct tuple only once.
        position = {node.boot: number for number, node in enumerate(nodes)}
        known = {boots: tuple(position[b] for b in dict.fromkeys(boots) if b in position) for boots in set(current)}
        led = {boots: bool(known[boots]) and position.get(boots[0]) == known[boots][0] for boots in known}
        self.origin = [known[boots] for boots in current]
        """By shard, the nodes that hold a copy now."""
        self.members = self.origin.copy()
        """By shard, the nodes that will hold a copy."""
        self.leaderless = {shard for shard, boots in enumerate(current) if not led[boots]}
        """The shards for which a new primary must be chosen."""
        self.changed = {shard for shard, boots in enumerate(current) if len(known[boots]) != len(boots)}
        """The shards whose replicas may differ from those in `current`."""
        self.primaries = [0] * len(nodes)
        """By node, the number of shards of which it is the primary."""
        for boots, times in Counter(current).items():
            if led[boots]:
                self.primaries[known[boots][0]] += times
        # Dictionaries serve as ordered sets.
        self.held: list[dict[int, None]] = [{} for _ in nodes]
        """By node, the shards of which it will hold a copy."""
        for shard, members in enumerate(self.members):
            for member in members:
                self.held[member][shard] = None
        self.pool, self.spare = self._pools(ideals, len(current))
        """`pool` gives each node's pool. `spare` gives, by pool, how many more of its nodes may round their share up;
        if negative, how many must round down.
        """
        self._peers: dict[int, set[int]] = {}
        self._open_zones: dict[tuple[tuple[int, ...], int], list[int]] = {}
        self.work = 0
        """An estimate of the computation done, which stands in for a clock."""

    def _pools(self, ideals: Sequence[Fraction], shards: int) -> tuple[list[int], list[int]]:
        """Return the pools of nodes whose shares are rounded together, and each pool's `spare`.

        Each zone whose limits fix its number of copies is a pool, and all other nodes form one more.
        """
        totals = [Fraction()] * len(self.limits)
        for zone, ideal in zip(self.zone, ideals, strict=True):
            totals[zone] += ideal
        own = [total in (low * shards, high * shards) for total, (low, high) in zip(totals, self.limits, strict=True)]
        pool = [1 + zone if own[zone] else 0 for zone in self.zone]
        spare = [Fraction()] * (1 + len(totals))
        for node, number in enumerate(pool):
            spare[number] += ideals[node] - self.low[node]
            if self.rounds_up(node):
                spare[number] -= 1
        return pool, [int(number) for number in spare]

    def rounds_up(self, node: int) -> bool:
        """Return whether the node's ideal share is fractional and the node holds at least that share rounded up."""
        return self.low[node] < self.high[node] <= len(self.held[node])

    def room(self, node: int) -> int:
        """Return how many copies the node should receive; zero or less means none."""
        may_round_up = self.spare[self.pool[node]] > 0
        wanted = self.high[node] if may_round_up else self.low[node]
        return wanted - len(self.held[node])

    def excess(self, node: int) -> int:
        """Return how many copies the node should give up; zero or less means none."""
        must_round_down = self.spare[self.pool[node]] < 0
        allowed = self.low[node] if must_round_down else self.high[node]
        return len(self.held[node]) - allowed

    def primary_deficit(self, node: int) -> float:
        """Return how many more shards the node should be primary of; negative if it has too many."""
        return float(self.primary_ideals[node]) - self.primaries[node]

    def peers(self, node: int) -> set[int]:
        """Return the node and all nodes that share a shard with it, or did so earlier in the computation."""
        if node not in self._peers:
            sets = {self.members[shard] for shard in self.held[node]}
            self._peers[node] = {node}.union(*sets)
        return self._peers[node]

    def fits(self, shard: int, receiver: int, donor: int = NO_NODE) -> bool:
        """Return whether `receiver` may take a copy of the shard, either from `donor` or to replace a missing one."""
        return self.fits_host(shard, receiver, donor) and self.fits_zone(shard, self.zone[receiver], donor)

    def fits_host(self, shard: int, receiver: int, donor: int) -> bool:
        """Return whether `receiver` has no copy yet, and can replace `donor` without exceeding the limit of its
        host.
        """
        self.work += 2
        members = self.members[shard]
        host = self.host
        if receiver in members:
            return False
        return (
            not self.hosted
            or [host[member] for member in members if member != donor].count(host[receiver]) < self.host_limit
        )

    def fits_zone(self, shard: int, zone: int, donor: int) -> bool:
        """Return whether a node in `zone` can replace `donor` without violating the limits of any zone."""
        if not self.zoned or (donor != NO_NODE and self.zone[donor] == zone):
            return True
        zones = [self.zone[member] for member in self.members[shard] if member != donor]
        if zones.count(zone) >= self.limits[zone][1]:
            return False
        return self.demand([*zones, zone]) <= self.replicas

    def open_zones(self, shard: int, donor: int) -> list[int]:
        """Return the zones for which `fits_zone` is true."""
        self.work += 1
        key = self.members[shard], donor
        if key not in self._open_zones:
            self.work += len(self.limits)
            self._open_zones[key] = [zone for zone in range(len(self.limits)) if self.fits_zone(shard, zone, donor)]
        return self._open_zones[key]

    def demand(self, zones: Sequence[int]) -> int:
        """Return how many copies a shard with replicas in `zones` needs for every zone to reach its lower limit."""
        if len(self.limits) >= self.replicas:
            return len(zones)  # no zone is required to have a copy
        return sum(max(zones.count(zone), low) for zone, (low, _) in enumerate(self.limits))

    def move(self, shard: int, donor: int, receiver: int) -> None:
        """Move a copy. `donor` is `NO_NODE` for a missing copy, and `receiver` is `NO_NODE` for a dropped one."""
        members = self.members[shard]
        self.work += 10
        if members[:1] == (donor,):
            self.leaderless.add(shard)
        if donor != NO_NODE:
            members = tuple(member for member in members if member != donor)
            rounded_up = self.rounds_up(donor)
            del self.held[donor][shard]
            if rounded_up and not self.rounds_up(donor):
                self.spare[self.pool[donor]] += 1
        if receiver != NO_NODE:
            for member in members:
                self.peers(member).add(receiver)
            self.peers(receiver).update(members)
            members = (*members, receiver)
            rounded_up = self.rounds_up(receiver)
            self.held[receiver][shard] = None
            if not rounded_up and self.rounds_up(receiver):
                self.spare[self.pool[receiver]] -= 1
        self.members[shard] = members
        self.changed.add(shard)

    def max_deviation(self) -> float:
        """Return the largest difference between a node's number of copies and its ideal share."""
        return max(abs(len(held) - ideal) for held, ideal in zip(self.held, self.ideals, strict=True))
