"""Refuses a start with fewer nodes that could not drain the others. This module modifies no file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from zkv.core.manager.admin.capacity import DRAIN_MAX_USAGE, Shortage, find_shortage
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import UP, Member
from zkv.errors import SettingError, ZkvError
from zkv.launcher.spec import MANAGER, ClusterSpec, NodeTraits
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
    if short := _find_shortage(spec, members, data_dir):
        raise SettingError(
            f"the data would not fit on {counted(spec.nodes, 'node')}: {short.name} would need about "
            f"{byte_count(short.needed_bytes)}, which is more than {DRAIN_MAX_USAGE:.0%} of its memory limit of "
            f"{byte_count(short.limit_bytes)}. Start with more nodes, fewer replicas or a higher --memory-limit"
        )


def _find_shortage(spec: ClusterSpec, members: Mapping[str, NodeTraits], data_dir: Path) -> Shortage | None:
    """Apply the manager's rule for drains to the nodes' WALs.

    The manager applies it again before the drains. That is the only check if the WALs are on other machines, or if
    values can overflow to disk.
    """
    settings, surplus = spec.cluster_settings(), spec.surplus(members)
    limits = {
        name: settings.memory_limit_bytes if traits.memory_limit_bytes is None else traits.memory_limit_bytes
        for name, traits in members.items()
        if name not in surplus
    }
    if not any(limits.values()) or spec.remote is not None or settings.overflow == "disk":
        return None
    if "eviction" not in spec.given_settings and (state := stored_state(data_dir / MANAGER)):
        settings = replace(settings, eviction=state.settings.eviction)
    if not (held := _replay_all(data_dir, members)):
        return None
    shard_map = max((data.map for data in held.values()), key=lambda found: found.version)
    replicas = {boot for shard in shard_map.shards for boot in shard.replicas}
    loads = {min(boots): data.load for data in held.values() if (boots := data.former_boots & replicas)}
    remaining = []
    for index, (name, limit) in enumerate(limits.items()):
        boot = -1 - index  # each node starts as a new process, whose id is not in the map
        loads[boot] = Load(limit_bytes=limit)
        traits = members[name]
        remaining.append(Member(boot, name, "", traits.zone, traits.weight or spec.weight(index), UP))
    return find_shortage(shard_map, remaining, loads, settings)


def _replay_all(data_dir: Path, names: Iterable[str]) -> dict[str, ReplayedData]:
    held = {}
    for name in names:
        with suppress(ZkvError, OSError):  # the node reports such errors itself
            held[name] = replay(data_dir / name)
    return held
