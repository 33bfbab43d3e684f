"""Find the respects in which a cluster is weaker than one with the default settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zkv.core.settings import default_in_sync


def weaknesses(status: Mapping[str, Any]) -> list[str]:
    """Return the field "weaker" of STATUS, given its other fields."""
    nodes = [node for node in status["nodes"] if node["state"] == "up"]
    applies = {
        "in_memory": any(not node["disk"] and not node["disk_trouble"] for node in nodes),
        "durability": any(node["durability"] == "process" for node in nodes),
        "min_in_sync": status["min_in_sync"] < default_in_sync(status["replicas"]),
        "ack": status["ack"] != "all",
        "on_loss": status["on_loss"] != "keep",
        "no_secret": not status["secrets"],
    }
    return [name for name in applies if applies[name]]
