"""Refuses a start with fewer nodes or more replicas that has no room for its data. This module modifies no file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from zkv.core.manager.admin.capacity import DRAIN_MAX_USAGE, Shortage, find_shortage
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import UP, Member
from zkv.errors import SettingError, ZkvError
from zkv.launcher.spec import MANAGER, ClusterSpec, NodeTraits, node_names
from zkv.runtime.wal.node_directory import ReplayedData, replay
from zkv.runtime.wal.verify import stored_state
from zkv.text.render import byte_count, counted


def check_shrink(spec: ClusterSpec, members: Mapping[str, NodeTraits], data_dir: Path) -> None:
    """Raise SettingError if the spec's nodes cannot take over the data of the earlier `members`."""
    if spec.shard_map is not None:
        raise SettingError(
            f"the cluster has {len(members)} nodes, and none can be drained while a placement file is in use: omit "
            "--nodes, or add --no-shard-map"
        )
    if spec.autoscale is not None and spec.nodes < spec.autoscale.low:
        raise SettingError(
            f"--nodes is {spec.nodes}, but --autoscale keeps at least {spec.autoscale.low} nodes: lower that minimum, "
            "or add --no-autoscale"
        )
    short = _find_shortage(spec, members, data_dir)
    if short:
        raise _no_room(spec, short)


def check_more_replicas(spec: ClusterSpec, members: Mapping[str, NodeTraits], data_dir: Path) -> None:
    """Raise SettingError if the spec's replicas would take a node that cannot evict beyond its memory limit."""
    eviction = spec.cluster_settings().eviction
    if "eviction" not in spec.given_settings:
        state = stored_state(data_dir / MANAGER)
        if state:
            eviction = state.settings.eviction
    if eviction != "none" or spec.shard_map is not None:
        return
    new = [name for name in node_names(spec.nodes) if name not in members][: spec.nodes - len(members)]
    short = _find_shortage(spec, {**members, **dict.fromkeys(new, NodeTraits())}, data_dir)
    if short and short.needed_bytes > short.limit_bytes:
        raise _no_room(spec, short)


def _no_room(spec: ClusterSpec, short: Shortage) -> SettingError:
    return SettingError(
        f"the data would not fit on {counted(spec.nodes, 'node')}: {short.name} would need about "
        f"{byte_count(short.needed_bytes)}, which is more than {DRAIN_MAX_USAGE:.0%} of its memory limit of "
        f"{byte_count(short.limit_bytes)}. Start with more nodes, fewer replicas or a higher --memory-limit"
    )


def _find_shortage(spec: ClusterSpec, members: Mapping[str, NodeTraits], data_dir: Path) -> Shortage | None:
    """Apply the manager's rule for drains to the nodes' WALs, counting also the data that could be evicted.

    If the WALs are on other machines, or values can overflow to disk, only the running manager can judge a drain.
    """
    settings = replace(spec.cluster_settings(), eviction="none")
    surplus = spec.surplus(members)
    remaining = []
    loads = {}
    for index, (name, traits) in enumerate(members.items()):
        if name not in surplus:
            boot = -1 - index  # each node starts as a new process, whose id is not in the map
            limit = settings.memory_limit_bytes if traits.memory_limit_bytes is None else traits.memory_limit_bytes
            loads[boot] = Load(limit_bytes=limit)
            remaining.append(Member(boot, name, "", traits.zone, traits.weight or spec.weight(index), UP))
    if not any(load.limit_bytes for load in loads.values()) or spec.remote is not None or settings.overflow == "disk":
        return None
    held = _replay_all(data_dir, members)
    if not held:
        return None
    shard_map = max((data.map for data in held.values()), key=lambda found: found.version)
    replicas = {boot for shard in shard_map.shards for boot in shard.replicas}
    for data in held.values():
        boots = data.former_boots & replicas
        if boots:
            loads[min(boots)] = data.load
    return find_shortage(shard_map, remaining, loads, settings)


def _replay_all(data_dir: Path, names: Iterable[str]) -> dict[str, ReplayedData]:
    held = {}
    for name in names:
        with suppress(ZkvError, OSError):  # the node reports such errors itself
            held[name] = replay(data_dir / name)
    return held
