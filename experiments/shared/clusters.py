"""Start the clusters of experiments whose figures depend on the durability."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any, Final

from zkv import LocalCluster

UNSYNCED: Final[dict[str, Any]] = {"durability": "process", "secure": False}
"""The options of a cluster that logs each write and syncs once a second, like Redis with `appendfsync everysec`."""


@contextmanager
def stored_cluster(
    nodes: int, replicas: int, *, shards: int = 1024, secret: bool = False, **options: Any
) -> Iterator[LocalCluster]:
    """Run a cluster on a temporary data directory, by default with each write on disk. Only `secret` encrypts."""
    with (
        TemporaryDirectory(prefix="zkv-experiment-") as data_dir,
        LocalCluster(nodes, replicas, shards=shards, data_dir=data_dir, secure=secret, **options) as cluster,
    ):
        yield cluster
