"""Chooses the numbers of nodes and shards of a new cluster, if the user gives none.

If a cluster has no more nodes than replicas, each node holds all keys whatever the number of shards. One shard is then
faster, because a call on several keys needs one primary and one sync. One shard cannot use further nodes, however, so a
cluster that has more, or is expected to grow, gets many shards.

The defaults in `ClusterSettings` are not affected. They apply to a manager that is started by hand, which cannot know
where its nodes will run, and to stored clusters, whose plans omit the settings that have those values.
"""

from __future__ import annotations

from typing import Final

from zkv.core.settings import ClusterSettings
from zkv.launcher.spec import Autoscale, ClusterSpec
from zkv.text.render import counted

DEFAULT_NODES: Final = 3
MANY_SHARDS: Final = ClusterSettings().shards


def default_nodes(*, replicas: int | None, zones: int, weights: int, autoscale: Autoscale | None) -> int:
    """Return the number of nodes of a new cluster on this machine: `DEFAULT_NODES`, or as many as its options need.

    `zones` and `weights` are the lengths of those options. `ClusterSpec` rejects the options that have a wrong type.
    """
    nodes = max(DEFAULT_NODES, zones, weights)
    if isinstance(autoscale, Autoscale):
        nodes = min(max(nodes, autoscale.low), autoscale.high)
    if isinstance(replicas, int):
        nodes = max(nodes, replicas)
    return nodes


def gets_one_shard(spec: ClusterSpec) -> bool:
    """Return whether a new cluster with this spec gets one shard instead of `MANY_SHARDS`."""
    if "shards" in spec.settings or spec.shard_map is not None:
        return False  # the user has chosen the number
    if spec.remote is not None or spec.autoscale is not None:
        return False
    return spec.nodes <= spec.replicas


def note_on_idle_nodes(spec: ClusterSpec, nodes: int, current_replicas: int | None = None) -> str | None:
    """Return a message if some of so many `nodes` would hold no data because the cluster has one shard.

    `current_replicas` takes the place of the spec's number, which `zkv admin set` may have changed.
    """
    replicas = current_replicas or spec.replicas
    if spec.settings.get("shards") != 1 or spec.shard_map is not None or nodes <= replicas:
        return None
    flag = f"--shards {MANY_SHARDS}"
    if spec.remote is not None:
        step = "copy the cluster into more shards with `zkv admin reshard`"
    elif spec.data_dir is None:
        step = f"start a new cluster with {flag} (in Python: shards={MANY_SHARDS})"
    else:
        step = f"run `zkv stop`, and then `zkv start {flag}` (in Python: shards={MANY_SHARDS}, reshard=True)"
    note = (
        f"the cluster has one shard and {counted(replicas, 'replica')}, so {nodes - replicas} of its {nodes} nodes "
        "will hold nothing unless another fails or is drained."
    )
    advisable = min(nodes, ClusterSettings().replicas)
    if replicas < advisable:
        note += f" To keep {advisable} replicas of each key, run `zkv admin set --replicas {advisable}`."
    return f"{note} To spread the keys over all nodes, {step}"
