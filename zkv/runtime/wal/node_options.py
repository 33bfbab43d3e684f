"""Record a node's own options in its data directory.

A launcher rebuilds the cluster's spec from these files if its `plan.json` is lost or damaged.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Final, NamedTuple

from zkv.core.settings import NodeConfig

FILE_NAME: Final = "options.json"
VERSION: Final = 1


class NodeOptions(NamedTuple):
    """The options with which a node was last started."""

    zone: str
    weight: float
    memory_limit_bytes: int | None
    durability: str
    secret: str
    """The path of the secret file, or "" if there is none. A file next to the data directory is stored by name only."""


def encode_options(config: NodeConfig) -> str:
    """Return the content of the file for a node with a data directory."""
    secret = os.path.abspath(config.secret) if config.secret else ""
    if secret and Path(secret).parent == Path(os.path.abspath(config.data_dir or "")).parent:
        secret = Path(secret).name
    options = NodeOptions(config.zone or "", config.weight, config.memory_limit_bytes, config.durability, secret)
    return json.dumps({"version": VERSION, **options._asdict()})


def read_options(directory: Path) -> NodeOptions | None:
    """Return the options in a node's directory; None if they are missing or unreadable."""
    try:
        stored = json.loads((directory / FILE_NAME).read_bytes())
        if stored["version"] != VERSION:
            return None
        return NodeOptions(*(stored[name] for name in NodeOptions._fields))
    except (OSError, ValueError, TypeError, LookupError):
        return None
