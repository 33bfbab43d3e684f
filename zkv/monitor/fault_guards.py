"""Checks that `zkv admin drill` and the web page make before they inject a fault, so that it cannot lose keys."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from zkv.client import Client
from zkv.errors import UsageError, ZkvError

LOCK_KEY: Final = "zkv:drill"
LOCK_TTL_S: Final = 150.0


@contextmanager
def fault_lock(kv: Client) -> Iterator[None]:
    """Hold the cluster-wide lock for fault injection. Raises UsageError if another client holds it.

    Without the lock, two callers could each find the cluster healthy and then take down both replicas of a shard. The
    caller must check the cluster and inject the fault inside the block, within `LOCK_TTL_S`.
    """
    lock = kv.put(LOCK_KEY, "", if_absent=True, ttl_s=LOCK_TTL_S)
    if not lock:
        raise UsageError(f"another drill is in progress: wait for it to finish (at most {LOCK_TTL_S:g} s)")
    try:
        yield
    finally:
        with suppress(ZkvError):
            kv.delete(LOCK_KEY, if_version=lock.version)


def check_spare_memory(status: Mapping[str, Any]) -> None:
    """Raise UsageError if re-replication after the loss of a node could evict keys or cause writes to be refused."""
    if status["memory"]["fits_after_loss"] is False:
        cost = "writes would be refused" if status["eviction"] == "none" else "keys would be evicted"
        raise UsageError(f"the other nodes may lack the memory for this node's replicas, and {cost}: add a node first")
