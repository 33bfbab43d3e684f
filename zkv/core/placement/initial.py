"""Computes which nodes hold each shard of a new cluster: a pure function of the nodes.

Each node gets a piece of a line, as long as the number of copies that it should hold; nodes of one zone lie side by
side. The line is `replicas` times as long as there are shards, and shard s takes the points s, s + shards,
s + 2 * shards, … on it: the nodes in whose pieces these lie hold the shard. So each node holds as many copies as its
piece is long. No piece is longer than `shards`, so no node holds a shard twice; nor does a zone whose pieces together
are not longer. Within a zone the nodes of one host lie side by side, to the same end.

This also makes *copysets* (Cidon et al., "Copysets", USENIX ATC 2013). From one shard to the next the set of nodes
changes only where one of the points passes the end of a piece. So there are no more sets than nodes, and each node is
in about `replicas` of them (in just one if the nodes can be divided evenly). With few sets, few combinations of
failures lose data, and replication batches, built per set, are full. Within a set all members are primary equally
often, so a node's primaries are balanced because its copies are. (If that would take more peers than `scatter_width`,
only those whose pieces begin with the set are primary in it.)

For a larger `scatter_width` there are several layers: lines that each serve a part of the shards, with the nodes in
another order.

Priorities, highest first: never two copies on one node; two on one host only when there are fewer hosts than copies;
the same for zones; balance by weight; scatter. No hash, no randomness: equal input gives equal output on any machine.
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
    """Which nodes fail together."""

    zones: dict[str, list[list[int]]]
    """Zone, in the order of their names -> its hosts -> their nodes (positions in the list of nodes)."""
    host_limit: int
    """How many copies of a shard one host may hold: 1 if there are enough hosts."""

    @property
    def sizes(self) -> list[int]:
        """By zone, how many copies of a shard its hosts may hold together."""
        return [sum(min(self.host_limit, len(host)) for host in hosts) for hosts in self.zones.values()]


class _Run(NamedTuple):
    """Shards `first` … `first + length - 1` live on `members` (positions in the sorted list of nodes)."""

    first: int
    length: int
    members: tuple[int, ...]
    entering: tuple[int, ...]
    """Members whose piece of the line begins with this run. Each node enters once per layer."""


@lru_cache(maxsize=8192)  # all members are sorted at each heartbeat
def natural_order(name: str) -> tuple[tuple[int, int, str], ...]:
    """A sort key by which server2 comes before server10."""
    parts = re.findall(r"[0-9]+|[^0-9]+", name)
    # The text breaks the tie between 7 and 07.
    return tuple((0, int(part), part) if part[0] in "0123456789" else (1, 0, part) for part in parts)


def initial_placement(
    nodes: Sequence[Candidate], shards: int, replicas: int, scatter_width: int
) -> list[tuple[int, ...]]:
    """The boots that hold each shard, its primary first: a list of `shards` tuples of `replicas` boots.

    Each node's numbers of primaries and of copies are within one of its share by weight, as far as the priorities above
    allow (a node cannot hold more than every shard). With equal weights no primary replicates to more than
    `scatter_width` distinct peers. Raises ValueError for an impossible request.
    """
    if not 1 <= replicas <= len(nodes) or shards < 1:
        raise ValueError(f"{shards} shards with {replicas} replicas cannot be placed on {len(nodes)} nodes")
    check_nodes(nodes)
    nodes = sorted(nodes, key=lambda node: natural_order(node.name))
    equal = len({node.weight for node in nodes}) == 1
    parts = shares(nodes, replicas)
    # If equal pieces fill the stride of a shard without remainder, each node has the same peers in all its shards.
    span = replicas - 1 if equal and len(nodes) % replicas == 0 else 2 * (replicas - 1)
    layers = 1
    if equal and span and len(nodes) > replicas:
        layers = max(1, min(scatter_width // span, len(nodes) // replicas, shards // len(nodes)))
    everyone_leads = span <= scatter_width or len(nodes) - 1 <= scatter_width

    runs: list[_Run] = []
    done = 0
    for layer in range(layers):
        # A multiple of the number of nodes, so that only the last layer needs rounding.
        length = shards - done if layer == layers - 1 else shards // layers // len(nodes) * len(nodes)
        runs += _lay_out(_order(nodes, replicas, layer), parts, replicas, done, length)
        done += length
    leads = [dict.fromkeys(run.members if everyone_leads else run.entering or run.members, 0) for run in runs]
    weights = [Fraction(node.weight) for node in nodes]
    scale = shards / sum(weights, Fraction())
    _assign_primaries(runs, leads, [weight * scale for weight in weights])

    placed: list[tuple[int, ...]] = []
    for run, counts in zip(runs, leads, strict=True):
        for at, member in enumerate(run.members):
            # The others follow in cyclic order, so that no member is always the first to take over.
            boots = tuple(nodes[other].boot for other in run.members[at:] + run.members[:at])
            placed += [boots] * counts.get(member, 0)
    return placed


def successor(
    replicas: Sequence[int], dead: Collection[int], suspects: Collection[int], load: Mapping[int, int]
) -> tuple[int, ...]:
    """`replicas` without the `dead`, the new primary first; empty if nobody is left.

    A primary that is not dead stays, as a change costs waiting time. Otherwise the new one is not a suspect if
    possible, has the fewest primaries by `load` (boot -> number, missing is 0), and is the earliest in `replicas` among
    equals.
    """
    left = [boot for boot in replicas if boot not in dead]
    if not left or left[0] == replicas[0]:
        return tuple(left)
    primary = min(left, key=lambda boot: (boot in suspects, load.get(boot, 0)))  # min() takes the earliest
    return (primary, *(boot for boot in left if boot != primary))


# --- the line -----------------------------------------------------------------------------------------------------


def check_nodes(nodes: Sequence[Candidate]) -> None:
    """Raises ValueError for nodes that no placement can be made of."""
    if len({node.boot for node in nodes}) < len(nodes) or len({node.name for node in nodes}) < len(nodes):
        raise ValueError("two nodes share a name or a boot id")
    if any(not 0 < node.weight < float("inf") for node in nodes):
        raise ValueError("each node's weight must be positive and finite")


def zone_limits(sizes: Sequence[int], copies: int) -> list[tuple[int, int]]:
    """For zones of these `sizes` (nodes), the least and the most of a shard's `copies` that each may hold.

    Copies are spread as evenly as the sizes allow: no zone gets a second copy before each has one, nor a third before
    each (that has the nodes) has two. There must be `copies` nodes.
    """
    most = next(most for most in range(1, copies + 1) if sum(min(most, size) for size in sizes) >= copies)
    return [(min(most - 1, size), min(most, size)) for size in sizes]


def hosts_of(nodes: Sequence[Candidate], replicas: int) -> Hosts:
    """The nodes by zone and host. Each counts as a host of its own if it names none, or if all name the same. A host
    whose nodes were given several zones counts once in each: whoever says so wants them taken as apart."""
    several = len({node.host for node in nodes}) > 1
    found: dict[str, dict[str | int, list[int]]] = {}
    for index, node in enumerate(nodes):
        found.setdefault(node.zone, {}).setdefault(node.host if several and node.host else index, []).append(index)
    zones = {zone: list(found[zone].values()) for zone in sorted(found)}
    limits = zone_limits([len(host) for hosts in zones.values() for host in hosts], replicas)
    return Hosts(zones, max(most for _, most in limits))


def shares(nodes: Sequence[Candidate], replicas: int) -> list[Fraction]:
    """The part of all shards of which each node holds a copy: at most 1, in total `replicas`."""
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
    """Divide `total` in proportion to `weights`, each part within its bounds (which must allow that)."""
    if len(weights) == 1:
        return [total]
    parts = [Fraction()] * len(weights)
    free = set(range(len(weights)))
    rest = total
    while free:
        scale = rest / sum(weights[i] for i in free)
        over = [i for i in sorted(free) if weights[i] * scale > bounds[i][1]]
        under = [i for i in sorted(free) if weights[i] * scale < bounds[i][0]]
        # Fix the side that misses its bounds by more: this moves the scale so that these parts would only miss them
        # further.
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
    """The order of the nodes on the line of this layer: in rows of hosts. Each row is rotated by its own number of
    steps, and so are the nodes of its hosts."""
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
    """The runs of `length` shards from `first` on, with the nodes in this `order` on the line."""
    # Round the ends of the pieces, not their lengths: so ends that are a stride apart stay so, and no piece grows
    # longer.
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
    """Fill in how many shards of each run each of its eligible members leads, so that all come within one of `ideals`.

    `leads[r]` names the eligible members of run r. They start with equal parts. The remainder goes to those that lack
    most. `balance_primaries` then corrects what is still unbalanced.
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
    """Move primaries between nodes until each node's number of them is its ideal rounded up or down, or as near as the
    sets allow. Changes `leads` and `counts`, and yields after each move how many nodes it has looked at.

    `leads[r]` says how many shards each member of `sets[r]` leads; `counts[node]` is the sum of them.
    """
    low = [math.floor(ideal) for ideal in ideals]
    high = [math.ceil(ideal) for ideal in ideals]
    sets_of: list[list[int]] = [[] for _ in ideals]
    for number, members in enumerate(sets):
        for member in members:
            sets_of[member].append(number)
    for node in range(len(ideals)):
        while counts[node] < low[node] and (seen := _shift(node, 1, low, counts, leads, sets, sets_of)):
            yield seen
    for node in range(len(ideals)):
        while counts[node] > high[node] and (seen := _shift(node, -1, high, counts, leads, sets, sets_of)):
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
    """Move one primary to (`sign` 1) or from (-1) the node `start`, along the shortest chain of sets to a suitable
    node.

    With `sign` 1 that node has more primaries than its `bound`, with -1 fewer. Returns how many nodes were
    looked at; 0 if there is no such chain.
    """
    came_from: dict[int, tuple[int, int]] = {start: (-1, -1)}  # node -> the set, and the node before it in the chain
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
