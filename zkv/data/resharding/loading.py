"""Fills a successor, verifies its contents, and gives it the limits of the old cluster (SAFETY 73)."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from zkv.core.manager.admin.health import health_apart_from_memory
from zkv.data.atomic_file import AtomicFile
from zkv.data.dump_source.exact_copy import ExactCopy
from zkv.data.dumping.cluster import dump
from zkv.data.loading.times import ClusterTime
from zkv.data.loading.writing import load
from zkv.data.resharding import room
from zkv.data.resharding.comparison import find_difference
from zkv.data.resharding.manifest import DUMP_FILE, MANIFEST_FILE, STATE_DIR, Manifest
from zkv.data.resharding.progress import Say, Stage, wait_for
from zkv.errors import UsageError, ZkvError
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.admin_namespaces import NamespaceAdmin
from zkv.runtime.files.atomic import sync_path
from zkv.text.render import counted

if TYPE_CHECKING:
    from zkv.client import Client

_SECOND_DUMP: Final = "loaded.zkv"


def load_cluster(
    kv: Client, link: AdminLink, directory: Path, own_limits: Mapping[str, int], *, say: Say, timeout_s: float
) -> int:
    """Load the result of `dump_cluster`, and return the number of keys. Raises ZkvError or OSError.

    `own_limits` are the memory limits that some nodes will have later. A load that has failed can be repeated.
    """
    manifest = Manifest.read(directory)
    if int(link.status()["cluster"], 16) != manifest.successor:
        raise UsageError(
            f"the cluster at {kv.manager} is not the new one: start a manager with --state-dir {directory / STATE_DIR}"
        )
    _wait_until_healthy(link, timeout_s)
    room.check_memory(link.status(), manifest, own_limits, is_loaded=False)
    # No version or fencing token of the old cluster may recur, so this precedes the first write.
    wait_for(link, lambda: not link.ask("raise-epochs", epoch=manifest.epoch)["behind"], "new epochs", timeout_s)
    _wait_until_healthy(link, timeout_s)

    now_ms = ClusterTime(wait_for(link, link.cluster_ms, "the cluster time", timeout_s)).now_ms
    stage = Stage(say, f"loading {counted(manifest.keys, 'key')} into the new cluster")
    with (directory / DUMP_FILE).open("rb") as file:
        loaded = load(kv, ExactCopy(file, now_ms), show=stage.show)
    _verify(kv, link, directory, say, timeout_s)
    _wait_until_healthy(link, timeout_s)
    room.check_memory(link.status(), manifest, own_limits, is_loaded=True)

    link.change_settings({"memory_limit_bytes": manifest.memory_limit_bytes, "eviction": manifest.eviction})
    for name, policy in manifest.policies.items():
        NamespaceAdmin(link, timeout_s).change(name, policy)
    (directory / MANIFEST_FILE).unlink()  # a second load would undo what clients write from now on
    sync_path(directory)
    return loaded.keys


def _wait_until_healthy(link: AdminLink, timeout_s: float) -> None:
    def is_healthy() -> bool:
        status = link.status()
        for node in room.running_nodes(status):
            if node["disk_trouble"]:  # waiting would only prolong the downtime
                raise ZkvError(f"the disk of the new {node['name']} is nearly full or does not answer")
        return health_apart_from_memory(status) == "healthy" and not status["inactive_shards"]

    wait_for(link, is_healthy, "the new cluster to be healthy", timeout_s)


def _verify(kv: Client, link: AdminLink, directory: Path, say: Say, timeout_s: float) -> None:
    """Dump the successor, and raise ZkvError unless it has the contents of the old cluster."""
    stage = Stage(say, "dumping the new cluster")
    with AtomicFile(directory / _SECOND_DUMP, leaves_room=True) as file:
        dump(kv, file, show=lambda at: stage.show(at.bytes, "bytes"))
        file.commit()
    now_ms = wait_for(link, link.cluster_ms, "the cluster time", timeout_s)
    stage = Stage(say, "comparing the two clusters")
    what = find_difference(directory / DUMP_FILE, file.path, now_ms, round(1000 * timeout_s), stage.show)
    if what:
        raise ZkvError(f"the new cluster differs from the old one in {what}")
    file.path.unlink()
