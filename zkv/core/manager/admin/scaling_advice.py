"""Advises whether a cluster needs more nodes or fewer, by the load that its nodes report (pure).

The thresholds leave a wide band in which nothing is advised, so that nobody adds and removes nodes in turn: after a
node was added the others are far from idle, and no node is removed whose work would make the others busy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from zkv.core.placement.initial import natural_order
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import Member

BUSY_PERMILLE: Final = 750
"""More than this on average is too busy."""
IDLE_PERMILLE: Final = 200
"""Less than this on average is idle."""
AFTER_DRAIN_PERMILLE: Final = 500
"""After a removal the average must stay below this."""
MIN_FREE_FRACTION: Final = 0.15
"""A node needs at least this part of its memory free."""


def advise(
    nodes: Sequence[Member], loads: Mapping[int, Load], copies: Mapping[int, int], replicas: int
) -> dict[str, Any]:
    """The answer to the "advise" verb.

    `nodes`: those that may hold shards; `copies`: how many each holds; `replicas`: how many each shard is to have.
    """
    reported = [(node, loads[node.boot]) for node in nodes if node.boot in loads]
    if not reported or len(reported) < len(nodes):
        return _advice(
            "none", None, "not every node has told its load yet", {"nodes": len(nodes), "heard": len(reported)}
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
        return _advice("add", None, f"the nodes are busy for {busy / 10:g} % of the time on average", figures)
    tight = min(reported, key=lambda one: _free_fraction(one[1]))
    free = max(0.0, _free_fraction(tight[1]))
    figures["least_free_permille"] = round(1000 * free)
    if free < MIN_FREE_FRACTION:
        part = f"{100 * free:.0f} % of the memory that {tight[0].name} could have is free"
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
        reason = f"busy for {busy / 10:g} % of the time on average, and with one less for {(shared or 0) / 10:g} %"
        return _advice("drain", least.name, reason, figures)
    return _advice("none", None, "the nodes are neither too busy nor idle enough to do with one less", figures)


def _advice(advice: str, node: str | None, reason: str, figures: dict[str, Any]) -> dict[str, Any]:
    return {"advice": advice, "node": node, "reason": reason, "figures": figures}


def _free_fraction(load: Load) -> float:
    """The free part of a node's memory, by what its machine has left or by its limit, whichever is less; 1 if
    unknown."""
    free = load.free_bytes / (load.free_bytes + load.rss_bytes) if load.rss_bytes and load.free_bytes else 1.0
    return min(free, 1 - load.bytes / load.limit_bytes) if load.limit_bytes else free


def _has_room(leaving: Load, others: Sequence[Load]) -> bool:
    """Whether the data of one node fits into the others, with `MIN_FREE_FRACTION` of their memory left free."""
    share = max(leaving.bytes, leaving.rss_bytes) / len(others)
    more = leaving.bytes / len(others)
    if any(load.bytes + more > (1 - MIN_FREE_FRACTION) * load.limit_bytes for load in others if load.limit_bytes):
        return False
    return all(
        load.free_bytes - share >= MIN_FREE_FRACTION * (load.free_bytes + load.rss_bytes)
        for load in others
        if load.rss_bytes and load.free_bytes
    )
