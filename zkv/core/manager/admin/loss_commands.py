"""Execute the commands that give up the replicas of lost shards: `reset` and `adopt` (SAFETY 33, 67)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final

from zkv.core.disk_room import FULL
from zkv.core.manager.admin.refusal import CommandRefused
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.event_log import EventLog, join_names
from zkv.core.manager.shards.lost_shards import describe_offers, possible_survivors, remedy
from zkv.core.manager.shards.stale_offers import Offer, newest
from zkv.core.manager.state.diverged_nodes import describe_diverged
from zkv.core.protocol.messages import CopyReport

_FIELDS: Final = ("node", "out_of_sync_ms", "restored", "incomplete", "later_writes_on")
"""What describes a copy. The last field names a node that was passed over because of its gaps, or by the operator."""
_DEPARTURES: Final = ("down", "isolated", "death")
"""The kinds of event after which a member stops receiving writes."""


def _reset(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Re-create lost shards empty, provided that no in-sync replica can still have their data."""
    requested = _lost_shards(state, args, "reset")
    for number in requested:
        offering = state.losses.offers_for(state.map, number)
        if offering:
            raise CommandRefused(f"cannot reset shard {number}: {describe_offers(offering)}")
        holders = state.losses.restored_holders(number)
        if holders:
            raise CommandRefused(
                f"cannot reset shard {number}: its data is in a copied directory or a backup on {join_names(holders)}; "
                "run zkv admin adopt-shards --all-lost"
            )
        if state.losses.disk_rejoin.has_unreported_copy(number, state.map.shards[number], state.roster.members):
            raise CommandRefused(f"cannot reset shard {number}: a node has just returned with a copy; see zkv status")
    replaced = _require_dead(state, requested, "reset")
    state.balancing.scheduler.update_target(state.view(), at_once=True)
    unplaceable = [number for number in requested if not state.balancing.scheduler.target[number]]
    if unplaceable and state.balancing.placement.layout is not None:
        raise CommandRefused(
            f"cannot reset shard {unplaceable[0]}: none of its nodes in the placement file is up; "
            "list another node there"
        )
    if unplaceable:
        raise CommandRefused(
            f"cannot reset shard {unplaceable[0]}: no node is available to hold it; start a node first"
        )
    _mark_dead(state, replaced)
    state.losses.lost.reset_requested.update(requested)
    return {"reset": sorted(set(requested))}


def _adopt(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Continue lost shards from their newest copies, or from those on the node `name`. `dry_run` only lists them.

    `confirmed` is the list that the operator has agreed to. Without it, a command that arrives after the node with the
    newest copies has crashed would adopt older ones.
    """
    requested = _lost_shards(state, args, "adopt")
    name = args.get("name")
    roster = state.roster
    waiting = state.describe_wait()
    if waiting:
        raise CommandRefused(f"cannot adopt shards yet: {waiting}")
    reading = sorted(state.losses.disk_rejoin.reading(roster.awake_ms))
    if reading:
        raise CommandRefused(f"cannot adopt shards yet: wait for {join_names(reading)}, whose data may be newer")
    if not all(state.losses.knows_copies_of(state.map, number) for number in requested):
        return {"waiting": True}
    chosen = _newest_offers(state, requested, name)
    lacking = [number for number in requested if number not in chosen]
    if lacking and (args.get("shards") is not None or not chosen):
        who = "no running node" if name is None else f"no running node named {str(name)[:100]!r}"
        raise CommandRefused(f"cannot adopt shard {lacking[0]}: {who} has a copy of it")
    copies = _describe(state, chosen.values())
    if args.get("confirmed") not in (None, copies):
        raise CommandRefused("the copies have changed since they were listed: run the command again")
    replaced = _require_dead(state, chosen, "adopt")
    if not args.get("dry_run"):
        _mark_dead(state, replaced)
        state.losses.stale_offers.requested.update(chosen)
    return {"copies": copies}


def stale_copies(state: ClusterState) -> list[dict[str, Any]]:
    """Return the newest copies of the lost shards, for STATUS."""
    lost = sorted(state.losses.lost.since_ms.keys() - state.losses.starting.shards)
    return _describe(state, _newest_offers(state, lost).values()) if lost else []


def _newest_offers(state: ClusterState, shards: Iterable[int], name: object = None) -> dict[int, Offer]:
    members = state.roster.members
    chosen = {}
    for number in shards:
        best = newest(
            offer for offer in state.losses.copies_of(state.map, number) if name in (None, members[offer.boot].name)
        )
        if best is not None:
            chosen[number] = best
    return chosen


def _describe(state: ClusterState, offers: Iterable[Offer]) -> list[dict[str, Any]]:
    """Describe copies, with one item for those of a node that have the same history."""
    departures: dict[str, list[tuple[int, int]]] = defaultdict(list)
    for event in state.log.of_kinds(_DEPARTURES):
        departures[event.data["boot"]].append((event.data.get("map_version", 0), event.time_ms))
    unlogged_ms = _unlogged_since_ms(state.log)

    def since_ms(copy: CopyReport) -> int | None:
        if copy.is_restored:
            return None
        holder = f"{copy.holder:016x}"
        times = [time_ms for version, time_ms in departures[holder] if version >= copy.changed]
        if copy.since_ms:
            times.append(copy.since_ms)
        elif holder in unlogged_ms:  # a copy from a WAL ends with that WAL, even if its node stayed in sync
            times.append(unlogged_ms[holder])
        return min(times, default=None)

    members = state.roster.members
    groups: dict[tuple[Any, ...], list[int]] = defaultdict(list)
    for boot, copy in offers:
        ahead = newest(
            other for other in state.losses.copies_of(state.map, copy.shard) if other.copy.position > copy.position
        )
        later_writes_on = members[ahead.boot].name if ahead else None
        flaws = copy.is_restored, copy.is_incomplete, later_writes_on
        groups[members[boot].name, since_ms(copy), *flaws].append(copy.shard)
    return [dict(zip(_FIELDS, values, strict=True), shards=shards) for values, shards in groups.items()]


def _unlogged_since_ms(log: EventLog) -> dict[str, int]:
    """Return the Unix time at which each WAL that has not recovered stopped being written, by hexadecimal boot id."""
    since_ms: dict[str, int] = {}
    for event in log.of_kinds(("disk",)):
        if event.data["trouble"] not in ("", FULL):
            since_ms.setdefault(event.data["boot"], event.time_ms)
        else:
            since_ms.pop(event.data["boot"], None)
    return since_ms


def _lost_shards(state: ClusterState, args: Mapping[str, Any], verb: str) -> list[int]:
    """Return the shards that a command names, or all lost shards. Raises `CommandRefused` unless they are lost."""
    if not state.map.version:
        raise CommandRefused("the cluster has not formed yet: wait until all its nodes have joined")
    count = len(state.map.shards)
    starting = f": wait for {join_names(state.losses.starting.names)} to start" if state.losses.starting.shards else ""
    requested = args.get("shards")
    if requested is None:
        requested = sorted(state.losses.lost.since_ms.keys() - state.losses.starting.shards)
        if not requested:
            raise CommandRefused(f"no shard is lost{starting}")
    if not isinstance(requested, list) or not all(type(shard) is int and 0 <= shard < count for shard in requested):
        raise CommandRefused(f"invalid shard number: shards are numbered from 0 to {count - 1}")
    diverged = state.diverged.names(state.roster.awake_ms)
    if diverged:
        raise CommandRefused(f"cannot {verb} shards while a node may have their data; {describe_diverged(diverged)}")
    for number in requested:
        if number in state.losses.starting.shards:
            raise CommandRefused(f"shard {number} is not lost{starting}")
        if number not in state.losses.lost.since_ms:
            raise CommandRefused(f"shard {number} is not lost")
    return requested


def _require_dead(state: ClusterState, shards: Iterable[int], verb: str) -> set[int]:
    """Raise `CommandRefused` if a replica may still run. Return the silent ones that a new process has replaced."""
    replaced: set[int] = set()
    backfilled = state.reports.maybe_backfilled
    for number in shards:
        held = possible_survivors(state.map, state.roster.members, backfilled.get(number, set()), number)
        if verb == "adopt":  # a learner holds no lease, and may be the node that has the copy
            held = [boot for boot in held if boot in state.map.shards[number].replicas]
        replaced.update(boot for boot in held if boot in replaced or state.roster.is_replaced(boot))
        names = [state.map.name_of(boot) for boot in held if boot not in replaced]
        if names:
            held_it = f"{join_names(names)} held it and {'is' if len(names) == 1 else 'are'} not proven dead"
            raise CommandRefused(f"cannot {verb} shard {number}: {held_it}; {remedy(names)}")
    return replaced


def _mark_dead(state: ClusterState, replaced: Iterable[int]) -> None:
    # By restarting a node and then discarding its old data, the operator confirms that the old process is dead.
    for boot in replaced:
        state.roster.mark_dead(boot, "a new process has its name and address, and an operator discarded its data")


LOSS_VERBS: Final = {"reset": _reset, "adopt": _adopt}
