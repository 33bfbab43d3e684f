"""Execute operator commands, which arrive in ADMIN frames.

Each verb has a function that takes the `ClusterState` and the frame's arguments, and returns a dictionary. A command
that cannot be executed raises `CommandRefused`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from zkv.core.epochs import RAISED_EPOCH_LIMIT
from zkv.core.manager.admin.backup_commands import BACKUP_VERBS
from zkv.core.manager.admin.bulk_changes import RECORD, announce_flush, record
from zkv.core.manager.admin.capacity import DRAIN_MAX_USAGE, find_shortage
from zkv.core.manager.admin.full_nodes import ONE_SHARD, explain_full_nodes
from zkv.core.manager.admin.gateway_reports import REPORT_GATEWAY
from zkv.core.manager.admin.loss_commands import LOSS_VERBS
from zkv.core.manager.admin.namespace_commands import NAMESPACE_VERBS
from zkv.core.manager.admin.refusal import CommandRefused
from zkv.core.manager.admin.scaling_advice import advise
from zkv.core.manager.admin.setting_commands import change_settings
from zkv.core.manager.admin.status import count_copies
from zkv.core.manager.admin.user_commands import USER_VERBS
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.membership.roster import label
from zkv.core.manager.shards.heavy_shards import rearrange_around
from zkv.core.manager.shards.joint import is_bond_changing
from zkv.core.manager.shards.reconfigure import shards_below
from zkv.core.manager.shards.scheduler import candidates, gathered
from zkv.core.placement.rearrange import ImbalanceBound
from zkv.core.protocol import wire
from zkv.core.protocol.messages import ANNOUNCE_FLUSH, MAX_COUNT, Admin, AdminReply, Load
from zkv.core.protocol.wire import Malformed
from zkv.core.shardmap import DEAD, UP, Member, is_large

MOVES_SHOWN: Final = 1000
"""Maximum number of moves listed in a preview (its totals count all moves), and of events in one reply."""


def execute(state: ClusterState, command: Admin, route: bytes = b"") -> AdminReply:
    """Execute a command that came by `route`, and return the reply. Raises `Malformed` for an invalid argument."""
    if command.verb == RECORD:
        return _reply(lambda: record(state, route, command.arguments))
    if command.verb == ANNOUNCE_FLUSH:
        return _reply(lambda: announce_flush(state, route, command.arguments))
    if command.verb == REPORT_GATEWAY:
        shares = {"has_several_users": state.users.table.has_several}  # a gateway cannot read the users
        return _reply(lambda: state.admin.gateways.record(route, command.arguments, state.now_ms) | shares)
    verb = VERBS.get(command.verb)
    if verb is None:
        known = ", ".join(sorted(VERBS))
        return AdminReply(ok=False, result=f"unknown command {command.verb[:40]!r}; the commands are {known}")
    return _reply(lambda: verb(state, command.arguments))


def _reply(run: Callable[[], dict[str, Any]]) -> AdminReply:
    try:
        return AdminReply(ok=True, result=run())
    except CommandRefused as refused:
        return AdminReply(ok=False, result=str(refused))


def _drain(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Start moving all copies off a node, which then leaves the cluster."""
    _require_formed(state)
    if state.balancing.placement.layout is not None:
        raise CommandRefused("cannot drain a node while a placement file is in use: remove the node from that file")
    name = _string_argument(args, "name")
    if any(departure.member.name == name for departure in state.departures.missing()):
        raise CommandRefused(f"cannot drain {name}: it is not up; if it will not return, run zkv admin forget {name}")
    member = _find_member(state, name)
    roster = state.roster
    force = args.get("force", False)
    if not isinstance(force, bool):
        raise Malformed("force must be true or false")
    if member.state != UP:
        raise CommandRefused(f"cannot drain {member.name}: it is not up")
    if member.draining and not force:
        raise CommandRefused(f"{member.name} is already being drained")
    left = [
        peer for peer in roster.members.values() if peer.state == UP and not peer.draining and peer.boot != member.boot
    ]
    wanted = state.settings.replicas
    if not left:
        raise CommandRefused(f"cannot drain {member.name}: no other node could take its data; add a node first")
    needed = state.shared_settings.min_in_sync
    if len(left) < needed and force:
        raise CommandRefused(
            f"cannot drain {member.name}: a write needs {needed} replicas, but only {len(left)} nodes would remain; "
            f"add a node first, or run zkv admin set --min-in-sync {len(left)}"
        )
    if len(left) < wanted and not force:
        raise CommandRefused(
            f"cannot drain {member.name}: only {len(left)} nodes would remain for {wanted} replicas; "
            "add a node first, or use force"
        )
    short = None
    if not force:
        short = find_shortage(state.map, state.balancing.pressure.weighted(left), roster.load, state.settings)
    if short:
        raise CommandRefused(
            f"the data would not fit on the {len(left)} remaining nodes: {short.name} would need about "
            f"{short.needed_bytes} bytes, more than {DRAIN_MAX_USAGE:.0%} of its memory limit of "
            f"{short.limit_bytes}; add a node first, or use force"
        )
    roster.drain(member.boot, True, force)
    state.balancing.scheduler.mark_changed(range(len(state.map.shards)))
    held = roster.load.get(member.boot, Load())
    _, copies = count_copies(state.map)
    return {"name": member.name, "shards": copies[member.boot], "bytes": held.bytes}


def _join(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Cancel the drain of a node."""
    member = _find_member(state, _string_argument(args, "name"))
    if not member.draining:
        raise CommandRefused(f"{member.name} is not being drained")
    state.roster.drain(member.boot, False)
    return {"name": member.name}


def _forget(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Stop reporting a node as missing. The command may be repeated."""
    name = _string_argument(args, "name")
    named = state.roster.find("name", name)
    if any(member.state == UP for member in named):
        raise CommandRefused(f"cannot forget {name}: it is up; zkv admin drain {name} removes a running node")
    _, copies = count_copies(state.map)
    if any(copies[member.boot] for member in named):
        raise CommandRefused(f"cannot forget {name}: shards still need its data; zkv status says what to do")
    if not state.departures.forget(name):
        raise CommandRefused(f"no missing node is named {name[:80]!r}; zkv status lists them")
    return {"name": name}


def _plan(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Return the moves that a rebalance would make, or {"planning": True} while they are being computed."""
    return state.admin.preview.advance(lambda: _plan_replies(state), state.roster.awake_ms)


def _rebalance(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Like `_plan`, but also end all probations and waits, and make the scheduler compute a new target."""
    reply = _plan(state, args)
    if "planning" not in reply:
        state.roster.end_probations()
        state.stops.end_waits()
        state.balancing.scheduler.reset_target()
    return reply


def _plan_replies(state: ClusterState) -> Iterator[dict[str, Any]]:
    """Compute a new placement from the current copies, and yield the reply to each request for it."""
    _require_formed(state)
    map = state.map
    layout = state.balancing.placement.layout
    eligible = state.roster.eligible_members(on_probation=True)
    if layout is not None:
        names = {member.name: member.boot for member in eligible}
        yield _describe_moves(
            state, [tuple(names[name] for name in row if name in names) for row in layout.shards], None
        )
        return
    if not eligible:
        raise CommandRefused("no node is available to hold shards: start a node, or cancel a drain")
    eligible = state.balancing.pressure.weighted(eligible)
    current = [shard.replicas for shard in map.shards]
    view = state.view()
    if view.gathers:
        yield _describe_moves(state, gathered(map, eligible), None)
        return
    replicas = state.settings.replicas
    width = state.settings.scatter_width
    for plan in rearrange_around(
        view.heavy, view.relocation, candidates(eligible), current, replicas, width, view.busy
    ):
        if plan is not None and plan.is_final:
            yield _describe_moves(state, plan.sets, plan.bound)
        elif is_large(len(eligible), len(current)):
            yield {"planning": True}


def _describe_moves(state: ClusterState, sets: list[tuple[int, ...]], bound: ImbalanceBound | None) -> dict[str, Any]:
    """Return the moves that lead from the current map to `sets`.

    The size of a shard is estimated as its primary's total divided by the number of copies that the primary holds.
    """
    map = state.map
    load = state.roster.load
    _, held = count_copies(map)
    listed: list[dict[str, Any]] = []
    copies = primaries = all_keys = all_bytes = 0
    for number, (shard, target) in enumerate(zip(map.shards, sets, strict=True)):
        if not target:
            continue
        if target[0] != shard.primary:
            primaries += 1
        joining = [boot for boot in target if boot not in shard.replicas]
        leaving = [boot for boot in shard.replicas if boot not in target]
        if not (joining or leaving):
            continue
        source = load.get(shard.primary, Load())
        keys = round(source.keys / held[shard.primary]) * len(joining)
        size = round(source.bytes / held[shard.primary]) * len(joining)
        copies += len(joining)
        all_keys += keys
        all_bytes += size
        if len(listed) < MOVES_SHOWN:
            names = {"from": list(_names_of(state, leaving)), "to": list(_names_of(state, joining))}
            listed.append({"shard": number, **names, "keys": keys, "bytes": size})
    return {
        "moves": listed,
        "copies": copies,
        "primaries": primaries,
        "keys": all_keys,
        "bytes": all_bytes,
        "balanced": not (copies or primaries or listed or is_bond_changing(state.view(), sets)),
        "bound": bound._asdict() if bound is not None else {},
    }


def _advise(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Recommend adding or removing a node."""
    _require_formed(state)
    eligible = state.roster.eligible_members(on_probation=True)
    _, copies = count_copies(state.map)
    full = explain_full_nodes(state.map, state.roster.members, state.roster.load, state.memory)
    replicas = state.settings.replicas
    joint_nodes = replicas if state.should_gather(replicas) else 0
    reply = advise(eligible, state.roster.load, copies, replicas, full, joint_nodes)
    if state.balancing.placement.layout is not None and reply["advice"] != "none":
        suggestion = "adding a node to" if reply["advice"] == "add" else f"removing {reply['node']} from"
        reason = f"a placement file is in use; consider {suggestion} it: {reply['reason']}"
        return {**reply, "advice": "none", "node": None, "reason": reason}
    is_complete = len(eligible) >= replicas
    if reply["advice"] == "add" and len(state.map.shards) == 1 and is_complete:
        return {**reply, "advice": "none", "reason": f"{reply['reason']}, but {ONE_SHARD}"}
    return reply


def _declare_dead(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Mark nodes as proven dead because an operator says that they are (SAFETY 32)."""
    _require_formed(state)
    boots = args.get("boots")
    roster = state.roster
    if not isinstance(boots, list) or not all(type(boot) is int for boot in boots):
        raise Malformed("boots must be a list of boot ids")
    for boot in boots:
        member = roster.members.get(boot)
        if member is None:
            raise CommandRefused(f"no member has boot id {boot:016x}; `zkv status --json` lists the boot ids")
        if member.state == DEAD:
            continue
        # The roster takes a node with a diverged map for silent, although it is running.
        if not roster.is_silent(boot) or state.diverged.is_heard(boot, roster.awake_ms):
            raise CommandRefused(
                f"{label(member)} is still responding: stop its process first (zkv launch kill {member.name}) and "
                "repeat this command, or move its data away with zkv admin drain"
            )
    for boot in boots:
        roster.absences.record_report(boot)
        roster.mark_dead(boot, "an operator declared it dead")
    state.recovery.holders.give_up(boots)
    return {"dead": [{"name": roster.members[boot].name, "boot": f"{boot:016x}"} for boot in boots]}


def _raise_epochs(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Have the shards continue in at least the given epoch, and return how many do not yet."""
    _require_formed(state)
    epoch = args.get("epoch")
    if type(epoch) is not int or not 0 < epoch <= RAISED_EPOCH_LIMIT:
        raise CommandRefused(f"epoch must be an integer from 1 to {RAISED_EPOCH_LIMIT}")
    state.least_epoch = max(state.least_epoch, epoch)
    return {"behind": len(shards_below(state.map, state.roster.members, epoch))}


def _report_blocked(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Record that a node is waiting for its disk. A thread of the node sends this, since its event loop cannot."""
    state.monitor.stalls.record_blocked(wire.number(args.get("boot")), wire.number(args.get("duration_ms"), MAX_COUNT))
    return {}


def _events(state: ClusterState, args: Mapping[str, Any]) -> dict[str, Any]:
    """Return a page of the event log."""
    after = args.get("after", 0)
    limit = args.get("limit", MOVES_SHOWN)
    if not all(type(number) is int and number >= 0 for number in (after, limit)):
        raise CommandRefused("after and limit must be non-negative integers")
    return state.log.listing(after, limit)


VERBS: Final[Mapping[str, Callable[[ClusterState, Mapping[str, Any]], dict[str, Any]]]] = {
    "drain": _drain,
    "join": _join,
    "forget": _forget,
    "plan": _plan,
    "rebalance": _rebalance,
    "advise": _advise,
    "declare-dead": _declare_dead,
    "set": change_settings,
    "raise-epochs": _raise_epochs,
    "report-blocked": _report_blocked,
    "events": _events,
    **LOSS_VERBS,
    **USER_VERBS,
    **NAMESPACE_VERBS,
    **BACKUP_VERBS,
}


# --- arguments ----------------------------------------------------------------------------------------------------


def _require_formed(state: ClusterState) -> None:
    if not state.map.version:
        raise CommandRefused("the cluster has not formed yet: wait until all its nodes have joined")


def _string_argument(args: Mapping[str, Any], name: str) -> str:
    value = args.get(name)
    if not isinstance(value, str):
        raise Malformed(f"{name} must be a string")
    return value


def _find_member(state: ClusterState, name: str) -> Member:
    """Return the member with this name, preferring one that is up."""
    found = [member for member in state.roster.members.values() if member.name == name]
    if not found:
        known = sorted({member.name for member in state.roster.members.values()})
        raise CommandRefused(f"no node is named {name}; the nodes are {', '.join(known[:20])}")
    return min(found, key=lambda member: (member.state, member.boot))


def _names_of(state: ClusterState, boots: list[int]) -> list[str]:
    return [state.map.name_of(boot) for boot in boots]
