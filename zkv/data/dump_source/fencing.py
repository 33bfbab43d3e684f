"""Keeps fencing tokens increasing across a load, by moving the cluster to epochs above those of the dump's origin.

A token is a version, and a version begins with its shard's epoch. A key may belong to any shard in the other cluster,
so all shards are raised above the highest epoch of the dump.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from zkv.core.epochs import epoch_after_backup
from zkv.core.shardmap import ShardMap
from zkv.data.format.summary import DumpSummary
from zkv.errors import Unavailable

if TYPE_CHECKING:
    from zkv.runtime.client.admin_link import AdminLink

POLL_S: Final = 0.02


def needs_new_epochs(contents: DumpSummary, shard_map: ShardMap) -> bool:
    """Return whether the dump's origin may have assigned higher versions than this cluster does."""
    if contents.head.cluster != shard_map.cluster:
        return True
    return any(epoch > shard.epoch for epoch, shard in zip(contents.epochs, shard_map.shards, strict=False))


def raise_epochs(
    link: AdminLink, contents: DumpSummary, cluster_ms: int, timeout_s: float, *, moves_keys: bool = False
) -> None:
    """Raise the epochs if that is needed, and wait until it is done. Raises Unavailable, and the errors of `ask`.

    `moves_keys` says that the keys go to another namespace, and so to other shards even in the same cluster.
    """
    shard_map = link.map()
    deadline = link.deadline(timeout_s)
    if needs_new_epochs(contents, shard_map):
        epoch = epoch_after_backup(max(contents.epochs, default=0), cluster_ms)
    elif moves_keys:
        epoch = 1 + max(shard.epoch for shard in shard_map.shards)
    else:
        return
    while link.ask("raise-epochs", epoch=epoch)["behind"]:
        if deadline.has_passed():
            raise Unavailable(f"the manager has not changed the shard map in {timeout_s:g} s: check `zkv status`")
        time.sleep(POLL_S)
