"""Determine which safety rules (docs/internals/safety.md) a run has exercised.

A rule matters only in certain situations, and the simulator counts how often each arises. A run without them would also
pass if the rule were not implemented. A run therefore *exercises* a rule only if all of the rule's counters are
nonzero.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

RULE_COUNTERS: Final[dict[int, tuple[str, ...]]] = {
    1: ("takeovers", "backfills reported"),
    2: ("node restarts",),
    3: ("fenced batches",),
    4: ("network partitions", "old routes refused"),
    5: ("held reads", "node crashes"),
    6: ("fenced entries",),
    7: ("batches out of order", "streams that changed connection"),
    8: ("held reads",),
    9: ("conditions that failed", "takeovers"),
    10: ("delete operations requested", "backfills reported"),
    11: ("lease expiries",),
    12: ("takeovers from a live primary",),
    13: ("read leases returned",),
    14: ("replica reads",),
    15: ("takeovers that wait",),
    16: ("takeovers with a lagging replica",),
    17: ("tails adopted",),
    18: ("held replies demoted",),
    19: ("old routes refused", "epochs skipped"),
    20: ("backfills started", "demotions"),
    21: ("chunks received",),
    22: ("backfills reported", "faults during a backfill"),
    23: ("backfills reported", "retries found"),
    24: ("retries found", "overtaken operations", "direct requests repeated", "requests behind an earlier write"),
    25: ("calls failed", "duplicate requests"),
    26: ("late requests",),
    27: ("writes acknowledged early",),
    28: ("entries expired", "entries found expired on access"),
    29: ("lease expiries", "takeovers that wait"),
    30: ("managers with an old state", "managers without a state", "second managers started"),
    31: ("manager pauses",),
    32: ("node crashes", "nodes that stopped responding permanently"),
    33: ("shards reset",),
    34: ("crashes of all nodes", "nodes restarted with data"),
    35: ("crashes of all nodes", "nodes restarted with data"),
    36: ("nodes started from a copied disk",),
    37: ("power failures",),
    38: ("forbidden frames",),
    39: ("leaders deposed", "changes of former leaders refused"),
    40: ("swaps applied after a timeout",),
    41: ("suffixes applied", "appends sent whole to learners", "chains compacted", "suffixes replayed without a base"),
    42: ("atomic operations requested", "transactions committed", "takeovers"),
    43: ("attempts after a conflict", "attempts that locked first", "functions that raised"),
    44: ("requests that waited for a lock", "locked keys seen expired"),
    45: ("reads seen waiting for a lock", "scans beside transactions"),
    46: ("transactions aborted by nodes", "intents discarded by nodes"),
    47: ("intents applied by nodes", "takeovers"),
    48: ("transactions with an unknown outcome", "retries found"),
    49: ("bank totals checked in dumps", "shards copied for dumps", "writes held for dumps", "dump moments checked"),
    50: ("transactions on collections", "results compared with the model", "takeovers"),
    51: ("members collected", "takeovers", "backfills reported"),
    52: ("items popped", "retries found"),
    53: ("claims lost",),
    54: ("ids of streams compared", "stream entries delivered", "followers behind the trimmed entries", "takeovers"),
    55: ("watch events delivered by shared waits", "tokens advanced by marks", "shared waits that ended in doubt"),
    56: ("calls of users served", "calls of users refused"),
    57: ("user-remove commands confirmed", "user-revoke commands confirmed", "tables of users recovered from nodes"),
    58: ("waits for a turn", "crowds checked", "requests that waited for a lock"),
    59: ("writes in a namespace in braces", "transactions committed", "takeovers"),
    60: (
        "entries evicted for a quota",
        "writes refused for a quota",
        "policies removed",
        "tables of policies recovered from nodes",
        "totals of a namespace compared",
    ),
    61: ("entries handled by groups", "entries delivered again", "claims of groups lost", "takeovers"),
    62: (
        "entries that a group has lost",
        "pending entries removed",
        "entries trimmed once they were handled",
        "counts of groups compared",
    ),
    63: ("reads served from a cache", "writes that waited for caches"),
    64: ("reads served from a cache", "cached keys recalled"),
    65: ("generations of cache leases ended", "takeovers that waited for caches"),
    66: ("reads served from a cache", "writes of caching clients with an unknown outcome"),
    67: ("copies set aside", "disks lost", "stale copies loaded"),
    68: (
        "commit groups of several members",
        "commit groups merged",
        "commit groups that took over locks",
        "commit groups that a member has left",
        "members of commit groups with an error",
        "commit groups with drafts",
        "commit groups with a member that only reads",
    ),
    69: ("writes dropped after their clients left",),
    70: ("paused WALs resumed", "nodes suspended", "exits after a disk error"),
    71: ("disks filled", "writes after a full disk"),
    72: ("planned stops", "handovers confirmed"),
    73: ("bank totals checked in dumps", "dump moments checked"),  # the launcher's part is not simulated
    74: ("replicas raised", "replicas lowered", "min_in_sync raised", "min_in_sync lowered"),
    75: ("clients started without a manager", "failovers followed without a manager"),
    76: ("joint steps", "shards parted", "shards gathered"),
}
"""Rule number -> the names of its counters in `SimCluster.counters`."""


def exercised_rules(counters: Mapping[str, int]) -> list[int]:
    """Return the numbers of the rules whose counters are all nonzero."""
    return [rule for rule, names in RULE_COUNTERS.items() if all(counters.get(name) for name in names)]
