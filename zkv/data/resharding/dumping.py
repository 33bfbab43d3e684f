"""Dumps a cluster for its successor, and creates the state with which the successor's manager starts (SAFETY 73)."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zkv.core.manager.cluster_clock import Anchor
from zkv.core.manager.effects import Persist, StoredState
from zkv.core.manager.state.pages import StatePages
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap
from zkv.core.users import UserTable
from zkv.data.atomic_file import AtomicFile
from zkv.data.dumping.cluster import dump
from zkv.data.resharding import room
from zkv.data.resharding.manifest import DUMP_FILE, STATE_DIR, Manifest
from zkv.data.resharding.progress import Say, Stage, wait_for
from zkv.errors import UsageError
from zkv.migrations.old_jobs import convert_cluster
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.admin_namespaces import policies_in
from zkv.runtime.files.places import VOLUME_ENTRIES
from zkv.runtime.manager.stores.sqlite import Sqlite
from zkv.runtime.parent_process import random_id
from zkv.runtime.system import wall_us

if TYPE_CHECKING:
    from zkv.client import Client


def dump_cluster(
    kv: Client,
    link: AdminLink,
    directory: Path,
    changes: Mapping[str, Any],
    *,
    say: Say,
    timeout_s: float,
    wal_copies: int = 0,
) -> Manifest:
    """Fill a new directory (`zkv.data.resharding.manifest`). Raises ZkvError or OSError.

    `changes` are the settings in which the successor differs. `wal_copies` of its replicas will be on the same disk.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(file.name not in VOLUME_ENTRIES for file in directory.iterdir()):
        raise UsageError(f"{directory} is not empty: choose a new directory")
    status = _wait_until_whole(link, timeout_s)
    convert_cluster(kv)  # the successor must be an exact copy, so it cannot convert anything itself
    old = link.settings().unresolved().settled()
    nodes = max(old.replicas, len(room.running_nodes(status)))
    settings = replace(old, **{"nodes": nodes, **changes})
    room.check_disk(directory, status, wal_copies)

    anchor = Anchor(wait_for(link, link.cluster_ms, "the cluster time", timeout_s), wall_us() // 1000)
    stage = Stage(say, "dumping the old cluster")
    with AtomicFile(directory / DUMP_FILE, leaves_room=True) as file:
        done = dump(
            kv,
            file,
            cluster_ms=anchor.cluster_ms,
            date_ms=anchor.wall_ms,
            show=lambda at: stage.show(at.bytes, "bytes"),
        )
        file.commit()

    status = link.status()
    manifest = Manifest(
        successor=random_id(),
        epoch=1 + max(shard.epoch for shard in link.map().shards),
        keys=done.keys,
        memory_bytes=room.memory_bytes(status),
        usage=room.highest_usage(status),
        memory_limit_bytes=settings.memory_limit_bytes,
        eviction=settings.eviction,
        policies={name: policy._asdict() for name, policy in policies_in(status).items()},
    )
    state = StoredState(
        manifest.successor,
        _without_limits(settings),
        ShardMap.empty(manifest.successor),
        anchor=anchor,
        is_converted=True,
        users=UserTable.unpacked(link.ask("users")["table"]),
    )
    with closing(Sqlite(directory / STATE_DIR)) as store:
        store.swap(store.read()[0], StatePages({}).write([Persist(None, state)]))
    manifest.write(directory)
    return manifest


def _wait_until_whole(link: AdminLink, timeout_s: float) -> dict[str, Any]:
    """Return the status once all keys, users and policies can be read. Raises UsageError or Unavailable."""

    def is_served() -> bool:
        status = link.status()
        if status["withheld_shards"] or status["lost_shards"]:
            raise UsageError("some shards are lost or withheld, so their keys cannot be copied: see `zkv status`")
        return not status["inactive_shards"]

    wait_for(link, is_served, "all shards to be served", timeout_s)
    wait_for(link, lambda: link.ask("users-progress")["is_decided"], "the nodes' users", timeout_s)
    wait_for(link, lambda: link.ask("namespaces-progress")["is_decided"], "the nodes' quotas", timeout_s)
    return link.status()


def _without_limits(settings: ClusterSettings) -> ClusterSettings:
    """Return settings under which a load loses no key. Values overflow to disk only if there is a limit."""
    limit_bytes = settings.memory_limit_bytes if settings.overflow == "disk" else 0
    return replace(settings, eviction="none", memory_limit_bytes=limit_bytes)
