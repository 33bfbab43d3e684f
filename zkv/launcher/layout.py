"""Chooses the number of nodes of a new cluster and whether its shards are joint, if the user does not.

The defaults in `ClusterSettings` are not affected. They apply to a manager that is started by hand, which cannot know
where its nodes will run, and to stored clusters, whose plans omit the settings that have those values.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from zkv.core.settings import ClusterSettings
from zkv.launcher.spec import Autoscale, ClusterSpec

DEFAULT_NODES: Final = 3
GROWN_SETTINGS: Final[dict[str, Any]] = {"shards": ClusterSettings().shards, "joint_shards": "auto"}
"""What a start gives to a cluster that has outgrown its one shard."""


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


def gets_joint_shards(spec: ClusterSpec) -> bool:
    """Return whether a new cluster gets `joint_shards` "auto". On one machine, spreading gains little speed."""
    if "shards" in spec.settings or "joint_shards" in spec.settings or spec.shard_map is not None:
        return False  # the user has chosen the layout
    return spec.remote is None and spec.autoscale is None


def outgrows_one_shard(spec: ClusterSpec, previous: Mapping[str, Any]) -> bool:
    """Return whether a start of the `previous` cluster has nodes that it can use only with `GROWN_SETTINGS`."""
    if spec.settings.get("shards") != 1 or "shards" in spec.given_numbers:
        return False
    if spec.remote is not None or spec.shard_map is not None or spec.restore:
        return False
    if "options" not in previous or previous.get("resizing"):
        return False  # this start must first complete an earlier one
    most_nodes = spec.nodes if spec.autoscale is None else max(spec.nodes, spec.autoscale.high)
    return most_nodes > spec.replicas


def note_on_one_shard(spec: ClusterSpec, nodes: int, replicas: int) -> str | None:
    """Return the step after which so many `nodes` all hold data, if the cluster's one shard prevents that."""
    if spec.settings.get("shards") != 1 or spec.shard_map is not None or nodes <= replicas:
        return None
    shards = GROWN_SETTINGS["shards"]
    if spec.remote is not None:
        step = "copy the cluster into more shards with `zkv admin reshard`"
    elif spec.data_dir is None:
        step = "start a new cluster"
    else:
        step = f"run `zkv stop`, and then `zkv start --shards {shards}` (in Python: shards={shards}, reshard=True)"
    return f"the cluster has one shard, which only {replicas} of its {nodes} nodes can hold. To use them all, {step}"
