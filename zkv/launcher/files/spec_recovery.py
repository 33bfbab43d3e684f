"""Rebuilds the spec of a stopped cluster from its other files, if `plan.json` is lost or cannot be trusted."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from zkv.core.cluster_version import chosen_settings
from zkv.core.settings import ClusterSettings
from zkv.errors import ZkvError
from zkv.launcher.spec import MANAGER, NodeTraits
from zkv.runtime.wal.node_directory import recorded_starts
from zkv.runtime.wal.node_options import read_options


def traits_of(node: Path) -> NodeTraits:
    """Return the zone, weight and memory limit that a node has recorded."""
    options = read_options(node)
    return NodeTraits() if options is None else NodeTraits(options.zone, options.weight, options.memory_limit_bytes)


def rebuild_spec_fields(data_dir: Path, nodes: list[Path]) -> dict[str, Any]:
    """Return the fields of the spec that can be recovered from the manager's state and the node directories."""
    defaults = ClusterSettings().to_wire()
    known = _settings(data_dir, nodes)
    special = {name: value for name, value in known.items() if value != defaults.get(name, value)}
    fields: dict[str, Any] = {"settings": {name: special[name] for name in special.keys() - {"nodes", "replicas"}}}
    if known:
        fields["replicas"] = known["replicas"]
    options = list(filter(None, map(read_options, nodes)))
    if options:
        secret = next((node_options.secret for node_options in options if node_options.secret), "")
        weights = tuple(node_options.weight for node_options in options)
        fields |= {
            "durability": options[0].durability,
            "zones": tuple(dict.fromkeys(node_options.zone for node_options in options if node_options.zone)),
            "weights": weights if set(weights) != {1.0} else (),
            "secure": bool(secret),
            "secret": "" if secret in ("", "secret") else str(data_dir / secret),
        }
    return fields


def _settings(data_dir: Path, nodes: list[Path]) -> dict[str, Any]:
    from zkv.runtime.wal.verify import stored_state

    stored = stored_state(data_dir / MANAGER)
    if stored is not None and stored.map.version:
        return dict(stored.settings.settled().to_wire())
    for node in nodes:
        with suppress(ZkvError, OSError, ValueError):
            for cluster, settings in recorded_starts(node):
                if cluster:
                    return dict(chosen_settings(settings).settled().to_wire())
    return {}
