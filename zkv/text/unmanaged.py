"""Describe a cluster whose nodes respond while no manager does (`zkv.monitor.unmanaged`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zkv.core.manager.event_log import join_names
from zkv.core.text import one_line, short_version
from zkv.text.cluster import spans
from zkv.text.render import counted, table


def describe_service(shards: int, unserved: int, read_only: int) -> str:
    """Return one line that says how much of a cluster is served without its manager."""
    if unserved:
        return f"no manager responds, and {unserved} of {counted(shards, 'shard')} are NOT served"
    if read_only:
        return f"no manager responds, and {read_only} of {counted(shards, 'shard')} REFUSE writes (too few replicas)"
    return "no manager responds, but the nodes serve all keys"


def unmanaged_text(status: Mapping[str, Any], *, is_launched: bool) -> str:
    """Format the output of `zkv status`. `is_launched` says whether `zkv launch` can restart the manager."""
    unserved = status["unserved_shards"]
    service = describe_service(status["shards"], len(unserved), status["read_only_shards"])
    lines = [
        f"{status['health']}: {counted(status['shards'], 'shard')}, map version {short_version(status['map_version'])}",
        f"{service}: {spans(unserved)}" if unserved else service,
    ]
    silent = [node["name"] for node in status["nodes"] if node["state"] == "silent"]
    if silent:
        lines.append(f"no reply from {join_names(silent)}: every shard with a replica there waits for the manager")
    lines.append(
        "without a manager there is no failover, no node can join or return from a restart, and `zkv admin` can "
        "change nothing"
    )
    if is_launched:
        lines.append("what to do: run `zkv launch restart manager`; if that fails, read the manager's log")
    else:
        lines.append("what to do: start the manager with its state, or read its log if it runs; keep the nodes running")
    head = "node", "state", "endpoint", "primaries", "served", "secondaries"
    fields = "name", "state", "endpoint", "primaries", "served", "backups"
    rows = [tuple(node[field] for field in fields) for node in status["nodes"]]
    return "\n".join([*map(one_line, lines), "", table(head, rows)])
