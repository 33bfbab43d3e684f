"""What those who strike a node on purpose see to first, so that trying it out costs no key."""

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
    """Two that each find a healthy cluster could take both copies of a shard. So look and strike in this block, within
    `LOCK_TTL_S`. Raises UsageError if another is in it."""
    if not (lock := kv.put(LOCK_KEY, "", if_absent=True, ttl_s=LOCK_TTL_S)):
        raise UsageError(f"another drill is striking a node: wait for it, {LOCK_TTL_S:g} s at most")
    try:
        yield
    finally:
        with suppress(ZkvError):
            kv.delete(LOCK_KEY, if_version=lock.version)


def check_spare_memory(status: Mapping[str, Any]) -> None:
    """Raises UsageError if the healing would evict keys, or have writes refused."""
    if status["memory"]["fits_after_loss"] is False:
        cost = "writes would be refused" if status["eviction"] == "none" else "keys would be evicted"
        raise UsageError(f"the other nodes may have no room for its copies, and {cost}: add a node first")
