"""The events that must occur in a run of many seeds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from tests.simulator.checks.in_step import FAST_PATH_COUNTERS, QUIET_COUNTERS
from tests.simulator.checks.rule_coverage import RULE_COUNTERS
from tests.simulator.composition import BULK, PARTS
from tests.simulator.defragmenter import DEFRAGMENTED
from tests.simulator.direct import DIRECT_COUNTERS
from tests.simulator.newcomers import NEWCOMER_COUNTERS
from tests.simulator.processes import op_counter
from tests.simulator.variants import limiter_run, transaction_run
from zkv.core import operations

REQUIRED_COUNTERS: Final = (
    "calls on the fast path",
    "calls completed on the fast path",
    "requests of fast batches",
    *FAST_PATH_COUNTERS.values(),
    *QUIET_COUNTERS.values(),
    *DIRECT_COUNTERS,
    *NEWCOMER_COUNTERS,
    DEFRAGMENTED,
    "long values",
    "managers restarted without a reboot",
    "overtaken operations",
    "stale reads",
    "scans",
    "shards read by multi-shard scans",
    "hedges",
    "retries",
    "conditions that failed",
    "takeovers",
    "takeovers with a lagging replica",
    "tails adopted",
    "retransmissions",
    "lease expiries",
    "fenced entries",
    "fenced batches",
    "demotions",
    "held reads",
    "held replies demoted",
    "replica reads",
    "retries found",
    "late requests",
    "manager crashes",
    "node crashes",
    "node pauses",
    "node restarts",
    "network partitions",
    "node joins",
    "nodes drained",
    "backfills started",
    "backfills reported",
    "faults during a backfill",
    "chunks received",
    "shards reset",
    "requests deferred",
    "writes acknowledged early",
    "partitioned backups removed",
    "entries expired",
    "entries found expired on access",
    "entries evicted",
    "writes refused at the memory limit",
    "watch events delivered",
    "watches lost",
    *RULE_COUNTERS[55],
    *RULE_COUNTERS[74],
    "frozen scans restarted",
    "idle periods ended by clients",
    "read leases returned",
    "epochs skipped",
    "duplicate requests",
    "old routes refused",
    "managers with an old state",
    "managers without a state",
    "faults between the commit and the publication of a map",
    "faults between the chunks and the report of a backfill",
    "faults during a takeover",
    "faults at the renewal or expiry of a lease",
    "takeovers that wait",
    "takeovers from a live primary",
    "second managers started",
    "frames refused by a full work queue",
    "nodes that stopped responding permanently",
    *(
        op_counter(op)
        for op in operations.TABLE
        if op not in (*limiter_run.OPS, *transaction_run.OPS, *operations.DUMP_CONTROL, operations.RENEW)
        and op != operations.REPLACE
        and operations.TABLE[op].kind not in ("usage", "queue list", "cached read", "hold")
    ),
)
"""Counters that must be nonzero after many seeds. Otherwise the run has not tested what it is meant to test."""


def required_counters(names: Sequence[str]) -> list[str]:
    """Return the counters that are required if every seed has these parts.

    A fixed combination requires none, because one part can rule out the events of another, as disks do evictions.
    """
    if BULK in names:
        return ["runs with much data"]
    if len(set(names) - {"cached"}) > 1:
        return []
    is_standard = set(names) <= {"dumps", "cached"}  # the other parts displace some of the standard workload
    of_parts = [counter for name in names for counter in PARTS[name].required_counters]
    return [*REQUIRED_COUNTERS, *of_parts] if is_standard else of_parts


def missing_counters(counters: Counter[str], kinds: Sequence[str] = REQUIRED_COUNTERS) -> list[str]:
    """Return the counters in `kinds` that stayed at zero."""
    return [kind for kind in kinds if not counters[kind]]
