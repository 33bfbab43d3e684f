"""Carries out the requests of operators. The function of each verb takes the arguments of an ADMIN frame and returns a
dictionary.

What cannot be done is refused with one line that says why, and what to do instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from zkv.core.manager.admin.capacity import DRAIN_FILL, shortage
from zkv.core.manager.admin.scaling_advice import advise
from zkv.core.manager.admin.status import holdings
from zkv.core.manager.event_log import listed
from zkv.core.manager.membership.roster import label
from zkv.core.manager.shards.lost_shards import remedy, unproven
from zkv.core.manager.shards.scheduler import candidates
from zkv.core.placement.rearrange import Bound, in_slices
from zkv.core.protocol.messages import Load
from zkv.core.protocol.wire import Malformed
from zkv.core.shardmap import DEAD, UP, Member, is_large

if TYPE_CHECKING:
    from zkv.core.manager.manager import Manager

MOVES_SHOWN: Final = 1000
"""Moves that a plan lists (its totals count all), and events of one answer."""
PREVIEW_MS: Final = 2000.0
"""A plan for which nobody has asked again within this time is dropped."""


class Refused(Exception):
    """The request cannot be fulfilled; the text says why, in one line."""


def _drain(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    _formed(manager)
    if manager.placement.layout is not None:
        raise Refused("the operator's file places the shards: take the node out of the lists there")
    member = _named(manager, _text(args, "name"))
    roster, force = manager.roster, args.get("force", False)
    if not isinstance(force, bool):
        raise Malformed("force must be true or false")
    if member.state != UP:
        raise Refused(f"{member.name} is not up: it holds nothing that could be moved")
    if member.draining and not force:
        raise Refused(f"{member.name} is being drained already")
    left = [one for one in roster.members.values() if one.state == UP and not one.draining and one.boot != member.boot]
    wanted = manager.settings.replicas
    if not left:
        raise Refused(f"{member.name} is the last node: its data would have nowhere to go")
    if len(left) < wanted and not force:
        raise Refused(
            f"{len(left)} nodes would remain, and each shard is to have {wanted} copies: add a node first, or use force"
        )
    if not force and (short := shortage(manager.map, manager.pressure.weighed(left), roster.load, manager.settings)):
        raise Refused(
            f"the data would not fit into the {len(left)} remaining nodes: {short.name} would need about "
            f"{short.needed_bytes} bytes, more than {DRAIN_FILL:.0%} of its memory limit of {short.limit_bytes}: "
            "add a node first, or use force"
        )
    roster.drain(member.boot, True, force)
    manager.steering.touched(range(len(manager.map.shards)))
    held = roster.load.get(member.boot, Load())
    return {"name": member.name, "shards": holdings(manager.map)[1][member.boot], "bytes": held.bytes}


def _join(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    member = _named(manager, _text(args, "name"))
    if not member.draining:
        raise Refused(f"{member.name} is not being drained")
    manager.roster.drain(member.boot, False)
    return {"name": member.name}


class Preview:
    """The plan for which an operator waits. In a large cluster each question gets it one slice further, as a manager
    that is away for long is taken for lost."""

    def __init__(self) -> None:
        self._answers: Iterator[dict[str, Any]] = iter(())
        self._asked_ms = 0.0

    def answer(self, manager: Manager) -> dict[str, Any]:
        """The moves, or {"planning": True}."""
        former_ms, self._asked_ms = self._asked_ms, manager.roster.awake_ms
        if self._asked_ms - former_ms < PREVIEW_MS and (answer := next(self._answers, None)):
            return answer
        self._answers = _planning(manager)
        return next(self._answers)


def _plan(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    return manager.preview.answer(manager)


def _rebalance(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    answer = _plan(manager, args)
    if "planning" not in answer:
        manager.roster.end_probations()
        manager.steering.start_over()
    return answer


def _planning(manager: Manager) -> Iterator[dict[str, Any]]:
    """The answers to questions for a new plan, made from where the copies are now."""
    _formed(manager)
    map, layout = manager.map, manager.placement.layout
    holders = manager.roster.holders(on_probation=True)
    if layout is not None:
        names = {member.name: member.boot for member in holders}
        yield _moves(manager, [tuple(names[name] for name in row if name in names) for row in layout.shards], None)
        return
    if not holders:
        raise Refused("no node is up that could hold shards: start one, or take a drain back")
    holders = manager.pressure.weighed(holders)
    current = [shard.replicas for shard in map.shards]
    for plan in in_slices(candidates(holders), current, manager.settings.replicas, manager.settings.scatter_width):
        if plan is not None and plan.is_final:
            yield _moves(manager, plan.sets, plan.bound)
        elif is_large(len(holders), len(current)):
            yield {"planning": True}


def _moves(manager: Manager, sets: list[tuple[int, ...]], bound: Bound | None) -> dict[str, Any]:
    """The moves from the map to `sets`, with estimated sizes: the primary's bytes divided by its copies."""
    map, load = manager.map, manager.roster.load
    held = holdings(map)[1]
    listed: list[dict[str, Any]] = []
    copies = primaries = all_keys = all_bytes = 0
    for number, (shard, target) in enumerate(zip(map.shards, sets, strict=True)):
        if not target:
            continue
        primaries += target[0] != shard.primary
        joining = [boot for boot in target if boot not in shard.replicas]
        leaving = [boot for boot in shard.replicas if boot not in target]
        if not (joining or leaving):
            continue
        source = load.get(shard.primary, Load())
        keys = round(source.keys / held[shard.primary]) * len(joining)
        size = round(source.bytes / held[shard.primary]) * len(joining)
        copies, all_keys, all_bytes = copies + len(joining), all_keys + keys, all_bytes + size
        if len(listed) < MOVES_SHOWN:
            names = {"from": list(map_names(manager, leaving)), "to": list(map_names(manager, joining))}
            listed.append({"shard": number, **names, "keys": keys, "bytes": size})
    return {
        "moves": listed,
        "copies": copies,
        "primaries": primaries,
        "keys": all_keys,
        "bytes": all_bytes,
        "balanced": not (copies or primaries or listed),
        "bound": bound._asdict() if bound is not None else {},
    }


def _advise(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    _formed(manager)
    holders, copies = manager.roster.holders(on_probation=True), holdings(manager.map)[1]
    answer = advise(holders, manager.roster.load, copies, manager.settings.replicas)
    if manager.placement.layout is not None and answer["advice"] != "none":
        wish = "another node" if answer["advice"] == "add" else f"no {answer['node']}"
        reason = f"the operator's file says which nodes hold what; it might name {wish}: {answer['reason']}"
        return {**answer, "advice": "none", "node": None, "reason": reason}
    return answer


def _reset(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    _formed(manager)
    map, members = manager.map, manager.roster.members
    asked = args.get("shards")
    if asked is None:
        asked = sorted(manager.losses.since_ms)
        if not asked:
            raise Refused("no shard is lost")
    if not isinstance(asked, list) or not all(type(one) is int and 0 <= one < len(map.shards) for one in asked):
        raise Refused(f"shards are numbered from 0 to {len(map.shards) - 1}")
    replaced: set[int] = set()
    for number in asked:
        if number not in manager.losses.since_ms:
            raise Refused(f"shard {number} is not lost")
        held = unproven(map, members, manager.perhaps_filled.get(number, set()), number)
        replaced.update(boot for boot in held if boot in replaced or manager.roster.is_replaced(boot))
        alive = [boot for boot in held if boot not in replaced]
        if alive:
            names, verb = map_names(manager, alive), "is" if len(alive) == 1 else "are"
            held_it = f"{listed(names)} held it and {verb} not proven dead"
            raise Refused(f"shard {number} may still be alive: {held_it}: {remedy(names)}")
    world = manager.world()
    manager.steering.aim(world, at_once=True)
    homeless = [number for number in asked if not manager.steering.target[number]]
    if homeless and manager.placement.layout is not None:
        raise Refused(f"the operator's file names nobody for shard {homeless[0]} who is up: name another node there")
    if homeless:
        raise Refused(f"no node is up that could hold shard {homeless[0]}: start one first")
    for boot in replaced:
        # An operator who restarts a node, and then gives up its old data, confirms that the old process has ended.
        manager.roster.bury(boot, "a new process has its name and address, and an operator gave up its data")
    manager.losses.asked.update(asked)
    return {"reset": sorted(set(asked))}


def _declare_dead(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    """Mark nodes as proven dead on an operator's word (SAFETY 32)."""
    _formed(manager)
    boots, roster = args.get("boots"), manager.roster
    if not isinstance(boots, list) or not all(type(boot) is int for boot in boots):
        raise Malformed("boots must be a list of boot ids")
    for boot in boots:
        member = roster.members.get(boot)
        if member is None:
            raise Refused(f"{boot:016x} is no member's boot id: `zkv-admin status --json` shows those there are")
        if member.state != DEAD and not roster.is_silent(boot):
            raise Refused(
                f"{label(member)} spoke a moment ago: end its process first (zkv-launch kill {member.name}), then "
                "repeat this; to empty it while it lives: zkv-admin drain"
            )
    for boot in boots:
        roster.bury(boot, "an operator said so")
    return {"dead": [{"name": roster.members[boot].name, "boot": f"{boot:016x}"} for boot in boots]}


def _events(manager: Manager, args: Mapping[str, Any]) -> dict[str, Any]:
    after, limit = args.get("after", 0), args.get("limit", MOVES_SHOWN)
    if not all(type(number) is int and number >= 0 for number in (after, limit)):
        raise Refused("after and limit must be numbers")
    return {"events": manager.log.after(after, limit), "last": manager.log.last}


VERBS: Final[Mapping[str, Callable[[Manager, Mapping[str, Any]], dict[str, Any]]]] = {
    "drain": _drain,
    "join": _join,
    "plan": _plan,
    "rebalance": _rebalance,
    "advise": _advise,
    "reset": _reset,
    "declare-dead": _declare_dead,
    "events": _events,
}


# --- arguments ----------------------------------------------------------------------------------------------------


def _formed(manager: Manager) -> None:
    if not manager.map.version:
        raise Refused("the cluster has not formed yet: wait until all its nodes have joined")


def _text(args: Mapping[str, Any], name: str) -> str:
    value = args.get(name)
    if not isinstance(value, str):
        raise Malformed(f"{name} must be a text")
    return value


def _named(manager: Manager, name: str) -> Member:
    """The member of this name: the one that is up, if there is one."""
    found = [member for member in manager.roster.members.values() if member.name == name]
    if not found:
        known = sorted({member.name for member in manager.roster.members.values()})
        raise Refused(f"no node is called {name}: there are {', '.join(known[:20])}")
    return min(found, key=lambda member: (member.state, member.boot))


def map_names(manager: Manager, boots: list[int]) -> list[str]:
    return [manager.map.name_of(boot) for boot in boots]
