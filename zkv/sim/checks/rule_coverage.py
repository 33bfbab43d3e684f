"""Determine which safety rules (docs/internals/safety.md) a run has exercised.

A rule matters only in certain situations, and the simulator counts how often each arises. A run without them would also
pass if the rule were not implemented. A run therefore *exercises* a rule only if all of the rule's counters are
nonzero.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

RULE_COUNTERS: Final[dict[int, tuple[str, ...]]] = {
    1: ("takeovers", "fills reported"),
    2: ("node restarts",),
    3: ("fenced batches",),
    4: ("cuts", "old routes refused"),
    5: ("held reads", "node crashes"),
    6: ("fenced entries",),
    7: ("batches out of order", "streams that changed connection"),
    8: ("held reads",),
    9: ("conditions that failed", "takeovers"),
    10: ("clients asked for delete", "fills reported"),
    11: ("lease expiries",),
    12: ("takeovers from the living",),
    13: ("read leases returned",),
    14: ("replica reads",),
    15: ("takeovers that wait",),
    16: ("reconciles with a tail",),
    17: ("tails adopted",),
    18: ("held replies demoted",),
    19: ("old routes refused", "epochs skipped"),
    20: ("fills begun", "demotions"),
    21: ("chunks taken",),
    22: ("fills reported", "fills struck"),
    23: ("fills reported", "retries found"),
    24: ("retries found", "overtaken operations", "direct requests repeated"),
    25: ("calls failed", "duplicate requests"),
    26: ("late requests",),
    27: ("writes acknowledged early",),
    28: ("entries expired", "expiries met"),
    29: ("lease expiries", "takeovers that wait"),
    30: ("managers with an old state", "managers without a state", "second managers"),
    31: ("manager pauses",),
    32: ("node crashes", "nodes silent for good"),
    33: ("shards reset",),
    34: ("full stops", "nodes back with data"),
    35: ("full stops", "nodes back with data"),
    36: ("machines copied",),
    37: ("machines that ended",),
    38: ("forbidden frames",),
    39: ("leaders deposed", "changes of former leaders refused"),
    40: ("swaps done without an answer",),
    41: ("suffixes applied", "appends sent whole to learners", "chains compacted", "suffixes replayed without a base"),
    42: ("clients asked for atomic", "transactions committed", "takeovers"),
    43: ("attempts after a conflict", "attempts that locked first", "functions that raised"),
    44: ("requests that waited for a lock", "locked keys seen expired"),
    45: ("reads seen waiting for a lock", "scans beside transactions"),
    46: ("transactions aborted by nodes", "intents discarded by nodes"),
    47: ("intents applied by nodes", "takeovers"),
    48: ("transactions with an unknown outcome", "retries found"),
    49: ("bank totals checked in dumps", "shards copied for dumps"),
    50: ("transactions on collections", "results compared with the model", "takeovers"),
    51: ("members collected", "takeovers", "fills reported"),
    52: ("items popped", "retries found"),
    53: ("claims lost",),
}
"""Rule number -> the names of its counters in `SimCluster.counters`."""


def exercised_rules(counters: Mapping[str, int]) -> list[int]:
    """Return the numbers of the rules whose counters are all nonzero."""
    return [rule for rule, names in RULE_COUNTERS.items() if all(counters.get(name) for name in names)]
