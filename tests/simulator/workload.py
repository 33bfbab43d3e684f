"""The parameters of a run's workload. The seed chooses them, and parts and directed schedules adjust them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from zkv.core import operations
from zkv.core.protocol import wire

# Operations and values are chosen uniformly from these tuples, so repeating an item makes it more likely.
READS: Final = (*(operations.GET,) * 2, *(operations.GET_ANY,) * 3, operations.GET_STALE)
WRITES: Final = (
    *(operations.PUT,) * 5,
    *(operations.DELETE,) * 3,
    operations.PUT_IF_ABSENT,
    operations.PUT_IF_PRESENT,
    *(operations.PUT_IF_VERSION,) * 2,
    operations.DELETE_IF_VERSION,
    operations.GETSET,
)
EXPIRING_WRITES: Final = (
    *(operations.PUT,) * 6,
    *(operations.TOUCH,) * 2,
    operations.GETSET,
    operations.PUT_IF_PRESENT,
    operations.PUT_IF_ABSENT,
    operations.DELETE,
)
TTLS_MS: Final = (0, 50, 300, 300, 1000, 2500)
PIPELINE_OPS: Final = (operations.GET, operations.GET, *WRITES)
SCAN_MODES: Final = (wire.SCAN_KEYS, wire.SCAN_ENTRIES, wire.SCAN_FROZEN, wire.SCAN_FROZEN, wire.SCAN_COUNT)

WRITE: Final = 2
PIPELINE: Final = 5
EXPIRE: Final = 6
COUNT: Final = 7
APPEND: Final = 8
SCAN: Final = 10
"""Some of the kinds of calls, as indexes into `SimRun.kinds`."""


@dataclass
class SimulatedWorkload:
    """The keys that the clients of a run use, and the mix of their calls."""

    keys: list[str]
    counter_keys: list[str]
    log_keys: list[str]
    expiring_keys: list[str]
    timeout_scale: float
    """Factor for the timeouts of calls, which must be short if leases are."""
    pause_ms: float
    """Mean pause between two calls of one caller."""
    kinds: list[int]
    """The kinds of calls, as indexes into `SimRun.kinds`."""
    early_ack_share: float
    """The fraction of writes that request an early acknowledgement (SAFETY 27)."""
    callers: Sequence[int] = (1, 1, 2, 4)
    """The possible numbers of concurrent callers of a client."""
    pipeline_ops: Sequence[int] = PIPELINE_OPS
    read_share: float = 0.5
    """The fraction of calls on expiring keys that are reads."""
    expiring_writes: Sequence[int] = EXPIRING_WRITES
    ttls_ms: Sequence[int] = TTLS_MS
    scan_modes: Sequence[int] = SCAN_MODES
    extra_pause_ms: float = 0.0
    """Mean of a second pause, which schedules do not shorten. It leaves the processor time to the parts' clients."""
    padding: str = ""
    """Follows each value that is put."""
