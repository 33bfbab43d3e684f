"""Recommend adding or removing a node, based on the load that the nodes report.

The thresholds are far apart to prevent oscillation: after a node is added the cluster is far from idle, and a node is
not removed if that would overload the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any, Final

from zkv.core.manager.admin.full_nodes import describe_remedy
from zkv.core.placement.initial import natural_order
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import Member

BUSY_PERMILLE: Final = 750
"""Average utilization above which a node should be added."""
IDLE_PERMILLE: Final = 200
"""Average utilization below which a node may be removed."""
AFTER_DRAIN_PERMILLE: Final = 500
"""A node is removed only if the average utilization would stay below this."""
MIN_FREE_FRACTION: Final = 0.15
"""Fraction of its memory that a node should keep free."""


def advise(
    nodes: Sequence[Member],
    loads: Mapping[int, Load],
    copies: Mapping[int, int],
    replicas: int,
    full: Mapping[int, Mapping[str, Any]] | None = None,
    joint_nodes: int = 0,
) -> dict[str, Any]:
    """Return the reply to the "advise" command.

    `nodes` are those that may hold shards, `copies` gives the number that each holds, and `replicas` is the configured
    number of copies per shard. `full` is the result of `explain_full_nodes`. With up to `joint_nodes` nodes, the
    shards are joint, so that one node does the work of all primaries.
    """
    reported = [(node, loads[node.boot]) for node in nodes if node.boot in loads]
    if not reported or len(reported) < len(nodes):
        return _advice(
            "none", None, "not all nodes have reported their load yet", {"nodes": len(nodes), "heard": len(reported)}
        )
    busy = round(sum(load.busy_permille for _, load in reported) / len(reported))
    others = len(reported) - 1
    sharing = 1 if others <= joint_nodes else others
    shared = round(busy * len(reported) / sharing) if others else None
    figures: dict[str, Any] = {
        "nodes": len(reported),
        "replicas": replicas,
        "busy_permille": busy,
        "busy_permille_with_one_less": shared,
        "bytes": sum(load.bytes for _, load in reported),
    }
    if busy > BUSY_PERMILLE:
        return _advice("add", None, f"the nodes are {busy / 10:g} % busy on average", figures)
    busiest = max(load.busy_permille for _, load in reported)
    if len(reported) <= joint_nodes and busiest > BUSY_PERMILLE:
        return _advice("add", None, f"the primary of the joint shards is {busiest / 10:g} % busy", figures)
    by_free = sorted(((max(0.0, _free_fraction(load)), node) for node, load in reported), key=itemgetter(0))
    figures["least_free_permille"] = round(1000 * by_free[0][0])
    undividable = {boot: why for boot, why in (full or {}).items() if why["cause"] != "data"}
    # A node that one shard fills is considered last, because a new node may still relieve the others.
    for free, node in sorted(by_free, key=lambda pair: pair[1].boot in undividable):
        if free < MIN_FREE_FRACTION:
            reason = f"only {100 * free:.0f} % of the memory available to {node.name} is free"
            if node.boot in undividable:
                figures["full_node"] = undividable[node.boot]
                return _advice("none", None, f"{reason}: {describe_remedy(undividable[node.boot])}", figures)
            return _advice("add", None, reason, figures)
    held = Counter({node.boot: copies.get(node.boot, 0) for node in nodes})
    least = min((node for node, _ in reported), key=lambda node: (held[node.boot], natural_order(node.name)))
    has_spare_node = len(reported) > max(replicas, 1)
    others_would_cope = shared is not None and shared < AFTER_DRAIN_PERMILLE
    idle = has_spare_node and busy < IDLE_PERMILLE and others_would_cope
    if idle and _has_room(loads[least.boot], [load for node, load in reported if node is not least]):
        reason = f"the nodes are {busy / 10:g} % busy on average, and would be {(shared or 0) / 10:g} % with one fewer"
        return _advice("drain", least.name, reason, figures)
    return _advice("none", None, "the nodes are neither too busy nor idle enough to remove one", figures)


def _advice(advice: str, node: str | None, reason: str, figures: dict[str, Any]) -> dict[str, Any]:
    return {"advice": advice, "node": node, "reason": reason, "figures": figures}


def _free_fraction(load: Load) -> float:
    """Return the free fraction of a node's memory, measured against its host or its limit, whichever gives less; 1 if
    unknown.
    """
    free = load.free_bytes / (load.free_bytes + load.rss_bytes) if load.rss_bytes and load.free_bytes else 1.0
    return min(free, 1 - load.bytes / load.limit_bytes) if load.limit_bytes else free


def _has_room(leaving: Load, others: Sequence[Load]) -> bool:
    """Return whether one node's data fits on the others while `MIN_FREE_FRACTION` of their memory stays free."""
    share = max(leaving.bytes, leaving.rss_bytes) / len(others)
    more = leaving.bytes / len(others)
    if any(load.bytes + more > (1 - MIN_FREE_FRACTION) * load.limit_bytes for load in others if load.limit_bytes):
        return False
    return all(
        load.free_bytes - share >= MIN_FREE_FRACTION * (load.free_bytes + load.rss_bytes)
        for load in others
        if load.rss_bytes and load.free_bytes
    )
