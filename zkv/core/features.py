"""Name the messages, operations and formats that were added after the first release of protocol 9.

Every node announces the features that it supports. The manager enables a feature once all members support it
(`zkv.core.manager.membership.feature_negotiation`), and no process uses a feature before that. Processes of different
releases can therefore share a cluster during an upgrade.

To add a feature, name it here, list it in `SUPPORTED` and in docs/internals/protocol.md, and guard its use: a node
checks the `features` of its link to the manager, and an operation or a verb names its feature in its table
(docs/internals/extending.md). The names are stored and sent, so their meaning must never change.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

WAL_3: Final = "wal-3"
"""Nodes convert their data directories to format 3, which zkv 0.1 cannot open."""
INCR_OPTIONS: Final = "incr-options"
"""Nodes execute the operations INCR_WITH_TTL and INCR_IF_PRESENT."""
KEEP_TTL: Final = "keep-ttl"
"""Nodes execute the operation PUT_KEEPING_TTL."""
KIND_AND_VALUE: Final = "kind-and-value"
"""Nodes execute the operations KIND, PUT_VALUE and PUT_VALUE_IF_PRESENT."""
APPEND_SUFFIX: Final = "append-suffix"
"""Primaries send `SuffixesPart`, and nodes write it to a WAL of format 3."""
TRANSACTIONS: Final = "transactions"
"""Nodes store tuple keys, and execute RANGE and the steps of transactions."""
COLLECTIONS: Final = "collections"
"""Nodes store collections, and execute the operations on them."""
DRAFTS: Final = "drafts"
"""Nodes execute the operation DRAFT."""
NAMESPACE_DUMPS: Final = "namespace-dumps"
"""Nodes take the prefix in a dump's scan for a namespace."""
QUEUE_VIEWS: Final = "queue-views"
"""Nodes execute the operation QUEUES, and the verbs `queue.summary` and `queue.jobs`."""
NAMED_JOBS: Final = "named-jobs"
"""Nodes execute the verbs `queue.add`, `queue.get` and `queue.cancel`."""
JOB_LANES: Final = "job-lanes"
"""Primaries store delayed and taken jobs by priority (`zkv.core.node.collections.job_lines`)."""
HOME_FINISHES: Final = "home-finishes"
"""The home finishes the participants of a transaction as soon as it is committed, and a PREPARE may name `decided`."""
FULL_COLLECTIONS: Final = "full-collections"
"""Nodes store sets and deques with gaps, and execute SERIES, READ_SERIES, and calls with a TTL or an operand."""
SHARED_WAITS: Final = "shared-waits"
"""Nodes execute the operation POLL."""
STREAMS: Final = "streams"
"""Nodes store streams, and execute their verbs."""
USERS: Final = "users"
"""Nodes keep the table of users, and enforce it."""
INTEGER_INCR: Final = "integer-incr"
"""Nodes execute the operation INCR_INTEGER and the verb `hash.incr_integer`."""
RESOLVE_RELAYS: Final = "resolve-relays"
"""The manager and the members pass on a RESOLVE for another node, and RESOLVE has the verb KEEP."""
GATEWAY_CALLS: Final = "gateway-calls"
"""Nodes execute the operands and verbs that the gateway of zkv 0.4 needs."""
GATEWAY_CALLS_2: Final = "gateway-calls-2"
"""Nodes execute INCR_DECIMAL, `hash.incr_decimal` and `set.pop_at`, and TTL with the operand `ttls.EXPIRY`."""
QUOTAS: Final = "quotas"
"""Nodes keep the table of the policies of namespaces, and enforce it."""
QUOTA_TALLIES: Final = "quota-tallies"
"""Primaries ask each other for the size of a namespace (`zkv.core.node.memory.tallies`), a GRANT may have
`spare_bytes`, and a step may have `is_move`."""
QUOTA_BIDS: Final = "quota-bids"
"""A TALLY_PULL may ask the other primaries to give up unused room."""
ONE_SHARD: Final = "one-shard-namespaces"
"""Nodes keep all keys of a namespace in braces in one shard (`zkv.core.shardmap.shard_of`)."""
GROUPS: Final = "consumer-groups"
"""Nodes store the consumer groups of streams, execute their verbs, and hold the waits of their workers."""
JOB_CAUSES: Final = "job-causes"
"""Nodes store why the last attempt at a job of a queue has failed."""
CACHED_READS: Final = "cached-reads"
"""Nodes execute CACHED_GET and CACHED_EXISTS, and a new primary waits for the leases that its predecessor gave."""
REPLACEMENTS: Final = "replacements"
"""Nodes execute the operations REPLACE and ROOM."""
FLUSH_POSITIONS: Final = "flush-positions"
"""Nodes execute the operation POSITION, and honour `wire.WITH_VERSIONS` in a scan."""
OPEN_FLUSHES: Final = "open-flushes"
"""Nodes execute BEGIN_FLUSH, DELETE_IF_OLD and END_FLUSH (`zkv.core.node.storage.open_flushes`)."""
TABLE_ORDER: Final = "table-order"
"""Nodes honour `wire.ANY_ORDER` in a scan."""
STREAM_FLOORS: Final = "stream-floors"
"""Primaries remember the ids of ended streams by namespace (`zkv.core.node.collections.stream_ends`)."""
FOLLOWED_STREAMS: Final = "followed-streams"
"""Nodes execute `stream.follow` (`zkv.core.node.storage.followed_streams`)."""
DIRECT_OUTCOMES: Final = "direct-outcomes"
"""Nodes accept RESOLVE on a direct connection, and a RESOLVE may name several participants."""
INLINE_COLLECTIONS: Final = "inline-collections"
"""Primaries store a small hash or set in its header (`zkv.core.protocol.inline`)."""
PLANNED_STOPS: Final = "planned-stops"
"""A node that is asked to stop sends STOP, and the manager hands its shards over."""
MAP_TIMERS: Final = "map-timers"
"""Nodes take their timers from the shard map if it has any (`zkv.core.timers`)."""
SHARED_TIME: Final = "shared-time"
"""LEASE and GRANT carry cluster time, and the manager catches up with a member whose time is ahead."""
DISK_ROOM: Final = "disk-room"
"""Nodes execute the operation SPACE, and a GRANT may have `backfill_bytes`."""
CATCH_UP: Final = "catch-up"
"""A backfill sends only what the learner lacks (`zkv.core.node.replication.catch_up`)."""
MEMBER_RANGES: Final = "member-ranges"
"""Primaries delete garbage by ranges (`zkv.core.node.storage.member_ranges`)."""
WATCH_PINS: Final = "watch-pins"
"""A WATCH may name its watch, and the replicas keep the events of open ones (`zkv.core.node.storage.watch_pins`)."""
FIXED_EXPIRIES: Final = "fixed-expiries"
"""Nodes accept a cluster time in place of a TTL, and tell that time (`zkv.core.protocol.ttls`)."""
COPIED_CLAIMS: Final = "copied-claims"
"""Nodes execute `queue.set_claims` and `group.set_claims`."""

SUPPORTED: Final = frozenset(
    (
        APPEND_SUFFIX,
        CACHED_READS,
        CATCH_UP,
        COLLECTIONS,
        COPIED_CLAIMS,
        DIRECT_OUTCOMES,
        DISK_ROOM,
        DRAFTS,
        FIXED_EXPIRIES,
        FLUSH_POSITIONS,
        FOLLOWED_STREAMS,
        FULL_COLLECTIONS,
        GATEWAY_CALLS,
        GATEWAY_CALLS_2,
        GROUPS,
        HOME_FINISHES,
        JOB_CAUSES,
        JOB_LANES,
        KEEP_TTL,
        KIND_AND_VALUE,
        INCR_OPTIONS,
        INLINE_COLLECTIONS,
        INTEGER_INCR,
        MAP_TIMERS,
        MEMBER_RANGES,
        NAMED_JOBS,
        NAMESPACE_DUMPS,
        ONE_SHARD,
        OPEN_FLUSHES,
        PLANNED_STOPS,
        QUEUE_VIEWS,
        QUOTAS,
        QUOTA_BIDS,
        QUOTA_TALLIES,
        REPLACEMENTS,
        RESOLVE_RELAYS,
        SHARED_TIME,
        SHARED_WAITS,
        STREAMS,
        STREAM_FLOORS,
        TABLE_ORDER,
        TRANSACTIONS,
        USERS,
        WAL_3,
        WATCH_PINS,
    )
)
"""The features of this release."""
UNANNOUNCED_VERSION: Final = "0.1.0"
"""The only release that speaks protocol 9 and does not announce its version."""

UNDECIDED: Final = "features_undecided"
"""An entry in the settings of a WELCOME, present while the manager does not know whether it can enable more."""

_SETTING: Final = "features"


def as_setting(enabled: Iterable[str]) -> dict[str, str]:
    """Return the entry that lists the enabled features in the settings of a WELCOME."""
    return {_SETTING: ",".join(sorted(enabled))}


def enabled_in(settings: Mapping[str, Any]) -> frozenset[str]:
    """Return the enabled features from the settings of a WELCOME. A manager of zkv 0.1 lists none."""
    names = settings.get(_SETTING)
    return frozenset(names.split(",")) if type(names) is str and names else frozenset()
