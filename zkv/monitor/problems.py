"""Derive the conditions that need an operator, and that the cluster's health does not show. This module does no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any

from zkv.core.dates import is_notable
from zkv.core.manager.admin.health import starting_shards
from zkv.monitor.observer import View


def problems(status: Mapping[str, Any]) -> dict[str, bool]:
    """Return whether a STATUS shows each kind of problem. A mere consequence of another condition does not count."""
    layout = status["layout"]
    diverged = bool(status.get("diverged"))
    is_unavailable = diverged or status["lost_shards"]
    has_other_cause = is_unavailable or starting_shards(status) or status["health"] == "forming"
    is_replicated = status["replicas"] > 1 and not status["short_shards"] and not status["withheld_shards"]
    has_vital_domain = any(len(stakes) > 1 and stakes[0]["lost_shards"] for stakes in status["stakes"].values())
    versions = {status["version"], *(node["version"] for node in status["nodes"] if node["state"] == "up")}
    has_bad_layout = False
    if layout:
        has_bad_layout = bool(layout["refused"] or (layout["warnings"] and not status["withheld_shards"]))
    return {
        "manager_waiting": bool(status["recovery"]) and not has_other_cause,
        "diverged": diverged,
        "foreign_nodes": bool(status["visitors"]),
        "time_offset": is_notable(status["time_offset_s"]),
        "placement_file": has_bad_layout,
        "not_spread": is_replicated and has_vital_domain and not status["moving"]["shards"],
        "mixed_versions": len(versions - {None, ""}) > 1,
    }


def unevictable_bytes(view: View) -> dict[str, int]:
    """Estimate the memory that neither eviction nor overflow can free, for each node that is up, by name.

    A census covers only primary shards, so each replica counts like the average shard of its primary. Without a census,
    the cluster's eviction policy decides for all keys.
    """
    total: defaultdict[int, float] = defaultdict(float)
    evictable: defaultdict[int, float] = defaultdict(float)
    for replicas, shards in Counter(shard.replicas for shard in view.map.shards).items():
        census = view.usage.get(f"{replicas[0]:016x}", {}).get("census")
        if census and census["memory_bytes"]:
            for boot in replicas:
                total[boot] += census["memory_bytes"] * shards / census["shards"]
                evictable[boot] += census["evictable_bytes"] * shards / census["shards"]
    found = {}
    for node in view.status.get("nodes", ()):
        if node["state"] == "up":
            boot = int(node["boot"], 16)
            part = evictable[boot] / total[boot] if total[boot] else float(view.status["eviction"] != "none")
            used = view.reports.get(node["boot"], {}).get("lasting_bytes", node["bytes"] - node["loose_bytes"])
            found[node["name"]] = max(0, round(used * (1 - part)))
    return found
