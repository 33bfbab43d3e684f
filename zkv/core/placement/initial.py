"""Compute which nodes hold each shard of a new cluster.

Each node gets a segment of a line, whose length is the number of copies that the node should hold. The nodes of a zone
are adjacent. The line has length `replicas * shards`, and shard s is assigned to the nodes whose segments contain the
points s, s + shards, s + 2 * shards, and so on. Each node therefore holds as many copies as its segment is long. No
segment is longer than `shards`, so no node holds a shard twice; nor does a zone whose segments together are no longer
than that. Within a zone the nodes of a host are adjacent, for the same reason.

This also produces *copysets* (Cidon et al., "Copysets", USENIX ATC 2013). From one shard to the next, the set of nodes
changes only where one of the points crosses the end of a segment. There are thus no more copysets than nodes, and each
node belongs to about `replicas` of them (or to just one, if the nodes divide evenly). With few copysets, few
combinations of failures lose data, and replication batches, which are built per copyset, are full. Within a copyset all
nodes are primary equally often, so balanced copies imply balanced primaries. If that would give a primary more than
`scatter_width` peers, only the nodes whose segments begin at a copyset are primary in it.

A larger `scatter_width` uses several layers. Each layer is a line that serves some of the shards, with the nodes in a
different order.

The priorities are, from highest to lowest: never two copies on one node; two copies on one host only if there are fewer
hosts than copies; the same for zones; balance by weight; scatter width. No hashing or randomness is used, so equal
input gives equal output on any machine.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from fractions import Fraction
from functools import lru_cache
from typing import NamedTuple

__all__ = [
    "Candidate",
    "initial_placement",
    "natural_order",
    "successor",
    "check_nodes",
    "balance_primaries",
    "hosts_of",
    "shares",
    "zone_limits",  # shared with rearrange
]


class Candidate(NamedTuple):
    """A node that may hold shards."""

    name: str
    boot: int
    zone: str = ""
    weight: float = 1.0
    host: str = ""


class Hosts(NamedTuple):
    """The nodes grouped by failure domain."""

    zones: dict[str, list[list[int]]]
    """By zone, in order of name, its hosts. Each host is a list of indexes into the list of nodes."""
    host_limit: int
    """How many copies of a shard one host may hold; 1 if there are enough hosts."""

    @property
    def sizes(self) -> list[int]:
        """By zone, how many copies of a shard its hosts may hold together."""
        return [sum(min(self.host_limit, len(host)) for host in hosts) for hosts in self.zones.values()]


class _Run(NamedTuple):
    """A range of `length` shards, starting at `first`, that have the same `members` (indexes into the sorted list of
    nodes).
    """

    first: int
    length: int
    members: tuple[int, ...]
    entering: tuple[int, ...]
    """The members whose segment begins with this run. Each node enters once per layer."""


@lru_cache(maxsize=8192)  # the manager sorts all members in each tick
def natural_order(name: str) -> tuple[tuple[int, int, str], ...]:
    """Return a sort key by which server2 comes before server10."""
    parts = re.findall(r"[0-9]+|[^0-9]+", name)
    # The text breaks the tie between 7 and 07.
    return tuple((0, int(part), part) if part[0] in "0123456789" else (1, 0, part) for part in parts)


def initial_placement(
    nodes: Sequence[Candidate], shards: int, replicas: int, scatter_width: int
) -> list[tuple[int, ...]]:
    """Return the boot ids of the replicas of each shard, primary first.

    Each node's numbers of primaries and of copies are within one of its share by weight, as far as the priorities above
    allow (a node cannot hold more than one copy of every shard). With equal weights, no primary replicates to more than
    `scatter_width` distinct peers. Raises ValueError if no placement is possible.
    """
    if not 1 <= replicas <= len(nodes) or shards < 1:
        raise ValueError(f"cannot place {shards} shards with {replicas} replicas on {len(nodes)} nodes")
    check_nodes(nodes)
    nodes = sorted(nodes, key=lambda node: natural_order(node.name))
    equal = len({node.weight for node in nodes}) == 1
    parts = shares(nodes, replicas)
    # `span` is the number of peers that a node gets in one layer. If the weights are equal and `replicas` divides the
    # number of nodes, each node has the same peers in all its shards.
    span = replicas - 1 if equal and len(nodes) % replicas == 0 else 2 * (replicas - 1)
    layers = 1
    if equal and span and len(nodes) > replicas:
        layers = max(1, min(scatter_width // span, len(nodes) // replicas, shards // len(nodes)))
    everyone_leads = span <= scatter_width or len(nodes) - 1 <= scatter_width

    runs: list[_Run] = []
    done = 0
    for layer in range(layers):
        # Use a multiple of the number of nodes, so that only the last layer needs rounding.
        length = shards - done if layer == layers - 1 else shards // layers // len(nodes) * len(nodes)
        runs += _lay_out(_order(nodes, replicas, layer), parts, replicas, done, length)
        done += length
    leads = []
    for run in runs:
        leaders = run.members if everyone_leads or not run.entering else run.entering
        leads.append(dict.fromkeys(leaders, 0))
    weights = [Fraction(node.weight) for node in nodes]
    scale = shards / sum(weights, Fraction())
    _assign_primaries(runs, leads, [weight * scale for weight in weights])

    placed: list[tuple[int, ...]] = []
    for run, counts in zip(runs, leads, strict=True):
        for at, member in enumerate(run.members):
            # The backups follow in cyclic order, so that the same node is not always the first to take over.
            boots = tuple(nodes[other].boot for other in run.members[at:] + run.members[:at])
            placed += [boots] * counts.get(member, 0)
    return placed


def successor(
    replicas: Sequence[int], dead: Collection[int], suspects: Collection[int], load: Mapping[int, int]
) -> tuple[int, ...]:
    """Return `replicas` without the `dead`, with the new primary first; empty if none is left.

    A primary that is not dead stays, because a change of primary interrupts the shard. Otherwise the choice prefers a
    node that is not suspected, then the one with the fewest primaries in `load` (by boot id, default 0), then the
    earliest in `replicas`.
    """
    left = [boot for boot in replicas if boot not in dead]
    if not left or left[0] == replicas[0]:
        return tuple(left)
    primary = min(left, key=lambda boot: (boot in suspects, load.get(boot, 0)))  # ties go to the earliest
    return (primary, *(boot for boot in left if boot != primary))


# --- the line -----------------------------------------------------------------------------------------------------


def check_nodes(nodes: Sequence[Candidate]) -> None:
    """Raise ValueError if the nodes have duplicate names or boot ids, or invalid weights."""
    if len({node.boot for node in nodes}) < len(nodes) or len({node.name for node in nodes}) < len(nodes):
        raise ValueError("two nodes share a name or a boot id")
    if any(not 0 < node.weight < float("inf") for node in nodes):
        raise ValueError("each node's weight must be positive and finite")


def zone_limits(sizes: Sequence[int], copies: int) -> list[tuple[int, int]]:
    """Return the minimum and maximum number of a shard's `copies` that each zone may hold, given the zones' `sizes` in
    nodes.

    Copies are spread as evenly as the sizes allow: no zone gets a second copy before each has one, or a third before
    each that is large enough has two. There must be at least `copies` nodes.
    """
    most = next(most for most in range(1, copies + 1) if sum(min(most, size) for size in sizes) >= copies)
    return [(min(most - 1, size), min(most, size)) for size in sizes]


def hosts_of(nodes: Sequence[Candidate], replicas: int) -> Hosts:
    """Group the nodes by zone and host.

    A node counts as its own host if it names none, or if all nodes name the same one. A host whose nodes are in several
    zones counts as a separate host in each, because the operator has declared them independent.
    """
    several = len({node.host for node in nodes}) > 1
    found: dict[str, dict[str | int, list[int]]] = {}
    for index, node in enumerate(nodes):
        host_key = node.host if several and node.host else index
        zone_hosts = found.setdefault(node.zone, {})
        zone_hosts.setdefault(host_key, []).append(index)
    zones = {zone: list(found[zone].values()) for zone in sorted(found)}
    limits = zone_limits([len(host) for hosts in zones.values() for host in hosts], replicas)
    return Hosts(zones, max(most for _, most in limits))


def shares(nodes: Sequence[Candidate], replicas: int) -> list[Fraction]:
    """Return the fraction of all shards of which each node should hold a copy. Each is at most 1, and the sum is
    `replicas`.
    """
    found = hosts_of(nodes, replicas)
    weights = [Fraction(node.weight) for node in nodes]
    zones = [[sum((weights[i] for i in host), Fraction()) for host in hosts] for hosts in found.zones.values()]
    limits = zone_limits(found.sizes, replicas)
    of_zones = _divide([sum(zone, Fraction()) for zone in zones], limits, Fraction(replicas))
    parts = [Fraction()] * len(nodes)
    for hosts, zone, of_zone in zip(found.zones.values(), zones, of_zones, strict=True):
        of_hosts = _divide(zone, [(0, min(found.host_limit, len(host))) for host in hosts], of_zone)
        for host, of_host in zip(hosts, of_hosts, strict=True):
            inner = _divide([weights[i] for i in host], [(0, 1)] * len(host), of_host)
            for index, value in zip(host, inner, strict=True):
                parts[index] = value
    return parts


def _divide(weights: Sequence[Fraction], bounds: Sequence[tuple[int, int]], total: Fraction) -> list[Fraction]:
    """Divide `total` in proportion to `weights`, keeping each part within its bounds. The bounds must be
    satisfiable.
    """
    if len(weights) == 1:
        return [total]
    parts = [Fraction()] * len(weights)
    free = set(range(len(weights)))
    rest = total
    while free:
        scale = rest / sum(weights[i] for i in free)
        over = [i for i in sorted(free) if weights[i] * scale > bounds[i][1]]
        under = [i for i in sorted(free) if weights[i] * scale < bounds[i][0]]
        # Pin the side that violates its bounds by more. The scale then moves in the direction in which those parts
        # would violate them even further, so the choice is final.
        excess = sum((weights[i] * scale - bounds[i][1] for i in over), Fraction())
        lack = sum((bounds[i][0] - weights[i] * scale for i in under), Fraction())
        pinned = [(i, bounds[i][1]) for i in over] if excess >= lack else [(i, bounds[i][0]) for i in under]
        if not pinned:
            for i in sorted(free):
                parts[i] = weights[i] * scale
            break
        for i, bound in pinned:
            parts[i] = Fraction(bound)
            rest -= bound
            free.discard(i)
    return parts


def _order(nodes: Sequence[Candidate], replicas: int, layer: int) -> list[int]:
    """Return the order of the nodes on the line of `layer`.

    The hosts are arranged in rows. Each row is rotated by a different offset, and so are the nodes of its hosts.
    """
    rows = list(hosts_of(nodes, replicas).zones.values())
    if len(rows) == 1:
        size = -(-len(rows[0]) // replicas)
        rows = [rows[0][at : at + size] for at in range(0, len(rows[0]), size)]
    rotated: list[int] = []
    for number, row in enumerate(rows):
        rounds, offset = divmod(number * layer, len(row))
        for host in row[offset:] + row[:offset]:
            rotated += host[rounds % len(host) :] + host[: rounds % len(host)]
    return rotated


def _lay_out(
    order: Sequence[int], shares: Sequence[Fraction], replicas: int, first: int, length: int
) -> Iterator[_Run]:
    """Yield the runs for `length` shards starting at `first`, with the nodes on the line in `order`."""
    # Round the ends of the segments, not their lengths, so that ends that are `length` apart stay so and no segment
    # becomes longer than `length`.
    ends: list[int] = []
    reach = Fraction()
    for index in order:
        reach += shares[index]
        ends.append(int(reach * length))
    entering: dict[int, list[int]] = {}
    for index, start, end in zip(order, [0, *ends], ends, strict=False):
        if end > start:
            entering.setdefault(start % length, []).append(index)
    at = [_segment_at(ends, point * length) for point in range(replicas)]
    starts = sorted({0, *entering})
    for start, stop in zip(starts, [*starts[1:], length], strict=True):
        for point in range(replicas):
            while ends[at[point]] <= point * length + start:
                at[point] += 1
        members = tuple(order[place] for place in at)
        yield _Run(first + start, stop - start, members, tuple(entering.get(start, ())))


def _segment_at(ends: Sequence[int], point: int) -> int:
    return next(place for place, end in enumerate(ends) if end > point)


# --- primaries ----------------------------------------------------------------------------------------------------


def _assign_primaries(runs: Sequence[_Run], leads: list[dict[int, int]], ideals: Sequence[Fraction]) -> None:
    """Decide how many shards of each run each node is primary of, so that every total is within one of `ideals`.

    The keys of `leads[r]` are the nodes that may be primary in run r, and this function sets the values. The nodes
    start with equal parts, the remainder goes to those furthest below their ideal, and `balance_primaries` corrects any
    remaining imbalance.
    """
    counts = [0] * len(ideals)
    wanted = [float(ideal) for ideal in ideals]
    for run, lead in zip(runs, leads, strict=True):
        part = run.length // len(lead)
        for member in lead:
            lead[member] = part
            counts[member] += part
    for run, lead in zip(runs, leads, strict=True):
        for _ in range(run.length - sum(lead.values())):
            member = max(lead, key=lambda i: wanted[i] - counts[i])
            lead[member] += 1
            counts[member] += 1
    list(balance_primaries([run.members for run in runs], leads, counts, ideals))


def balance_primaries(
    sets: Sequence[Sequence[int]], leads: Sequence[dict[int, int]], counts: list[int], ideals: Sequence[Fraction]
) -> Iterator[int]:
    """Move primaries until each node has its ideal number rounded up or down, or as close to it as the copysets allow.

    `leads[r]` gives the number of shards of copyset `sets[r]` that each node is primary of, and `counts` gives each
    node's total. Both are updated in place. After each move, yield the number of nodes examined.
    """
    low = [math.floor(ideal) for ideal in ideals]
    high = [math.ceil(ideal) for ideal in ideals]
    sets_of: list[list[int]] = [[] for _ in ideals]
    for number, members in enumerate(sets):
        for member in members:
            sets_of[member].append(number)
    for node in range(len(ideals)):
        while counts[node] < low[node]:
            seen = _shift(node, 1, low, counts, leads, sets, sets_of)
            if not seen:
                break
            yield seen
    for node in range(len(ideals)):
        while counts[node] > high[node]:
            seen = _shift(node, -1, high, counts, leads, sets, sets_of)
            if not seen:
                break
            yield seen


def _shift(
    start: int,
    sign: int,
    bound: Sequence[int],
    counts: list[int],
    leads: Sequence[dict[int, int]],
    sets: Sequence[Sequence[int]],
    sets_of: Sequence[Sequence[int]],
) -> int:
    """Move one primary to the node `start` (`sign` is 1) or from it (`sign` is -1), along the shortest chain of
    copysets.

    The chain ends at a node with more primaries than its `bound` if `sign` is 1, and with fewer otherwise. Return the
    number of nodes examined, or 0 if there is no such chain.
    """
    came_from: dict[int, tuple[int, int]] = {start: (-1, -1)}  # by node: copyset, previous node
    queue = deque([start])
    while queue:
        node = queue.popleft()
        if (counts[node] - bound[node]) * sign > 0:
            counts[start] += sign
            counts[node] -= sign
            while node != start:
                number, before = came_from[node]
                donor, receiver = (node, before) if sign > 0 else (before, node)
                leads[number][donor] -= 1
                leads[number][receiver] = leads[number].get(receiver, 0) + 1
                node = before
            return len(came_from)
        for number in sets_of[node]:
            for other in sets[number]:
                donor = other if sign > 0 else node
                if other not in came_from and leads[number].get(donor, 0) > 0:
                    came_from[other] = (number, node)
                    queue.append(other)
    return 0
