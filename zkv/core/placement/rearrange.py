"""Plans where the copies of each shard should be in a running cluster, given where they are.

Copies are a network flow: each shard sends out `replicas` units, through zones and hosts to nodes. At most one goes to
a node; through each zone and host goes a number within its limits; into each node goes its share of all copies,
rounded down or up. The unrounded shares are such a flow in fractions (initial.form constructs one), hence there is one
in whole copies (the integrality theorem: Ahuja, Magnanti, Orlin, "Network Flows", ch. 9): copies always come within one
of the ideal. Only a copy where none is now has a cost. The plan is the cheapest flow or close to it, found by
successive shortest paths from the present copies:

1. trim: drop copies that cannot stay (on nodes that are gone; too many of a shard, in all or in one zone or host);
2. fill: each missing copy goes to a node with room for it;
3. relieve: nodes with too many copies hand shards to nodes with too few;
4. chains: if no single step leads from too many to too few, the shortest chain of nodes does, each of which hands a
   shard to the next. Chains are rare, so shards that need no change are hardly looked at;
5. primaries: present primaries stay, and what balance still requires moves along chains (initial.even_out).

Steps 2 and 3 move one copy for each that is missing or in excess, and no plan needs fewer. Steps 1 and 4 do not compare
all possibilities: with zones or weights, about one small cluster in a hundred moves a copy or two more than it must
(tests/unit/core/placement/test_rearrange.py compares). Whether a node rounds down or up stays open until the end: `Copies.spare`
counts how many more may round up, so that those who have a copy more keep it. Among moves of equal cost, those to nodes
that share shards already are preferred. So each primary keeps few peers (`scatter_width`), and yet many nodes take part
in each repair, because none has room for much.

No hash, no randomness: equal input gives equal output on any machine.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from typing import Final, NamedTuple

from zkv.core.placement.copies import NOBODY, Copies
from zkv.core.placement.initial import Candidate, check_nodes, even_out, natural_order
from zkv.core.shardmap import is_large

__all__ = ["Arrangement", "Bound", "in_slices", "rearrange"]

SLICE_WORK: Final = 60_000
"""`Copies.work` between two pauses of `in_slices`."""

_NOTHING = -1
"""In place of a shard: no copy moves, but one node rounds down so that another may round up."""

# The passes of `_chain`: only steps that make no new copy; these first, then the others; all steps alike.
_FREE: Final = (True,)
_THRIFTY: Final = (True, False)
_SHORT: Final = (False,)


class Bound(NamedTuple):
    """The largest difference, over all nodes, between what a node gets and its ideal, in shards."""

    copies: float = 0.0
    """Always below 1, as it comes from rounding."""
    primaries: float = 0.0
    """At least 1 only where the sets allow no better."""


class Arrangement(NamedTuple):
    """Where the copies should be."""

    sets: list[tuple[int, ...]]
    """By shard: boots, the primary first, then the other present holders, then new ones."""
    bound: Bound
    is_final: bool = True
    """If not, shards have all their copies, but nodes do not have their shares yet."""


def rearrange(
    nodes: Sequence[Candidate], current: Sequence[tuple[int, ...]], replicas: int, scatter_width: int
) -> Arrangement:
    """A balanced arrangement of the shards on `nodes` that is near to `current` (by shard: boots, the primary first).

    A shard in `current` may have fewer or more than `replicas` boots, and some that are not among `nodes` (dead, or
    draining). The result names only `nodes`: `replicas` for each shard, or all if there are fewer. Equal input gives
    equal output, and a result passed as `current` comes back unchanged. Raises ValueError for impossible requests.
    """
    *_, last = in_slices(nodes, current, replicas, scatter_width)
    assert last is not None
    return last


def in_slices(
    nodes: Sequence[Candidate], current: Sequence[tuple[int, ...]], replicas: int, scatter_width: int
) -> Iterator[Arrangement | None]:
    """`rearrange` for who must not be away for long: yields at each pause, and last the result. At the first pause at
    which all missing copies have a place it yields these, so that repairs need not wait for the balance."""
    if replicas < 1 or scatter_width < 0:
        raise ValueError(f"{replicas} replicas with scatter width {scatter_width} cannot be arranged")
    check_nodes(nodes)
    if not nodes:
        yield Arrangement([()] * len(current), Bound())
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

    yield from pauses(_trim(copies), _fill(copies))
    repaired = Arrangement(sets(), Bound(), is_final=False)
    for number, _ in enumerate(pauses(_relieve(copies), _lead(copies))):
        yield None if number else repaired
    yield Arrangement(sets(), Bound(copies.distance(), max(abs(copies.lead_lack(node)) for node in range(len(nodes)))))


# --- copies ---------------------------------------------------------------------------------------------------------


def _trim(copies: Copies) -> Iterator[None]:
    """Drop copies until the rest of each shard can be part of a complete set; those of the fullest nodes first."""
    surplus = {members: bool(_surplus(copies, members)) for members in set(copies.members)}
    for shard, members in enumerate(copies.origin):
        while surplus[members] and (choice := _surplus(copies, copies.members[shard])):
            # The last among equals, as the first is the primary.
            giver = max(reversed(choice), key=lambda member: len(copies.held[member]) - copies.ideals[member])
            copies.hand(shard, giver, NOBODY)
            yield
    # If another copy had better gone, the two can still be exchanged at no cost.
    while copies.changed and (path := _chain(copies, None, _FREE)) and not _winds(path):
        _hand_all(copies, path)
        yield


def _surplus(copies: Copies, members: tuple[int, ...]) -> list[int]:
    """Those members of a shard of which one has to go; empty if all can stay."""
    hosts = [copies.host[member] for member in members]
    if crowded := [member for member in members if hosts.count(copies.host[member]) > copies.host_limit]:
        return crowded
    if not copies.zoned:
        return list(members) if len(members) > copies.replicas else []
    zones = [copies.zone[member] for member in members]
    over = [zones.count(zone) > copies.limits[zone][1] for zone in zones]
    if not any(over) and copies.demand(zones) > copies.replicas:
        over = [zones.count(zone) > copies.limits[zone][0] for zone in zones]
    return [member for member, is_over in zip(members, over, strict=True) if is_over]


def _fill(copies: Copies) -> Iterator[None]:
    """Give each missing copy to a node with room for it."""
    alike: dict[tuple[int, ...], list[int]] = {}
    for shard, members in enumerate(copies.members):
        if len(members) < copies.replicas:
            alike.setdefault(members, []).append(shard)
    # The sets take turns, in proportion to their shards. Else the last would find room only where they are already.
    turns = [((turn + 0.5) / len(shards), shard) for shards in alike.values() for turn, shard in enumerate(shards)]
    # By zone, nodes with the most room first. Room only shrinks here, so outdated entries can be corrected later.
    heaps: list[list[tuple[int, int]]] = [[] for _ in copies.limits]
    for node, zone in enumerate(copies.zone):
        if copies.room(node) > 0:
            heapq.heappush(heaps[zone], (-copies.room(node), node))
    for _, shard in sorted(turns):
        while len(copies.members[shard]) < copies.replicas:
            taker = _companion(copies, shard)
            if taker == NOBODY:
                taker = _roomiest(copies, shard, heaps)
            if taker != NOBODY:
                copies.hand(shard, NOBODY, taker)
            else:
                _hand_along(copies, shard)
        yield


def _companion(copies: Copies, shard: int) -> int:
    """The node to take the missing copy, so that members with enough peers get few new ones; or nobody."""
    members = copies.members[shard]
    companies = [copies.company(member) for member in members]
    # Members that have all nodes as peers do not matter.
    crowded = [company for company in companies if copies.scatter_width < len(company) < len(copies.held)]
    if not crowded:
        return NOBODY
    known = [node for node in sorted(set().union(*crowded)) if copies.room(node) > 0 and copies.fits(shard, node)]
    return min(
        known,
        key=lambda node: (
            node not in companies[0],  # the primary's peers first
            sum(node not in company for company in crowded),
            -copies.room(node),
        ),
        default=NOBODY,
    )


def _roomiest(copies: Copies, shard: int, heaps: Sequence[list[tuple[int, int]]]) -> int:
    """The node with the most room for a copy of the shard, or nobody."""
    blocked: list[tuple[int, int]] = []
    found = NOBODY
    fitting = [heaps[zone] for zone in copies.open_zones(shard, NOBODY)]
    while found == NOBODY and (heap := min(filter(None, fitting), default=None)):
        room, node = heapq.heappop(heap)
        if copies.room(node) == -room:
            blocked.append((room, node))
            found = node if copies.fits(shard, node) else NOBODY
        elif copies.room(node) > 0:
            heapq.heappush(heap, (-copies.room(node), node))
    for entry in blocked:
        heapq.heappush(heaps[copies.zone[entry[1]]], entry)
    return found


def _relieve(copies: Copies) -> Iterator[None]:
    """Move copies from nodes that have too many to nodes that have too few."""
    nodes = range(len(copies.held))
    barren: set[tuple[int, int]] = set()  # (giver, zone): no shard of the giver fits there
    for taker in sorted(nodes, key=lambda node: -copies.room(node)):
        # First a part from each of several givers, so that many take part; then from any that has more.
        for part in (-(-copies.room(taker) // max(1, copies.scatter_width)), len(copies.members)):
            givers = [node for node in nodes if copies.excess(node) > 0] if copies.room(taker) > 0 else []
            for giver in _around(copies, taker, givers):
                amount = min(copies.excess(giver), copies.room(taker), part)
                if amount > 0 and (giver, copies.zone[taker]) not in barren:
                    if not _take(copies, giver, taker, amount) and _is_barren(copies, giver, copies.zone[taker]):
                        barren.add((giver, copies.zone[taker]))
                elif copies.room(taker) <= 0:
                    break
            copies.work += 2 * len(givers)
            yield
    while any(copies.excess(node) > 0 for node in nodes) or any(copies.room(node) > 0 for node in nodes):
        path = _hand_along(copies)
        yield
        while is_large(len(nodes), len(copies.members)) and (path := _alike(copies, path)):
            _hand_all(copies, path)
            yield


def _alike(copies: Copies, path: Sequence[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
    """Another chain through the same nodes, if one is wanted: a search for each copy would look at most shards."""
    is_joined = all(later[1] == earlier[2] for later, earlier in pairwise(path))
    if not is_joined or copies.room(path[0][2]) <= 0 or copies.excess(path[-1][1]) <= 0:
        return []
    steps = []
    for _, giver, taker in path:
        # The latest first: a copy that is only planned moves at no cost.
        shard = next((one for one in reversed(copies.held[giver]) if copies.fits(one, taker, giver)), None)
        if shard is None:
            return []
        steps.append((shard, giver, taker))
    return [] if _winds(steps) else steps


def _is_barren(copies: Copies, giver: int, zone: int) -> bool:
    """Whether to give up a whole zone, as no shard of the giver fits one of its nodes. That may be due to the host."""
    if copies.hosted:
        return not any(copies.fits_zone(shard, zone, giver) for shard in copies.held[giver])
    return copies.zone[giver] != zone


def _around(copies: Copies, taker: int, givers: Iterable[int]) -> Iterator[int]:
    """The givers, each followed by those among its peers, so that the taker will be in few sets."""
    waiting = set(givers)
    queue = deque(sorted(copies.company(taker)))
    seen = set(queue)
    for giver in sorted(waiting, key=lambda node: -copies.excess(node)):
        if giver not in seen:
            queue.append(giver)
            seen.add(giver)
        # A longer search would cost more than it is worth.
        for _ in range(8 * copies.scatter_width):
            if not queue:
                break
            node = queue.popleft()
            if node in waiting:
                waiting.discard(node)
                yield node
            further = sorted(copies.company(node) - seen)
            queue.extend(further)
            seen.update(further)
        if giver in waiting:
            waiting.discard(giver)
            yield giver


def _take(copies: Copies, giver: int, taker: int, amount: int) -> bool:
    """Move up to `amount` copies, preferably of shards whose other members are peers of the taker. Returns whether any
    fit.

    As many of them are led by the giver as bring its number of primaries nearer to the ideal. So fewer primaries have
    to change later among copies that stay.
    """
    fitting = (shard for shard in copies.held[giver] if copies.fits(shard, taker, giver))
    known = copies.company(taker)
    ranked = sorted(  # enough to choose from, without looking through all shards of a large giver
        islice(fitting, 64 + 4 * amount),
        key=lambda shard: (sum(member not in known for member in copies.members[shard]), copies.members[shard]),
    )
    led = [shard for shard in ranked if copies.members[shard][0] == giver and shard not in copies.leaderless]
    others = [shard for shard in ranked if copies.members[shard][0] != giver or shard in copies.leaderless]
    wish = round(min(-copies.lead_lack(giver), copies.lead_lack(taker)))
    leads = max(0, amount - len(others), min(wish, amount))
    for shard in led[:leads]:
        copies.hand(shard, giver, taker)
        copies.leads[giver] -= 1
        copies.leads[taker] += 1  # it will most likely lead them, as it lacks primaries
    for shard in others[: amount - min(leads, len(led))]:
        copies.hand(shard, giver, taker)
    return bool(ranked)


def _hand_along(copies: Copies, lacking: int | None = None) -> list[tuple[int, int, int]]:
    """Move one copy along the cheapest chain to a node with room, from a node with too many, or from the shard
    `lacking` one. There always is such a chain: see the top of this module."""
    path = _chain(copies, lacking, _THRIFTY)
    if _winds(path):
        path = _chain(copies, lacking, _SHORT)
    assert path, "balance is always within reach"
    _hand_all(copies, path)
    return path


def _hand_all(copies: Copies, path: Sequence[tuple[int, int, int]]) -> None:
    for shard, giver, taker in path:
        assert copies.fits(shard, taker, giver)
        copies.hand(shard, giver, taker)


def _winds(path: Sequence[tuple[int, int, int]]) -> bool:
    """Whether a shard occurs twice. Two steps of one shard may conflict, except in a chain of the fewest steps."""
    return len({shard for shard, _, _ in path}) < len(path)


def _chain(copies: Copies, lacking: int | None, passes: Sequence[bool]) -> list[tuple[int, int, int]]:
    """The steps (shard, giver, taker) of a chain, last step first; empty if there is none. The search is breadth first,
    by the number of new copies, or by the number of steps if `passes` treats them alike.

    A chain may also go from a node to another without a shard: the one then rounds up, and the other, which had rounded
    up, rounds down. So it can pass between zones even where no shard can.
    """
    nodes = range(len(copies.held))
    level = [node for node in nodes if copies.excess(node) > 0] if lacking is None else [NOBODY]
    copies.work += len(nodes)
    first = () if lacking is None else (lacking,)
    left: list[dict[int, None]] = [{} for _ in copies.limits]  # nodes not reached yet, by zone
    for node in sorted(set(nodes).difference(level)):
        left[copies.zone[node]][node] = None
    came: dict[int, tuple[int, int]] = {}
    while level:
        following: list[int] = []
        for free in passes:
            for giver in level:  # grows by nodes that are reached at no cost
                for node in _exchangeable(copies, giver, left):
                    came[node] = (_NOTHING, giver)
                    del left[copies.zone[node]][node]
                    level.append(node)
                shards: Iterable[int] = first if giver == NOBODY else copies.held[giver]
                if free and giver != NOBODY:
                    # Only a changed shard can move at no cost. If there are very many, the latest are enough.
                    shards = islice(filter(copies.changed.__contains__, reversed(copies.held[giver])), 64)
                for shard in shards:
                    for taker in _reached(copies, shard, giver, left, free):
                        came[taker] = (shard, giver)
                        if copies.room(taker) > 0:
                            return _steps(came, taker)
                        del left[copies.zone[taker]][taker]
                        (level if free else following).append(taker)
        level = following
    return []


def _exchangeable(copies: Copies, node: int, left: Sequence[dict[int, None]]) -> list[int]:
    """Nodes of `left` that can round down so that `node` may keep one more, and round up."""
    if node == NOBODY or not copies.low[node] == len(copies.held[node]) < copies.high[node]:
        return []
    copies.work += sum(map(len, left)) // 4
    others = (other for zone in left for other in zone if copies.pool[other] == copies.pool[node])
    return [other for other in others if copies.rounds_up(other)]


def _reached(copies: Copies, shard: int, giver: int, left: Sequence[dict[int, None]], free: bool) -> list[int]:
    """Nodes of `left` that may take the shard from `giver`; if `free`, only if that makes no new copy."""
    if free and (giver == NOBODY or giver in copies.origin[shard]):
        copies.work += 2
        takers = [node for node in copies.origin[shard] if node in left[copies.zone[node]]]
        return [node for node in takers if copies.fits(shard, node, giver)]
    return [
        node for zone in copies.open_zones(shard, giver) for node in left[zone] if copies.fits_host(shard, node, giver)
    ]


def _steps(came: dict[int, tuple[int, int]], end: int) -> list[tuple[int, int, int]]:
    """The chain that leads to `end`, last step first."""
    steps: list[tuple[int, int, int]] = []
    while end in came:
        shard, giver = came[end]
        if shard != _NOTHING:
            steps.append((shard, giver, end))
        end = giver
    return steps


# --- primaries ------------------------------------------------------------------------------------------------------


def _lead(copies: Copies) -> Iterator[None]:
    """Put each shard's primary first in its members."""
    copies.leads = [0] * len(copies.held)
    for shard, members in enumerate(copies.members):
        if shard not in copies.leaderless:
            copies.leads[members[0]] += 1
    for shard in sorted(copies.leaderless):
        # The first among equals, as it has a copy already.
        _promote(copies, shard, max(copies.members[shard], key=copies.lead_lack))
        copies.leads[copies.members[shard][0]] += 1
        copies.work += 5
        yield
    if any(abs(copies.lead_lack(node)) >= 1 for node in range(len(copies.held))):
        yield from _shift_leads(copies)


def _shift_leads(copies: Copies) -> Iterator[None]:
    """Balance the primaries, without a change of copies."""
    alike = {members: tuple(sorted(members)) for members in set(copies.members)}
    shards_of: dict[tuple[int, ...], list[int]] = {}
    for shard, members in enumerate(copies.members):
        shards_of.setdefault(alike[members], []).append(shard)
    before = [Counter(copies.members[shard][0] for shard in shards) for shards in shards_of.values()]
    after = [dict(leads) for leads in before]
    copies.work += 5 * len(after)
    for seen in even_out(list(shards_of), after, copies.leads, copies.lead_ideals):
        copies.work += 3 * seen
        yield
    for shards, old, new in zip(shards_of.values(), before, after, strict=True):
        surplus = old - Counter(new)
        heirs = (Counter(new) - old).elements()
        for shard in shards if surplus else ():
            leader = copies.members[shard][0]
            if surplus[leader] > 0:
                surplus[leader] -= 1
                _promote(copies, shard, next(heirs))


def _promote(copies: Copies, shard: int, leader: int) -> None:
    """Put `leader` first; the others stay in order."""
    copies.members[shard] = (leader, *(member for member in copies.members[shard] if member != leader))
    copies.changed.add(shard)
