"""Recommend adding or removing a node, based on the load that the nodes report.

The thresholds are far apart to prevent oscillation: after a node is added the cluster is far from idle, and a node is
not removed if that would overload the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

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
    nodes: Sequence[Member], loads: Mapping[int, Load], copies: Mapping[int, int], replicas: int
) -> dict[str, Any]:
    """Return the reply to the "advise" command.

    `nodes` are those that may hold shards, `copies` gives the number that each holds, and `replicas` is the configured
    number of copies per shard.
    """
    reported = [(node, loads[node.boot]) for node in nodes if node.boot in loads]
    if not reported or len(reported) < len(nodes):
        return _advice(
            "none", None, "not all nodes have reported their load yet", {"nodes": len(nodes), "heard": len(reported)}
        )
    busy = round(sum(load.busy_permille for _, load in reported) / len(reported))
    others = len(reported) - 1
    shared = round(busy * len(reported) / others) if others else None
    figures: dict[str, Any] = {
        "nodes": len(reported),
        "replicas": replicas,
        "busy_permille": busy,
        "busy_permille_with_one_less": shared,
        "bytes": sum(load.bytes for _, load in reported),
    }
    if busy > BUSY_PERMILLE:
        return _advice("add", None, f"the nodes are {busy / 10:g} % busy on average", figures)
    tight = min(reported, key=lambda one: _free_fraction(one[1]))
    free = max(0.0, _free_fraction(tight[1]))
    figures["least_free_permille"] = round(1000 * free)
    if free < MIN_FREE_FRACTION:
        part = f"only {100 * free:.0f} % of the memory available to {tight[0].name} is free"
        return _advice("add", None, part, figures)
    held = Counter({node.boot: copies.get(node.boot, 0) for node in nodes})
    least = min((node for node, _ in reported), key=lambda node: (held[node.boot], natural_order(node.name)))
    idle = (
        len(reported) > max(replicas, 1)
        and busy < IDLE_PERMILLE
        and shared is not None
        and shared < AFTER_DRAIN_PERMILLE
    )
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
