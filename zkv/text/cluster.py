"""Format the manager's replies as text, for `zkv admin`, `zkv launch` and the web page. The functions do no I/O."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from zkv.core.dates import is_notable
from zkv.core.manager.admin.health import (
    health_apart_from_memory,
    is_recovering,
    may_have_stale_users,
    namespaces_refusing,
    shown_health,
    shown_nodes,
    shown_state,
    starting_shards,
)
from zkv.core.manager.membership.absences import RESTARTING, STOPPED, shown_kind
from zkv.core.text import one_line, short_version
from zkv.errors import UsageError
from zkv.text.backups import backup_lines
from zkv.text.dates import SEE_TROUBLESHOOTING, describe_offset
from zkv.text.labels import describe_rejections
from zkv.text.next_steps import next_steps
from zkv.text.render import as_text, byte_count, counted, table
from zkv.text.stale_copies import stale_copy_lines
from zkv.text.stalls import nodes_with_slow_syncs, stall_lines
from zkv.text.start_progress import describe_start

if TYPE_CHECKING:
    from zkv.core.shardmap import Member, ShardMap

GATEWAYS_SHOWN: Final = 20
SHARDS_SHOWN: Final = 12
"""Maximum number of shard numbers or ranges on one line."""
REASONS_SHOWN: Final = 20
_DURABILITY_TEXT: Final = {
    "disk": "survives a power failure of all machines",
    "process": "survives process crashes; a power failure can lose the last second",
}
"""What each durability level guarantees for acknowledged writes."""
_WEAKNESS_TEXT: Final = {
    "in_memory": "data in memory only",
    "durability": "--durability process",
    "min_in_sync": "a write needs only 1 replica",
    "ack": "--ack primary",
    "on_loss": "--on-loss reset",
    "no_secret": "no secret",
}


# --- status -------------------------------------------------------------------------------------------------------


def status_text(status: Mapping[str, Any]) -> str:
    """Format the output of `zkv status`."""
    lines = [headline(status), *remarks(status)]
    if shown_nodes(status):
        lines += ["", table(*node_table(status))]
    return "\n".join(lines)


def headline(status: Mapping[str, Any]) -> str:
    """Return the first line of the status: health, shards, replicas, map version, and the manager's version of zkv."""
    version = f", zkv {as_text(status['version'])}" if "version" in status else ""
    shards = counted(status["shards"], "joint shard" if status.get("joint") else "shard")
    return (
        f"{shown_health(status)}: {shards}, {counted(status['replicas'], 'replica')}, "
        f"map version {short_version(status['map_version'])}{version}"
    )


def remarks(status: Mapping[str, Any]) -> list[str]:
    """Return the lines between the headline and the node table: problems, progress, configuration and advice."""
    return list(map(one_line, (*_remarks(status), *next_steps(status))))


def _remarks(status: Mapping[str, Any]) -> list[str]:
    lines = [status["recovery"]] if status["recovery"] else []
    if status.get("diverged") and not status["recovery"]:
        from zkv.core.manager.state.diverged_nodes import describe_diverged

        lines.append(describe_diverged(status["diverged"]))
    if "leader" in status:
        lines.append(f"leading manager: {status['leader']}")
        lines += _standbys(status)
    problems = [f"{name} is replaying its WAL: {100 * part:.0f} %" for name, part in sorted(status["reading"].items())]
    problems += [node["reason"] for node in status["unreachable"][:REASONS_SHOWN]]
    problems += _blocked_ports(status)
    problems += _foreign_nodes(status) + _other_protocols(status) + _disk_troubles(status) + stall_lines(status)
    if status["health"] == "forming":
        expected = "1 node has" if status["expected_nodes"] == 1 else f"{status['expected_nodes']} nodes have"
        return [*lines, f"{len(status['nodes'])} of {expected} joined", *problems]
    lost = status["lost_shards"]
    withheld = status["withheld_shards"]
    moving = status["moving"]
    starting = starting_shards(status)
    inactive, short = (status[field] - lost - starting for field in ("inactive_shards", "short_shards"))
    if starting:
        lines.append(f"{_shards(starting)} starting: {describe_start(status)}")
    if lost:
        lines.append(f"{_shards(lost)} LOST: no replica is up (zkv admin map shows the last replicas)")
        lines += stale_copy_lines(status.get("stale_copies", ()))
    if withheld and not (status["layout"] and status["layout"]["warnings"]):
        lines.append(f"{_shards(withheld)} withheld: the shard map file assigns no node")
    if inactive > 0 and health_apart_from_memory(status) != "healthy":  # otherwise they are only being handed over
        lines.append(f"{_shards(inactive)} currently not served")
    if short > 0 and status.get("is_adding_replicas"):
        lines.append(f"the number of replicas is being raised to {status['replicas']}: {_shards(short)} not there yet")
    elif short > 0:
        lines.append(f"{_shards(short)} under-replicated")
    if moving["shards"]:
        lines.append(
            f"{_shards(moving['shards'])} being backfilled: {counted(moving['left_keys'], 'key')} left to send"
        )
    lines += problems + _missing_nodes(status) + _empty_nodes(status)
    copies = {node["name"]: node["primaries"] + node["backups"] for node in status["nodes"] if node["draining"]}
    lines += [f"{name} is being drained: {counted(left, 'replica')} left" for name, left in copies.items()]
    if status["resets"]:
        lines.append(f"{counted(status['resets'], 'shard')} reset to empty since the cluster formed")
    if not (lost or is_recovering(status)):  # otherwise the map does not show which nodes have the keys
        lines += _failure_impact("host", status["stakes"]["hosts"]) + _failure_impact("zone", status["stakes"]["zones"])
        lines += _only_manager(status)
    lines += _transactions(status) + _memory(status) + _quotas(status) + _disk(status) + _access(status)
    lines += _weaknesses(status) + _time_offset(status) + _versions(status) + _conversion(status)
    lines += backup_lines(status) + _gateways(status)
    if status["layout"]:
        lines += _placement_file(status["layout"])
    return lines


def _standbys(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each standby manager, if they have been asked."""
    if "standbys" not in status:
        return []
    lines = [f"standby manager: {standby['endpoint']}" for standby in status["standbys"]]
    lines += [f"standby manager: {endpoint} is MISSING" for endpoint in status.get("missing_standbys", ())]
    return lines or ["standby manager: none"]


def _weaknesses(status: Mapping[str, Any]) -> list[str]:
    """Return a line if the cluster is weaker than one with the default settings."""
    texts = [_WEAKNESS_TEXT.get(name, name) for name in status.get("weaker", ())]
    return [f"weaker than the defaults: {', '.join(texts)}"] if texts else []


def _missing_nodes(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each of the first awaited nodes, and for the missing ones that are not on their way back."""
    stopped = status.get("stopped_nodes", ())
    starting = {*status["reading"], *status["starting_nodes"], *(node["name"] for node in stopped)}
    missing = [node for node in status["missing_nodes"] if node["name"] not in starting]
    awaited = [
        f"{node['name']} was stopped: the manager waits {node['wait_ms'] / 1000:.0f} s more for it, and then copies "
        f"its {counted(node['shards'], 'shard')} to any other nodes that can take them"
        for node in stopped[:REASONS_SHOWN]
    ]
    return awaited + [_describe_missing(node) for node in missing[:REASONS_SHOWN]]


def _empty_nodes(status: Mapping[str, Any]) -> list[str]:
    """Return a line if some nodes hold nothing, because there are too few shards."""
    from zkv.core.manager.event_log import join_names

    staying = [node for node in status["nodes"] if node["state"] == "up" and not node["draining"]]
    empty = [node["name"] for node in staying if not node["primaries"] + node["backups"]]
    has_surplus = len(staying) > status["shards"] * status["replicas"]
    if not empty or not has_surplus or status["layout"] or status["short_shards"]:
        return []
    size = f"{counted(status['shards'], 'shard')} with {counted(status['replicas'], 'replica')}"
    return [
        f"{join_names(empty)} {'holds' if len(empty) == 1 else 'hold'} nothing, because the cluster has only {size}: "
        "`zkv stop` and `zkv start --shards 1024` spread the keys (docs/operating/resharding.md)"
    ]


def _describe_missing(node: Mapping[str, Any]) -> str:
    since = local_time(node["since_ms"])[:-4]
    if node.get("absence") == STOPPED:
        return f"{node['name']} was stopped at {since}, and has not returned"
    if node.get("absence") == RESTARTING:
        return f"{node['name']} has not joined yet since the manager started"
    return f"{node['name']} has been MISSING since {since}"


def _time_offset(status: Mapping[str, Any]) -> list[str]:
    """Return a line if cluster time differs from the date."""
    if not is_notable(status["time_offset_s"]):
        return []
    offset = describe_offset(status["time_offset_s"], "the date on the manager's machine")
    return [f"{offset}: check that date, and {SEE_TROUBLESHOOTING}"]


def _conversion(status: Mapping[str, Any]) -> list[str]:
    """Return a line if the manager has failed to convert old data."""
    if "conversion_error" not in status:
        return []
    return [f"the conversion of old data has failed, and will be repeated: {as_text(status['conversion_error'])}"]


def _gateways(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each of the first gateways."""
    gateways = status["gateways"]
    lines = [
        f"gateway {gateway['address']}: namespace {gateway['namespace']}, zkv {gateway['version']}, "
        f"{counted(gateway['connections'], 'connection')}"
        for gateway in gateways[:GATEWAYS_SHOWN]
    ]
    more = len(gateways) - len(lines)
    if more:
        lines.append(f"and {counted(more, 'further gateway')}, which --json lists")
    return lines


def _transactions(status: Mapping[str, Any]) -> list[str]:
    """Return a line about transactions, if there have been any."""
    totals = status.get("transactions", {})
    if not any(totals.values()):
        return []
    line = f"transactions: {counted(totals['commits'], 'commit')}, {counted(totals['conflicts'], 'conflict')}"
    return [f"{line}; the oldest open one has waited {totals['oldest_ms']} ms" if totals["open"] else line]


def _blocked_ports(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each port of the manager to which some nodes have no connection."""
    from zkv.core.manager.event_log import join_names

    return [
        f"the manager's port {blocked['port']} is BLOCKED for {join_names(blocked['nodes'])}, so its main port is "
        f"used instead: set {blocked['option']} to a port that the firewall allows"
        for blocked in status.get("blocked_ports", ())
    ]


def _foreign_nodes(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each other cluster whose nodes are waiting at this endpoint for their own manager."""
    from zkv.core.manager.event_log import join_names

    names: dict[str, list[str]] = {}
    for visitor in status["visitors"]:
        names.setdefault(visitor["cluster"], []).append(as_text(visitor["name"]))
    return [
        f"nodes of another cluster ({cluster}) are waiting here for their manager: {join_names(waiting)}"
        for cluster, waiting in names.items()
    ]


def _other_protocols(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each unsupported protocol in which peers have sent frames."""
    from zkv.core.protocol.access import PROTOCOL_KIND

    return [
        f"refused {counted(count, 'message')} of unsupported {as_text(kind)}: the sender runs another version of zkv"
        for kind, count in sorted(_rejected(status).items())
        if kind.startswith(PROTOCOL_KIND)
    ]


def _disk_troubles(status: Mapping[str, Any]) -> list[str]:
    from zkv.core.manager.membership.disk_reports import describe

    troubled = [node for node in status["nodes"] if node.get("disk_trouble")]
    return [describe(node["name"], node["disk_trouble"]) for node in troubled[:REASONS_SHOWN]]


def _versions(status: Mapping[str, Any]) -> list[str]:
    """Return the release of each process unless all run the manager's, and the nodes that hold the cluster back."""
    from zkv.core.cluster_version import of_release
    from zkv.core.manager.event_log import join_names

    names: dict[str, list[str]] = {status["version"]: ["manager"]}
    for standby in status.get("standbys", ()):
        names.setdefault(standby["version"], []).append(f"standby {standby['endpoint']}")
    for node in status["nodes"]:
        if node["state"] != "dead" and node["version"]:  # a manager that has just started does not know it yet
            names.setdefault(node["version"], []).append(node["name"])
    lines = []
    if len(names) > 1:
        releases = (f"{as_text(version)} on {join_names(some)}" for version, some in names.items())
        lines.append(f"versions: {'; '.join(releases)}")
    is_upgrading = len(names) > 1 or status["cluster_version"] < of_release(status["version"])
    if is_upgrading and status["cluster_version"] and status["held_back_by"]:
        waiting = join_names(status["held_back_by"])
        lines.append(f"cluster version {status['cluster_version']}: waiting for an upgrade of {waiting}")
    return lines


def _failure_impact(kind: str, stakes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Describe the worst-case impact of losing one host or zone. Return nothing if there is only one.

    `kind` is "host" or "zone". `stakes` has the impact of losing each one, with the worst first.
    """
    if len(stakes) < 2:
        return []
    worst = stakes[0]
    fatal = sum(stake["lost_shards"] > 0 for stake in stakes)
    lost, short = (
        f"{counted(worst[f'{how}_shards'], 'shard')} (about {counted(worst[f'{how}_keys'], 'key')})"
        for how in ("lost", "short")
    )
    name = worst["name"] or "-"
    if not fatal:
        survived = f"the data survives the loss of any one of {len(stakes)} {kind}s"
        return [f"{survived}; worst case ({name}): {short} under-replicated"]
    cost = f"{lost} lost, {short} under-replicated"
    return [f"{fatal} of {len(stakes)} {kind}s must NOT fail; worst case ({name}): {cost}"]


def _only_manager(status: Mapping[str, Any]) -> list[str]:
    """Return a line if the nodes are spread over hosts or zones, but the managers are known not to be."""
    if all(len(stakes) < 2 for stakes in status["stakes"].values()):
        return []
    if "leader" in status:
        endpoints = [status["leader"], *(standby["endpoint"] for standby in status.get("standbys", ()))]
        if "standbys" not in status or len({endpoint.rpartition(":")[0] for endpoint in endpoints}) > 1:
            return []
    return [
        "the manager has NO STANDBY on another host: while its host is down, shards with a replica there are not served"
    ]


def _memory(status: Mapping[str, Any]) -> list[str]:
    """List the nodes that are over their memory limit or refuse writes. If all nodes have a limit, add whether the data
    fits without the largest.
    """
    memory = status["memory"]
    held = {node["name"]: node for node in status["nodes"] if node["state"] == "up"}
    lines = [f"{name} is OVER its memory limit: {_memory_usage(held[name])}" for name in memory["over"] if name in held]
    lines += [_refusal(full, held[full["name"]]) for full in memory.get("refusing", ())[:REASONS_SHOWN]]
    if memory["limit_bytes"]:
        used = f"memory: {byte_count(memory['bytes'])} of {byte_count(memory['limit_bytes'])}"
        if memory["fits_after_loss"] is None or len(held) == 1:
            lines.append(used)
        elif memory["fits_after_loss"]:
            what = "all replicas" if len(held) > status["replicas"] else "the remaining replicas"
            lines.append(f"{used}; {what} would fit after the loss of the largest node, {memory['largest']}")
        else:
            lines.append(f"{used}; the replicas would NOT fit after the loss of the largest node, {memory['largest']}")
    return lines


def _quotas(status: Mapping[str, Any]) -> list[str]:
    """List the namespaces that refuse writes at their quota, and the remedy."""
    lines = []
    for row in namespaces_refusing(status)[:REASONS_SHOWN]:
        used = "" if row["bytes"] is None else f"{byte_count(row['bytes'])} of "
        lines.append(f"the namespace {row['name']} REFUSES writes at its quota: {used}{byte_count(row['quota_bytes'])}")
    remedy = "delete keys there, or raise the quota with `zkv admin namespace set NAME --quota SIZE`"
    return [*lines, remedy] if lines else []


def _refusal(full: Mapping[str, Any], node: Mapping[str, Any]) -> str:
    """Describe a node that refuses writes, and what uses its memory."""
    parts = [f"{node['name']} REFUSES writes for lack of memory: {_memory_usage(node)}"]
    if full["cause"] == "shard":
        parts.append(f"shard {full['heavy_shard']} uses about {byte_count(full['heavy_shard_bytes'])}")
    if full["largest_key"] is not None:
        parts.append(f"its largest key is {full['largest_key']} ({byte_count(full['largest_key_bytes'])})")
    return "; ".join(parts)


def _disk(status: Mapping[str, Any]) -> list[str]:
    """Describe the weakest durability among the nodes that are up, and their disk usage."""
    nodes = [node for node in status["nodes"] if node["state"] == "up"]
    # A node with a working disk has the durability "none" only until its first heartbeat arrives.
    kept = {node["durability"] for node in nodes if node["durability"] != "none" or not _has_working_disk(node)}
    if not kept or kept == {"none"}:
        return []
    size, spilled = (sum(node[name] for node in nodes) for name in ("log_bytes", "away_bytes"))
    weakest = "process" if "process" in kept else "disk"
    usage = f"; {byte_count(size)} on disk"
    promise = _DURABILITY_TEXT[weakest]
    slow = nodes_with_slow_syncs(status)
    if slow:
        from zkv.core.manager.event_log import join_names

        promise = f"AT RISK: a power failure can lose all writes that {join_names(slow)} could not sync yet"
    line = "durability: NONE on some nodes" if "none" in kept else f"durability: {weakest} ({promise})"
    return [line + usage + (f"; {byte_count(spilled)} of values spilled to disk" if spilled else "")]


def _has_working_disk(node: Mapping[str, Any]) -> bool:
    return bool(node["disk"] and not node.get("disk_trouble"))


def _access(status: Mapping[str, Any]) -> list[str]:
    """Describe encryption and users, and what the running processes have rejected."""
    lines = []
    if status["secrets"]:
        ours = status["secrets"]
        living = [node for node in status["nodes"] if node["state"] != "dead"]
        others = ", ".join(node["name"] for node in living if node["secrets"] != ours)
        lacking = f"secret {ours:08x} on the manager, NOT confirmed on {others}"
        lines.append(f"encryption: on ({lacking})" if others else f"encryption: on (secret {ours:08x} on all nodes)")
    users = status.get("users")
    if users and (users["count"] or not users["shared_secrets"]):
        line = f"users: {users['count']}; the shared client secrets are {'on' if users['shared_secrets'] else 'off'}"
        lines.append(
            f"{line} (this MAY BE STALE until the nodes have joined)" if may_have_stale_users(status) else line
        )
    rejected = _rejected(status)
    if rejected:
        lines.append(f"rejected: {describe_rejections(rejected)}")
    denied = Counter(status.get("denied", {})).most_common(8)
    if denied:
        lines.append("denied, by user: " + ", ".join(f"{as_text(user)} {count}" for user, count in denied))
    return lines


def _rejected(status: Mapping[str, Any]) -> Counter[str]:
    """Count the frames that the manager and the nodes that are up have rejected, by kind."""
    nodes = [node for node in status["nodes"] if node["state"] == "up"]
    return sum((Counter(process["rejected"]) for process in (status, *nodes)), Counter[str]())


def _memory_usage(node: Mapping[str, Any]) -> str:
    return f"{byte_count(node['bytes'])} of {byte_count(node['limit_bytes'])}"


def _placement_file(layout: Mapping[str, Any]) -> list[str]:
    since = f" since {local_time(layout['accepted_ms'])}" if layout["accepted_ms"] else ""
    lines = [f"shards are placed by {layout['file']}{since}"]
    if layout["refused"]:
        lines.append(f"the last change to that file was REFUSED, and the map is unchanged: {layout['refused']}")
    return lines + list(layout["warnings"])


def _shards(count: int) -> str:
    return f"{counted(count, 'shard')} {'is' if count == 1 else 'are'}"


def node_table(status: Mapping[str, Any]) -> tuple[tuple[str, ...], list[tuple[object, ...]]]:
    """Return the header and rows of the node table. Optional columns appear only if some node has a value for them."""
    nodes = _without_former_boots(shown_nodes(status))
    weights = any(node["weight"] != 1 for node in nodes)
    backfilling = any(node["fill_left_keys"] for node in nodes)
    limited = any(node["limit_bytes"] for node in nodes)
    counts = [name for name in ("evicted", "refused") if any(node[name] for node in nodes)]
    places = ("host", "zone") if len({node["host"] for node in nodes}) > 1 else ("zone",)
    head = ("node", "state", "endpoint", *places, *(("weight",) if weights else ()), "primaries", "secondaries")
    head += ("keys", "size", *(("limit",) if limited else ()), *counts, *(("to send",) if backfilling else ()), "busy")
    rows: list[tuple[object, ...]] = []
    for node in nodes:
        state = shown_state(node, status)
        row = (node["name"], state, node["endpoint"], *(node[place] or "-" for place in places))
        row += (node["weight"],) if weights else ()
        row += (node["primaries"], node["backups"], node["keys"], byte_count(node["bytes"]))
        row += (*((_limit(node),) if limited else ()), *(node[name] for name in counts))
        row += (*((node["fill_left_keys"],) if backfilling else ()), f"{node['busy_permille'] / 10:.0f} %")
        rows.append(row)
    return head, rows


def _without_former_boots(nodes: list[Any]) -> list[Any]:
    """Keep only one row for each dead node that holds no shards. The map lists every start of a node."""
    empty = [node for node in nodes if node["state"] == "dead" and not node["primaries"] + node["backups"]]
    last = {node["name"]: node for node in empty}
    return [node for node in nodes if node not in empty or node is last[node["name"]]]


def _limit(node: Mapping[str, Any]) -> str:
    if not node["limit_bytes"]:
        return "-"
    over = ", OVER" if node["bytes"] > node["limit_bytes"] else ""
    return f"{byte_count(node['limit_bytes'])} ({100 * node['bytes'] / node['limit_bytes']:.0f} %{over})"


def target_copies(status: Mapping[str, Any]) -> dict[str, float]:
    """Return roughly how many replicas each node should hold by weight, for nodes that are up and not draining."""
    staying = [node for node in status["nodes"] if node["state"] == "up" and not node["draining"]]
    weights = sum(node["placed_weight"] for node in staying)
    copies = status["shards"] * min(status["replicas"], len(staying))
    return {node["name"]: min(status["shards"], copies * node["placed_weight"] / weights) for node in staying}


# --- the map ------------------------------------------------------------------------------------------------------


def map_json(map: ShardMap) -> dict[str, Any]:
    """Return the output of `zkv admin map --json`."""
    shards = [
        {
            "shard": number,
            "epoch": shard.epoch,
            "replicas": [map.name_of(boot) for boot in shard.replicas],
            "learners": [map.name_of(boot) for boot in shard.learners],
            "withheld": shard.withheld,
        }
        for number, shard in enumerate(map.shards)
    ]
    return {"cluster": f"{map.cluster:016x}", "map_version": map.version, "shards": shards}


def map_text(map: ShardMap, status: Mapping[str, Any] | None = None) -> str:
    """Format the output of `zkv admin map`. Consecutive shards with the same replicas and epoch share a line.

    The map alone does not tell a node that was stopped from one that has failed, but the `status` does.
    """
    states = _shown_states(status)
    lines = [f"map version {short_version(map.version)}, {counted(len(map.shards), 'shard')}"]
    rows: list[tuple[str, int, str]] = []
    first = 0
    described = [(shard.epoch, _replica_names(map, number, states)) for number, shard in enumerate(map.shards)]
    for number, row in enumerate(described):
        if number + 1 == len(described) or described[number + 1] != row:
            rows.append((_span(first, number), *row))
            first = number + 1
    if rows:
        lines.append(table(("shards", "epoch", "replicas"), rows))
    return "\n".join(lines)


def _shown_states(status: Mapping[str, Any] | None) -> dict[int, str]:
    """Return the state that `zkv status` shows for each member that is not up, by boot id."""
    if status is None:
        return {}
    return {int(node["boot"], 16): shown_state(node, status) for node in status["nodes"] if node["state"] != "up"}


def _replica_names(map: ShardMap, number: int, states: Mapping[int, str]) -> str:
    shard = map.shards[number]
    names = [_name_with_state(map, boot, states) for boot in shard.replicas]
    if shard.withheld:
        return f"none (withheld; data kept on {', '.join(names)})"
    return ", ".join([*names, *(f"{map.name_of(boot)} (backfilling)" for boot in shard.learners)])


def _name_with_state(map: ShardMap, boot: int, states: Mapping[int, str]) -> str:
    """Return a member's name, followed by its state unless it is up."""
    from zkv.core.shardmap import DEAD, STATE_NAMES, UP

    member = map.members.get(boot)
    state = member.state if member else DEAD
    if state == UP:
        return map.name_of(boot)
    return f"{map.name_of(boot)} ({states.get(boot, STATE_NAMES[state])})"


def lost_shards(map: ShardMap, starting: Sequence[str] = ()) -> list[int]:
    """Return the numbers of the shards that have no replica that is up, or on one of the nodes that are `starting`."""
    from zkv.core.shardmap import UP

    up = {boot for boot, member in map.members.items() if member.state == UP or member.name in starting}
    return [number for number, shard in enumerate(map.shards) if up.isdisjoint(shard.replicas)]


def resolve_members(map: ShardMap, words: Sequence[str], unheard: Collection[int] = ()) -> list[Member]:
    """Return the members that the arguments of `zkv admin declare-dead`, names or boot ids, refer to.

    If a node that is up has taken over a name, the name refers to the earlier members that had it. It refers to a
    dead member only if that is among the `unheard` boot ids, which the manager waits for. Raises UsageError.
    """
    from zkv.core.manager.event_log import join_names
    from zkv.core.shardmap import DEAD, UP

    declarable = [member for member in map.members.values() if member.state != DEAD or member.boot in unheard]
    found: dict[int, Member] = {}
    for word in words:
        named = [member for member in map.members.values() if f"{member.boot:016x}" == word.lower()]
        named = named or [member for member in declarable if member.name == word]
        if not named:
            known = sorted({member.name for member in declarable})
            raise UsageError(f"no node named {word} is up or down: choose one of {join_names(known)}")
        named = [member for member in named if member.state != UP] or named
        found.update((member.boot, member) for member in named)
    return list(found.values())


def declare_dead_text(map: ShardMap, members: Sequence[Member], unheard: Collection[int] = ()) -> str:
    """List the members that are about to be declared dead, with a warning."""
    from zkv.core.shardmap import STATE_NAMES

    copies = Counter(boot for shard in map.shards for boot in shard.replicas)
    lines = [
        f"  {member.name} (boot {member.boot:016x}) at {member.endpoint}: {STATE_NAMES[member.state]}, "
        f"holds {counted(copies[member.boot], 'shard')}"
        for member in members
    ]
    what = "Make sure that these processes have exited. One that still runs may serve stale data and will lose its own."
    if any(member.boot in unheard for member in members):
        lines.append("The cluster will continue without any writes and removals of users that only these nodes have.")
    return "\n".join([what, *lines])


def loss_text(map: ShardMap, shards: Sequence[int], status: Mapping[str, Any] | None = None) -> str:
    """Describe the data that is lost if these shards are reset. `status` is as for `map_text`."""
    states = _shown_states(status)
    by_replicas: dict[str, list[int]] = {}
    for number in shards:
        by_replicas.setdefault(_replica_names(map, number, states), []).append(number)
    lines = [f"  {spans(numbers)}: held by {names}" for names, numbers in by_replicas.items()]
    part = 100 * len(shards) / len(map.shards)
    what = f"All keys of {counted(len(shards), 'shard')} ({part:.3g} % of all keys) will be lost permanently:"
    if any(map.members[boot].disk for number in shards for boot in map.shards[number].replicas):
        lines.append("If the data is still on a node's disk, restart that node instead.")
    return "\n".join([what, *lines])


def spans(numbers: Sequence[int], shown: int = SHARDS_SHOWN) -> str:
    """Format numbers as ranges: 1, 2, 3, 7 gives '1-3, 7'."""
    found: list[list[int]] = []
    for number in sorted(numbers):
        if found and number == found[-1][1] + 1:
            found[-1][1] = number
        else:
            found.append([number, number])
    texts = [_span(first, last) for first, last in found[:shown]]
    if len(found) > shown:
        texts.append("…")
    return ", ".join(texts)


def _span(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


# --- moves, advice, events ----------------------------------------------------------------------------------------


def rebalance_text(plan: Mapping[str, Any], *, begun: bool) -> str:
    """Describe what a rebalance moves or, unless `begun` is set, would move."""
    if plan["balanced"]:
        lines = ["Nothing to move: the cluster is balanced."]
    else:
        copies = counted(plan["copies"], "replica")
        what = f"{copies} ({counted(plan['keys'], 'key')}, {byte_count(plan['bytes'])})"
        primaries = counted(plan["primaries"], "primary", "primaries")
        lines = [f"Moving {what}, changing {primaries}." if begun else f"Would move {what}, and change {primaries}."]
    rows = list(_moves(plan["moves"]))
    if rows:
        lines += ["", table(("from", "to", "replicas", "keys", "size"), rows)]
        if len(plan["moves"]) < plan["copies"]:
            lines.append(f"(the first {counted(len(plan['moves']), 'move')})")
    if plan["bound"].get("primaries", 0) >= 1:
        off = plan["bound"]["primaries"]
        primaries = "1 primary" if off == 1 else f"{off:g} primaries"
        lines.append(f"The best possible placement still leaves a node {primaries} away from its share.")
    return "\n".join(lines)


def _moves(moves: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, str, int, int, str]]:
    """Yield a table row for each pair of source and target node. A replica that is only added has the source "-"."""
    total: dict[tuple[str, str], Counter[str]] = {}
    for move in moves:
        sources = list(move["from"])
        targets = list(move["to"])
        width = max(len(sources), len(targets))
        pairs = zip(sources + ["-"] * (width - len(sources)), targets + ["-"] * (width - len(targets)), strict=True)
        for pair in pairs:
            counts = total.setdefault(pair, Counter())
            counts["copies"] += 1
            if pair[1] != "-":
                counts["keys"] += move["keys"] // len(targets)
                counts["bytes"] += move["bytes"] // len(targets)
    for (source, target), counts in sorted(total.items()):
        yield source, target, counts["copies"], counts["keys"], byte_count(counts["bytes"])


def advice_text(reply: Mapping[str, Any]) -> str:
    """Format the manager's scaling advice and its reason."""
    advice = {"add": "add a node", "drain": f"drain {reply['node']}"}.get(reply["advice"], "nothing to change")
    figures = reply["figures"]
    if "full_node" in figures:
        advice = "keep the number of nodes"
    lines = [one_line(f"{advice}: {reply['reason']}")]
    if "busy_permille" in figures:
        holders = "1 node holds" if figures["nodes"] == 1 else f"{figures['nodes']} nodes hold"
        held = f"{holders} {byte_count(figures['bytes'])}, with {counted(figures['replicas'], 'replica')}"
        lines.append(f"{held}; {figures['busy_permille'] / 10:g} % busy on average")
    return "\n".join(lines)


def event_line(event: Mapping[str, Any]) -> str:
    """Format an event as one line."""
    return one_line(f"{event['number']:5}  {local_time(event['time_ms'])}  {shown_kind(event):14}  {event['text']}")


def local_time(unix_ms: int) -> str:
    """Format a Unix time in the local time zone, as in 2025-11-21 07:21:33.123."""
    seconds, ms = divmod(int(unix_ms), 1000)
    return f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(seconds))}.{ms:03d}"
