"""Compute where the copies of each shard should be in a running cluster, given where they are now.

This is a minimum-cost flow problem. Each shard sends `replicas` units through zones and hosts to nodes. At most one
unit of a shard reaches each node, the flow through each zone and host stays within its limits, and each node receives
its share of all copies, rounded down or up. The unrounded shares form a fractional flow (`initial_placement` constructs
one), so an integral flow exists (the integrality theorem: Ahuja, Magnanti, Orlin, "Network Flows", ch. 9), and every
node can be brought within one copy of its ideal. Only a new copy has a cost. The result is the cheapest flow or close
to it, found by successive shortest paths from the current copies:

1. Trim: drop the copies that cannot stay, because their node is gone or the shard has too many in total, in a zone or
   on a host.
2. Place each missing copy on a node that has room.
3. Balance: move copies from nodes with too many (*donors*) to nodes with too few (*receivers*).
4. If no single move leads from a donor to a receiver, use the shortest chain of nodes in which each passes a copy to
   the next. Chains are rare, so shards that need no change are seldom examined.
5. Choose primaries: current primaries stay, and any remaining imbalance is corrected along chains
   (`balance_primaries`).

Phases 2 and 3 move one copy for each that is missing or in excess, which is the minimum. Phases 1 and 4 are not
exhaustive: with zones or weights, about one small cluster in a hundred moves one or two copies more than necessary
(tests/unit/core/placement/test_rearrange.py compares with the optimum).

Whether a node's share is rounded down or up stays open until the end. `Copies.spare` counts how many more nodes may
round up, so that nodes that already have the extra copy keep it. Among moves of equal cost, those to nodes that already
share shards are preferred. Each primary thus keeps few peers (`scatter_width`), while many nodes still take part in
each repair, because none has much room.

The *peers* of a node are the nodes with which it shares a shard. A *copyset* is a set of nodes that together hold all
copies of some shard. A node's *ideal* is its unrounded share, and its *room* is the number of copies that it should
still receive.

No hashing or randomness is used, so equal input gives equal output on any machine.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from typing import Final, NamedTuple

from zkv.core.placement.copies import NO_NODE, Copies
from zkv.core.placement.initial import Candidate, balance_primaries, check_nodes, natural_order
from zkv.core.shardmap import is_large

__all__ = ["Arrangement", "ImbalanceBound", "rearrange_in_slices", "rearrange"]

SLICE_WORK: Final = 60_000
"""Amount of `Copies.work` between two pauses of `rearrange_in_slices`."""

_NO_SHARD = -1
"""Stands for the shard in a link of a chain where no copy moves, but one node rounds down so that another may round
up.
"""

# Search modes of `_find_chain`. Each item is one pass over the donors: True tries only the moves that create no new
# copy, and False tries all moves. `_FREE` thus finds only chains without cost, `_CHEAPEST` prefers moves without cost,
# and `_SHORTEST` treats all moves alike.
_FREE: Final = (True,)
_CHEAPEST: Final = (True, False)
_SHORTEST: Final = (False,)


class ImbalanceBound(NamedTuple):
    """The largest difference, over all nodes, between what a node gets and its ideal, in shards."""

    copies: float = 0.0
    """Always below 1, because it results only from rounding."""
    primaries: float = 0.0
    """Below 1 unless the copysets allow no better balance."""


class Arrangement(NamedTuple):
    """A computed placement."""

    sets: list[tuple[int, ...]]
    """By shard, the boot ids of its replicas: the primary, then the other current replicas, then new ones."""
    bound: ImbalanceBound
    is_final: bool = True
    """If false, every shard has all its copies, but the nodes are not balanced yet."""


def rearrange(
    nodes: Sequence[Candidate], current: Sequence[tuple[int, ...]], replicas: int, scatter_width: int
) -> Arrangement:
    """Return a balanced placement on `nodes` that is close to `current`, which lists each shard's boot ids, primary
    first.

    A shard in `current` may have fewer or more than `replicas` copies, and some may be on nodes that are not in `nodes`
    because they are dead or draining. The result uses only `nodes`, and gives each shard `replicas` of them, or all if
    there are fewer. The function is deterministic and idempotent. Raises ValueError for invalid arguments.
    """
    *_, last = rearrange_in_slices(nodes, current, replicas, scatter_width)
    assert last is not None
    return last


def rearrange_in_slices(
    nodes: Sequence[Candidate],
    current: Sequence[tuple[int, ...]],
    replicas: int,
    scatter_width: int,
    busy: Container[int] = (),
) -> Iterator[Arrangement | None]:
    """Compute `rearrange` incrementally, for a caller that must not block for long.

    Yield None at each pause, and the result at the end. At the first pause after all missing copies are placed, yield
    that provisional placement instead, so that repairs need not wait for balancing. The primaries of the `busy` shards
    are not changed to balance the numbers of primaries.
    """
    if replicas < 1 or scatter_width < 0:
        raise ValueError(f"cannot place shards with {replicas} replicas and scatter width {scatter_width}")
    check_nodes(nodes)
    if not nodes:
        yield Arrangement([()] * len(current), ImbalanceBound())
        return
    nodes = sorted(nodes, key=lambda node: natural_order(node.name))
    copies = Copies(nodes, current, min(replicas, len(nodes)), scatter_width)

    def sets() -> list[tuple[int, ...]]:
        placed = list(current)
        for shard in copies.changed:
            placed[shard] = tuple(nodes[member].boot for member in copies.members[shard])
        return placed

    def pauses(*stages: Iterator[None]) -> Iterator[None]:
        for _ in chain(*stages):
            if copies.work >= SLICE_WORK:
                copies.work = 0
                yield

    yield from pauses(_trim(copies), _place_missing(copies))
    repaired = Arrangement(sets(), ImbalanceBound(), is_final=False)
    for number, _ in enumerate(pauses(_balance_copies(copies), _choose_primaries(copies, busy))):
        yield None if number else repaired
    yield Arrangement(
        sets(),
        ImbalanceBound(copies.max_deviation(), max(abs(copies.primary_deficit(node)) for node in range(len(nodes)))),
    )


# --- copies ---------------------------------------------------------------------------------------------------------


def _trim(copies: Copies) -> Iterator[None]:
    """Drop copies, from the fullest nodes first, until the remaining copies of each shard satisfy all limits."""
    surplus = {members: bool(_surplus(copies, members)) for members in set(copies.members)}
    for shard, members in enumerate(copies.origin):
        if not surplus[members]:
            continue
        while choice := _surplus(copies, copies.members[shard]):
            if len(copies.members[shard]) > copies.replicas:  # the number of replicas has fallen
                choice = [member for member in choice if member != members[0]] or choice
            # Break ties towards the last replica, because the first is the primary.
            donor = max(reversed(choice), key=lambda member: len(copies.held[member]) - copies.ideals[member])
            copies.move(shard, donor, NO_NODE)
            yield
    # Where dropping a different copy would have been better, exchange the two, which costs nothing.
    while copies.changed:
        path = _find_chain(copies, None, _FREE)
        if not path or _repeats_shard(path):
            break
        _apply_chain(copies, path)
        yield


def _surplus(copies: Copies, members: tuple[int, ...]) -> list[int]:
    """Return the replicas of a shard of which one must be dropped, or an empty list if all can stay."""
    hosts = [copies.host[member] for member in members]
    crowded = [member for member in members if hosts.count(copies.host[member]) > copies.host_limit]
    if crowded:
        return crowded
    if not copies.zoned:
        return list(members) if len(members) > copies.replicas else []
    zones = [copies.zone[member] for member in members]
    over = [zones.count(zone) > copies.limits[zone][1] for zone in zones]
    if not any(over) and copies.demand(zones) > copies.replicas:
        over = [zones.count(zone) > copies.limits[zone][0] for zone in zones]
    return [member for member, is_over in zip(members, over, strict=True) if is_over]


def _place_missing(copies: Copies) -> Iterator[None]:
    """Assign each missing copy to a node that has room for it."""
    alike: dict[tuple[int, ...], list[int]] = {}
    for shard, members in enumerate(copies.members):
        if len(members) < copies.replicas:
            alike.setdefault(members, []).append(shard)
    # Interleave the copysets in proportion to their numbers of shards. Otherwise the last one would find room only on
    # nodes that it already contains.
    turns = [((turn + 0.5) / len(shards), shard) for shards in alike.values() for turn, shard in enumerate(shards)]
    # One heap per zone, with the emptiest node first. Room only shrinks here, so stale entries can be corrected lazily.
    heaps: list[list[tuple[int, int]]] = [[] for _ in copies.limits]
    for node, zone in enumerate(copies.zone):
        if copies.room(node) > 0:
            heapq.heappush(heaps[zone], (-copies.room(node), node))
    for _, shard in sorted(turns):
        while len(copies.members[shard]) < copies.replicas:
            receiver = _pick_peer(copies, shard)
            if receiver == NO_NODE:
                receiver = _pick_emptiest(copies, shard, heaps)
            if receiver != NO_NODE:
                copies.move(shard, NO_NODE, receiver)
            else:
                _move_along_chain(copies, shard)
        yield


def _pick_peer(copies: Copies, shard: int) -> int:
    """Return a node for a missing copy, chosen among the peers of the replicas that have `scatter_width` peers or more.

    This keeps those replicas from gaining further peers. Return `NO_NODE` if no such node can take the copy.
    """
    members = copies.members[shard]
    peer_sets = [copies.peers(member) for member in members]
    # Ignore replicas that already have all nodes as peers.
    crowded = [peers for peers in peer_sets if copies.scatter_width < len(peers) < len(copies.held)]
    if not crowded:
        return NO_NODE
    known = [node for node in sorted(set().union(*crowded)) if copies.room(node) > 0 and copies.fits(shard, node)]
    return min(
        known,
        key=lambda node: (
            node not in peer_sets[0],  # prefer the primary's peers
            sum(node not in peers for peers in crowded),
            -copies.room(node),
        ),
        default=NO_NODE,
    )


def _pick_emptiest(copies: Copies, shard: int, heaps: Sequence[list[tuple[int, int]]]) -> int:
    """Return the node with the most room that may take a copy of the shard, or `NO_NODE`."""
    blocked: list[tuple[int, int]] = []
    found = NO_NODE
    fitting = [heaps[zone] for zone in copies.open_zones(shard, NO_NODE)]
    while found == NO_NODE:
        heap = min(filter(None, fitting), default=None)
        if heap is None:
            break
        room, node = heapq.heappop(heap)
        if copies.room(node) == -room:
            blocked.append((room, node))
            if copies.fits(shard, node):
                found = node
        elif copies.room(node) > 0:
            heapq.heappush(heap, (-copies.room(node), node))
    for room, node in blocked:
        heapq.heappush(heaps[copies.zone[node]], (room, node))
    return found


def _balance_copies(copies: Copies) -> Iterator[None]:
    """Move copies from nodes that have too many to nodes that have too few."""
    nodes = range(len(copies.held))
    blocked: set[tuple[int, int]] = set()  # (donor, zone): no shard of the donor fits in the zone
    for receiver in sorted(nodes, key=lambda node: -copies.room(node)):
        # First take a part from each of several donors to spread the work, and then the rest from any donor.
        for part in (-(-copies.room(receiver) // max(1, copies.scatter_width)), len(copies.members)):
            donors = [node for node in nodes if copies.excess(node) > 0] if copies.room(receiver) > 0 else []
            for donor in _order_donors(copies, receiver, donors):
                amount = min(copies.excess(donor), copies.room(receiver), part)
                if amount > 0 and (donor, copies.zone[receiver]) not in blocked:
                    has_moved = _transfer(copies, donor, receiver, amount)
                    if not has_moved and _is_zone_blocked(copies, donor, copies.zone[receiver]):
                        blocked.add((donor, copies.zone[receiver]))
                elif copies.room(receiver) <= 0:
                    break
            copies.work += 2 * len(donors)
            yield
    while any(copies.excess(node) > 0 for node in nodes) or any(copies.room(node) > 0 for node in nodes):
        path = _move_along_chain(copies)
        yield
        if not is_large(len(nodes), len(copies.members)):
            continue
        while path := _repeat_chain(copies, path):
            _apply_chain(copies, path)
            yield


def _repeat_chain(copies: Copies, path: Sequence[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
    """Return another chain through the same nodes as `path`, or an empty list if none is needed or found.

    This avoids a search for each copy, which would examine most shards.
    """
    is_joined = all(donor == receiver for (_, donor, _), (_, _, receiver) in pairwise(path))
    if not is_joined:
        return []
    _, _, last_receiver = path[0]  # a chain lists its last move first
    _, first_donor, _ = path[-1]
    if copies.room(last_receiver) <= 0 or copies.excess(first_donor) <= 0:
        return []
    steps = []
    for _, donor, receiver in path:
        # Try the most recently added copies first, because a copy that does not exist yet moves at no cost.
        shard = next(
            (candidate for candidate in reversed(copies.held[donor]) if copies.fits(candidate, receiver, donor)), None
        )
        if shard is None:
            return []
        steps.append((shard, donor, receiver))
    return [] if _repeats_shard(steps) else steps


def _is_zone_blocked(copies: Copies, donor: int, zone: int) -> bool:
    """Return whether to skip `zone` for `donor` after none of its shards fitted on one node there.

    With host limits, the node's host may have been the only obstacle.
    """
    if copies.hosted:
        return not any(copies.fits_zone(shard, zone, donor) for shard in copies.held[donor])
    return copies.zone[donor] != zone


def _order_donors(copies: Copies, receiver: int, donors: Iterable[int]) -> Iterator[int]:
    """Yield the donors, each followed by the donors among its peers, so that the receiver joins few copysets."""
    waiting = set(donors)
    queue = deque(sorted(copies.peers(receiver)))
    seen = set(queue)
    for donor in sorted(waiting, key=lambda node: -copies.excess(node)):
        if donor not in seen:
            queue.append(donor)
            seen.add(donor)
        # A longer search would cost more than it is worth.
        for _ in range(8 * copies.scatter_width):
            if not queue:
                break
            node = queue.popleft()
            if node in waiting:
                waiting.discard(node)
                yield node
            further = sorted(copies.peers(node) - seen)
            queue.extend(further)
            seen.update(further)
        if donor in waiting:
            waiting.discard(donor)
            yield donor


def _transfer(copies: Copies, donor: int, receiver: int, amount: int) -> bool:
    """Move up to `amount` copies, preferring shards whose other replicas are peers of the receiver. Return whether any
    fitted.

    The choice includes as many of the donor's primaries as bring it closer to its ideal number, so that fewer primaries
    must change later among copies that stay.
    """
    fitting = (shard for shard in copies.held[donor] if copies.fits(shard, receiver, donor))
    known = copies.peers(receiver)
    ranked = sorted(  # a sample is enough, and avoids examining all shards of a large donor
        islice(fitting, 64 + 4 * amount),
        key=lambda shard: (sum(member not in known for member in copies.members[shard]), copies.members[shard]),
    )
    led = [shard for shard in ranked if copies.members[shard][0] == donor and shard not in copies.leaderless]
    others = [shard for shard in ranked if copies.members[shard][0] != donor or shard in copies.leaderless]
    wanted = round(min(-copies.primary_deficit(donor), copies.primary_deficit(receiver)))
    leads = max(0, amount - len(others), min(wanted, amount))
    for shard in led[:leads]:
        copies.move(shard, donor, receiver)
        copies.primaries[donor] -= 1
        copies.primaries[receiver] += 1  # it lacks primaries, so it will probably get this one
    for shard in others[: amount - min(leads, len(led))]:
        copies.move(shard, donor, receiver)
    return bool(ranked)


def _move_along_chain(copies: Copies, lacking: int | None = None) -> list[tuple[int, int, int]]:
    """Move one copy along the cheapest chain to a node with room, and return the chain.

    The chain starts at a node with too many copies or, if `lacking` is given, at the missing copy of that shard. Such a
    chain always exists; see the module docstring.
    """
    path = _find_chain(copies, lacking, _CHEAPEST)
    if _repeats_shard(path):
        path = _find_chain(copies, lacking, _SHORTEST)
    assert path, "no chain found, although a balanced placement exists"
    _apply_chain(copies, path)
    return path


def _apply_chain(copies: Copies, path: Sequence[tuple[int, int, int]]) -> None:
    for shard, donor, receiver in path:
        assert copies.fits(shard, receiver, donor)
        copies.move(shard, donor, receiver)


def _repeats_shard(path: Sequence[tuple[int, int, int]]) -> bool:
    """Return whether a shard occurs twice in a chain. Two moves of one shard may conflict, except in a shortest
    chain.
    """
    return len({shard for shard, _, _ in path}) < len(path)


def _find_chain(copies: Copies, lacking: int | None, passes: Sequence[bool]) -> list[tuple[int, int, int]]:
    """Return the moves (shard, donor, receiver) of a chain, last move first, or an empty list if there is none.

    The search is breadth first, by the number of new copies or, if `passes` treats all moves alike, by the number of
    moves. A link of the chain may also move no shard: one node then rounds its share up, and another that had rounded
    up rounds down. A chain can thus cross between zones where no shard can.
    """
    nodes = range(len(copies.held))
    level = [node for node in nodes if copies.excess(node) > 0] if lacking is None else [NO_NODE]
    copies.work += len(nodes)
    first = () if lacking is None else (lacking,)
    left: list[dict[int, None]] = [{} for _ in copies.limits]  # nodes not reached yet, by zone
    for node in sorted(set(nodes).difference(level)):
        left[copies.zone[node]][node] = None
    came_from: dict[int, tuple[int, int]] = {}
    while level:
        following: list[int] = []
        for free in passes:
            for donor in level:  # grows by nodes that are reached at no cost
                for node in _exchangeable(copies, donor, left):
                    came_from[node] = (_NO_SHARD, donor)
                    del left[copies.zone[node]][node]
                    level.append(node)
                shards: Iterable[int] = first if donor == NO_NODE else copies.held[donor]
                if free and donor != NO_NODE:
                    # Only a changed shard can move at no cost. If there are many, the most recent are enough.
                    shards = islice(filter(copies.changed.__contains__, reversed(copies.held[donor])), 64)
                for shard in shards:
                    for receiver in _reachable(copies, shard, donor, left, free):
                        came_from[receiver] = (shard, donor)
                        if copies.room(receiver) > 0:
                            return _steps(came_from, receiver)
                        del left[copies.zone[receiver]][receiver]
                        if free:
                            level.append(receiver)
                        else:
                            following.append(receiver)
        level = following
    return []


def _exchangeable(copies: Copies, node: int, left: Sequence[dict[int, None]]) -> list[int]:
    """Return the nodes in `left` that can round down so that `node` may round up and keep one more copy."""
    if node == NO_NODE or not copies.low[node] == len(copies.held[node]) < copies.high[node]:
        return []
    copies.work += sum(map(len, left)) // 4
    others = (other for zone in left for other in zone if copies.pool[other] == copies.pool[node])
    return [other for other in others if copies.rounds_up(other)]


def _reachable(copies: Copies, shard: int, donor: int, left: Sequence[dict[int, None]], free: bool) -> list[int]:
    """Return the nodes in `left` that may take the shard from `donor`; if `free`, only those for which it is not a new
    copy.
    """
    if free and (donor == NO_NODE or donor in copies.origin[shard]):
        copies.work += 2
        receivers = [node for node in copies.origin[shard] if node in left[copies.zone[node]]]
        return [node for node in receivers if copies.fits(shard, node, donor)]
    return [
        node for zone in copies.open_zones(shard, donor) for node in left[zone] if copies.fits_host(shard, node, donor)
    ]


def _steps(came_from: dict[int, tuple[int, int]], end: int) -> list[tuple[int, int, int]]:
    """Return the chain that leads to `end`, last move first."""
    steps: list[tuple[int, int, int]] = []
    while end in came_from:
        shard, donor = came_from[end]
        if shard != _NO_SHARD:
            steps.append((shard, donor, end))
        end = donor
    return steps


# --- primaries ------------------------------------------------------------------------------------------------------


def _choose_primaries(copies: Copies, busy: Container[int]) -> Iterator[None]:
    """Choose the primary of each shard, and put it first among the shard's replicas."""
    copies.primaries = [0] * len(copies.held)
    for shard, members in enumerate(copies.members):
        if shard not in copies.leaderless:
            copies.primaries[members[0]] += 1
    for shard in sorted(copies.leaderless):
        # Ties go to the first replica, which already has a copy.
        _promote(copies, shard, max(copies.members[shard], key=copies.primary_deficit))
        copies.primaries[copies.members[shard][0]] += 1
        copies.work += 5
        yield
    if any(abs(copies.primary_deficit(node)) >= 1 for node in range(len(copies.held))):
        yield from _shift_primaries(copies, busy)


def _shift_primaries(copies: Copies, busy: Container[int]) -> Iterator[None]:
    """Balance the primaries without moving any copy, and without changing those of the `busy` shards."""
    alike = {members: tuple(sorted(members)) for members in set(copies.members)}
    shards_of: dict[tuple[int, ...], list[int]] = {}
    for shard, members in enumerate(copies.members):
        if shard not in busy:
            shards_of.setdefault(alike[members], []).append(shard)
    before = [Counter(copies.members[shard][0] for shard in shards) for shards in shards_of.values()]
    after = [dict(leads) for leads in before]
    copies.work += 5 * len(after)
    for seen in balance_primaries(list(shards_of), after, copies.primaries, copies.primary_ideals):
        copies.work += 3 * seen
        yield
    for shards, old, new in zip(shards_of.values(), before, after, strict=True):
        surplus = old - Counter(new)
        successors = (Counter(new) - old).elements()
        if not surplus:
            continue
        for shard in shards:
            leader = copies.members[shard][0]
            if surplus[leader] > 0:
                surplus[leader] -= 1
                _promote(copies, shard, next(successors))


def _promote(copies: Copies, shard: int, leader: int) -> None:
    """Make `leader` the shard's primary, keeping the other replicas in order."""
    copies.members[shard] = (leader, *(member for member in copies.members[shard] if member != leader))
    copies.changed.add(shard)
