"""Generate docs/reference/limits.md from the constants that enforce the limits.

The page lists what a user can run into. No number is written here, so the page cannot disagree with the code. A bound
that only protects a process, and that zkv's own clients never reach, is described in the docstring of its constant.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from docs.tools import markup
from zkv.cli import worker as worker_command
from zkv.client import arguments, options
from zkv.client.caching import functions as caching
from zkv.client.collections import stored_items
from zkv.client.locks import keeper as lock_keeper
from zkv.client.operations import ephemeral, raw_ops
from zkv.client.queues import causes, stops
from zkv.client.queues import worker as queue_worker
from zkv.core import (
    backups,
    clock_accuracy,
    derived_timers,
    disk_room,
    gateway_keys,
    keys,
    limits,
    locations,
    namespaces,
    quotas,
    settings,
    stalls,
    users,
)
from zkv.core.client import read_cache, routing
from zkv.core.manager import event_log
from zkv.core.manager.admin import backup_reports, capacity, flush_limits
from zkv.core.manager.membership import admission, foreign_nodes
from zkv.core.manager.shards import planned_stops
from zkv.core.node.caching import cache_leases
from zkv.core.node.collections import collection, short_lived
from zkv.core.node.collections.streams import groups as node_groups
from zkv.core.node.collections.streams import stream_ends
from zkv.core.node.collections.streams import verbs as node_streams
from zkv.core.node.dumps import dump_barrier
from zkv.core.node.memory import disk_budget, memory_limit, quota
from zkv.core.node.requests import replies
from zkv.core.node.scans import scan
from zkv.core.node.serving import cache_grants
from zkv.core.node.serving.handlers import ranges
from zkv.core.node.storage import followed_streams, renewals, sessions, watch_history, watch_pins
from zkv.core.placement import layout
from zkv.core.protocol import cached_reads, collections, groups
from zkv.core.transport import direct
from zkv.core.units import UNITS
from zkv.data import staging
from zkv.data.backups import open_chain
from zkv.data.backups import process as backup_process
from zkv.data.csv import parsing as csv_parsing
from zkv.data.dumping import barrier, snapshots
from zkv.data.importing import text_input
from zkv.data.loading import batches as load_batches
from zkv.data.redis import reader as redis_reader
from zkv.gateway import limits as gateway
from zkv.gateway.execution import watch_retries
from zkv.gateway.formats import bitfields
from zkv.launcher import nodes, start_wait
from zkv.monitor import observer
from zkv.monitor.web import queue_metrics
from zkv.runtime.client import admin_link, cleanups, sync_connection
from zkv.runtime.manager.stores import etcd
from zkv.runtime.transport import keepalive
from zkv.values import DEPTH_LIMIT, forms
from zkv.worker import pool, process, starting

HEAD: Final = f"""\
# Limits

{markup.NOTICE}

A limit is fixed unless its row names a [setting](settings.md) or an option. A name such as `TooLarge` is the
[exception](api.md#errors) that the Python client raises.
"""

_DAY_S: Final = 86400
_TIME_UNITS: Final = {"day": _DAY_S, "hour": 3600, "minute": 60, "second": 1}


class Limit(NamedTuple):
    """A row of the page, in Markdown."""

    subject: str
    value: str
    beyond: str


class Table(NamedTuple):
    """A table, with the heading and the text before it. Both may be empty."""

    heading: str
    text: str
    limits: tuple[Limit, ...]


def count(number: float) -> str:
    """Format a whole number."""
    return f"{int(number):,}"


def size(size_bytes: int) -> str:
    """Format a size in the largest binary unit that divides it."""
    for unit in ("GiB", "MiB", "KiB"):
        if size_bytes % UNITS[unit] == 0:
            return f"{size_bytes // UNITS[unit]:,} {unit}"
    return f"{size_bytes:,} bytes"


def seconds(time_s: float) -> str:
    """Format a time in the largest unit that divides it."""
    for unit, unit_s in _TIME_UNITS.items():
        if time_s % unit_s == 0:
            return f"{count(time_s / unit_s)} {unit}{'' if time_s == unit_s else 's'}"
    return f"{time_s * 1000:,g} ms"


def milliseconds(time_ms: float) -> str:
    """Format a time like `seconds`."""
    return seconds(time_ms / 1000)


def years(time_s: float) -> str:
    """Format a time as a number of whole years."""
    return f"{count(time_s / (365 * _DAY_S))} years"


def percent(fraction: float) -> str:
    """Format a fraction."""
    return f"{100 * fraction:g}%"


def power_of_two(number: int) -> str:
    """Format a power of two, which may be negative, with its exponent."""
    return f"{'-' if number < 0 else ''}2^{abs(number).bit_length() - 1}"


def flag(name: str) -> str:
    """Return a link to the setting of the cluster that has this name."""
    (setting,) = (found for found in settings.settings_of(settings.ClusterSettings) if found.name == name)
    return f"[`{setting.flag}`](settings.md#the-cluster)"


_DEFAULTS: Final = settings.ClusterSettings()
_RESULTS_OF_LIMIT: Final = memory_limit.WRITE_THRESHOLD + limits.HALF_EXCESS * (1 - memory_limit.WRITE_THRESHOLD)
_REFUSED: Final = "The command is refused."
_ERROR: Final = "The command fails."
_CLOSED: Final = "The connection is closed."
_RETRIED: Final = "The client retries until there is room or its timeout ends."
_NOT_CACHED: Final = "Further keys are not cached."

_KEYS_AND_VALUES: Final = Table(
    "## Keys and values",
    f"A namespace adds {size(len(namespaces.MARKER + ':'))} and the length of its name to each key. A tuple key takes "
    f"{size(len(keys.TUPLE_PREFIX))}, plus {size(keys.NUMBER_BYTES)} for each number. Each `str` or `bytes` in it adds "
    f"its length and {size(collections.NAME_BYTES - collections.MEMBER_BYTES)}, and a NUL byte counts twice.",
    (
        Limit(
            "a key",
            f"{flag('key_limit_bytes')}: {size(_DEFAULTS.key_limit_bytes)} by default, and at most "
            f"{size(settings.MAX_KEY_BYTES)}",
            "`TooLarge`",
        ),
        Limit(
            "a value, in its encoded form",
            f"{flag('value_limit_bytes')}: {size(_DEFAULTS.value_limit_bytes)} by default, and at most "
            f"{size(settings.MAX_VALUE_BYTES)}",
            "`TooLarge`",
        ),
        Limit("a value that a command reads from standard input", size(settings.MAX_VALUE_BYTES), _ERROR),
        Limit("levels of nesting in a value", count(DEPTH_LIMIT), "`UsageError`"),
        Limit("a time to live", years(arguments.TTL_LIMIT_S), "`UsageError`"),
        Limit(
            "how early a key can expire on a node that has just started",
            f"{milliseconds(clock_accuracy.SLOW_MS + clock_accuracy.MAX_LAG_MS)}, plus twice {flag('round_trip_ms')}",
            "",
        ),
        Limit("the name of a namespace", f"{count(locations.NAME_CHARS)} characters", "`SettingError`"),
        Limit("elements of a tuple key", count(keys.MAX_ELEMENTS), "`UsageError`"),
        Limit(
            "an `int` in a tuple key",
            f"from {power_of_two(forms.INT_LOW)} to below {power_of_two(forms.INT_HIGH + 1)}",
            "`UsageError`",
        ),
        Limit(
            "an `int` that `incr` produces",
            f"from {power_of_two(forms.INT_LOW)} to below {power_of_two(forms.INT_HIGH + 1)}",
            "`TooLarge`",
        ),
        Limit(
            "ephemeral keys that a node protects from eviction",
            count(renewals.MAX_EPHEMERAL_KEYS),
            "Those that were renewed longest ago can be evicted.",
        ),
        Limit(
            "the time after a restart or a move for which an ephemeral key counts as an ordinary key",
            seconds(ephemeral.MAX_INTERVAL_S),
            "",
        ),
    ),
)

_CALLS_AND_BATCHES: Final = Table(
    "## Calls and batches",
    "",
    (
        Limit(
            "`timeout_s` of a call that does not wait for an event",
            f"{seconds(options.DEFAULT_TIMEOUT_S)} by default, and at most {seconds(options.TIMEOUT_LIMIT_S)}; "
            f"see also {flag('timeout_limit_ms')}",
            "`UsageError`",
        ),
        Limit("calls in flight on one connection", count(sync_connection.CALLS_LIMIT), "`UsageError`"),
        Limit(
            "one request of a batch or pipeline to a node",
            f"{count(routing.BATCH_OPS)} operations, and {size(routing.BATCH_BYTES)} of values",
            "The client sends several requests.",
        ),
        Limit(
            "the values in one reply",
            f"{size(replies.MAX_REPLY_BYTES)}, unless it has a single value",
            "The client sends further requests.",
        ),
        Limit(
            "a `range` that is a consistent snapshot",
            f"{count(ranges.PAGE_KEYS)} entries and {size(scan.REPLY_BYTES)}",
            "The client reads several pages, between which keys can change.",
        ),
        Limit(
            "the time by which a cleanup delays a cancellation or a signal",
            seconds(cleanups.GRACE_S),
            "A lock, a job or an ephemeral key is left to expire.",
        ),
    ),
)

_TRANSACTIONS: Final = Table(
    "## Transactions",
    "These limits also apply to atomic batches and pipelines. In a namespace that is kept in one shard, those for one "
    "shard apply to the whole transaction. An item of a collection is one entry, or two in a sorted set.",
    (
        Limit(
            "reads and writes, where each entry of a range and each call that changes a collection counts as one",
            count(limits.TRANSACTION_KEYS),
            "`TooLarge`",
        ),
        Limit("keys and written values", size(limits.TRANSACTION_BYTES), "`TooLarge`"),
        Limit("ranges", count(limits.TRANSACTION_RANGES), "`TooLarge`"),
        Limit(
            "keys in one shard, where a key that is both read and written counts twice",
            count(limits.SHARE_KEYS),
            "`TooLarge`",
        ),
        Limit("operations in one shard, and the entries that they write", count(limits.SHARE_ENTRIES), "`TooLarge`"),
        Limit(
            "further entries in one shard, of collections other than work queues that it creates or replaces",
            count(limits.SHARE_NEW_ENTRIES),
            "`TooLarge`",
        ),
        Limit(
            "keys and written values in one shard, and the results of an atomic pipeline",
            size(limits.SHARE_BYTES),
            "`TooLarge`",
        ),
        Limit(
            "the time for which a transaction that only reads can delay writers without locks",
            milliseconds(limits.HOLD_MS),
            "It locks its keys. With read-only access, it runs again until its timeout ends.",
        ),
        Limit(
            "the time for which a dead or paused client keeps keys locked",
            f"about {milliseconds(limits.ABANDONED_MS)}, up to {milliseconds(limits.ABANDONED_MS + limits.GRACE_MS)} "
            "if the transaction is large or replies have been slow, and up to "
            f"{milliseconds(limits.ABANDONED_MS + limits.LONGEST_GRACE_MS)} if an earlier attempt was too slow",
            "The nodes abort or complete the transaction.",
        ),
        Limit(
            "open transactions",
            f"{count(limits.OPEN_TRANSACTIONS)} in a shard, and {size(limits.OPEN_TRANSACTION_BYTES)} on a node",
            _RETRIED,
        ),
    ),
)

_COLLECTIONS: Final = (
    Table(
        "## Collections",
        "A value in a collection has the same limit as any other value.",
        (
            Limit(
                "a field or member", f"{size(collections.MEMBER_BYTES)}, where a NUL byte counts twice", "`TooLarge`"
            ),
            Limit(
                "the position of an item of a deque, which grows with a very long series of inserts at one place",
                size(collections.MEMBER_BYTES),
                "`TooLarge`",
            ),
            Limit("items that `zkv get` shows", count(stored_items.SHOWN_ITEMS), "The others are left out."),
        ),
    ),
    Table(
        "",
        f"One request is atomic, and handles up to {size(collections.PAGE_BYTES)} and the following number of items. A "
        "pop returns no more than that. Any other call takes several requests if necessary, or raises `TooLarge` in a "
        "pipeline.",
        (
            Limit("items that are read or searched", count(collections.MAX_ITEMS), ""),
            Limit("items of `extend` of a deque, and of the changes of a hash", count(collections.MAX_ITEMS), ""),
            Limit(
                "items of `update` without a condition, `remove`, `remove_by_rank` and `remove_by_score` of a sorted "
                "set",
                count(collections.MAX_ITEMS),
                "",
            ),
            Limit("items of other changes of a sorted set", count(collections.SCORED_ITEMS), ""),
            Limit("items of all other changes", count(collections.BRIEF_ITEMS), ""),
        ),
    ),
)

_STREAMS: Final = Table(
    "## Streams",
    "The entries of a consumer group also have the limits of [jobs](#work-queues) on errors, backoffs and stops.",
    (
        Limit(
            "entries that one `add` removes for `maxlen`",
            count(collections.BRIEF_ITEMS),
            "Later calls remove the others.",
        ),
        Limit(
            "the time for which an entry outlives `max_age_s`",
            f"{milliseconds(node_streams.MAX_DELAY_MS)}, or about twice that under heavy load",
            "",
        ),
        Limit(
            "streams of a shard whose disappearance is remembered",
            count(stream_ends.LISTED),
            "A follower that resumes an earlier one can raise `EntriesLost` although it has missed nothing.",
        ),
        Limit(
            "followed streams whose disappearance a node notes",
            count(followed_streams.NAMES),
            "The note that followers have not asked for longest is dropped, which can have the same effect.",
        ),
        Limit("consumer groups of a stream", count(groups.MAX_GROUPS), "`TooLarge`"),
        Limit("the name of a group or of a Redis consumer", size(groups.GROUP_NAME_BYTES), "`UsageError`"),
        Limit("Redis consumers of a group", count(groups.MAX_CONSUMERS), _ERROR),
    ),
)

_WORK_QUEUES: Final = Table(
    "## Work queues",
    "",
    (
        Limit("the id of a job", size(collections.ID_BYTES), "`UsageError`"),
        Limit(
            "the priority of a job",
            f"from {count(-collections.MAX_PRIORITY)} to {count(collections.MAX_PRIORITY)}",
            "`UsageError`",
        ),
        Limit("the delay of a job", years(raw_ops.MAX_DURATION_S), "`UsageError`"),
        Limit("the backoff between two attempts", milliseconds(queue_worker.MAX_BACKOFF_MS), "It stops doubling."),
        Limit(
            "stops of a worker that cost a job no attempt",
            count(stops.FREE_STOPS),
            "Each further stop counts as a failed attempt.",
        ),
        Limit(
            "delayed jobs that become ready at once",
            count(collections.DUE_JOBS),
            "Those of the same priority are taken in the order in which their delays ended.",
        ),
        Limit(
            "the stored error of a job",
            f"{size(collections.CAUSE_BYTES)}, of which {size(causes.MESSAGE_BYTES)} are for the message",
            "It is shortened.",
        ),
        Limit(
            "all stored errors of a queue",
            f"{percent(collection.CAUSES_SHARE)} of the quota or the memory limit, and at most "
            f"{size(collection.CAUSES_BYTES)}",
            "Further errors are shortened or omitted.",
        ),
        Limit("`--concurrency` of `zkv worker` for a plain function", count(pool.MAX_PROCESSES), _REFUSED),
        Limit("`--every` of `zkv worker`", seconds(worker_command.MAX_EVERY_S), _REFUSED),
        Limit("the import of a worker's module", seconds(starting.IMPORT_S), "The process is killed."),
        Limit(
            "the time for a job to end after `--time-limit`, and for a worker's process to exit",
            seconds(process.GRACE_S),
            "The process is killed.",
        ),
    ),
)

_WATCHES_AND_CACHED_READS: Final = Table(
    "## Watches and cached reads",
    "",
    (
        Limit(
            "keys and prefixes for which a process waits, where a watch counts once for each node",
            count(limits.WAITS),
            "`UsageError`",
        ),
        Limit(
            "a node's memory for waits and watches",
            f"{size(limits.INTEREST_TOTAL_BYTES)}, and {size(limits.SUBSCRIPTION_INTEREST_BYTES)} for one client",
            "Further waits poll the node.",
        ),
        Limit(
            f"unread events that a node keeps beyond its {flag('history_bytes')}",
            f"{count(limits.PINNED_EVENTS)} for each prefix, and {percent(watch_history.PINNED_SHARE)} of the history "
            "in all",
            "`WatchLost`",
        ),
        Limit(
            "open watches that a node protects from writes to other keys",
            f"{count(watch_pins.WATCHES_PER_PIN)} for each prefix, and {size(limits.PIN_BYTES)} in all, of which a "
            f"prefix takes at least {size(watch_pins.PREFIX_BYTES)}",
            "The oldest raise `WatchLost` if they fall behind the history.",
        ),
        Limit(
            "a key and a value that can be cached",
            f"{size(cache_grants.MAX_KEY_BYTES)} and {size(cache_grants.MAX_VALUE_BYTES)}",
            "Each read goes to the node.",
        ),
        Limit(
            "a client's cache",
            f"`cache_bytes`: {size(read_cache.DEFAULT_CACHE_BYTES)} by default",
            "The client drops its oldest entry.",
        ),
        Limit("the age of a cached entry", milliseconds(cached_reads.KEY_LEASE_MS), "The client reads the key again."),
        Limit("cached keys of a node", count(cache_leases.MAX_KEYS), _NOT_CACHED),
        Limit(
            "a node's memory for these keys, in addition to its memory limit",
            f"{size(cache_leases.MAX_BYTES)}, or {percent(cache_leases.MEMORY_SHARE)} of the limit if that is less",
            _NOT_CACHED,
        ),
        Limit(
            "writes to the cached keys of a namespace",
            f"about {count(cache_leases.LEASES_PER_S)} in a second",
            "The namespace gets fewer hits.",
        ),
        Limit("the time for which a key is not cached after a write", milliseconds(cache_leases.QUIET_MS), ""),
        Limit(
            "the wait of a write to a cached key; a batch waits once for each request, and a transaction can wait "
            "several times",
            f"{milliseconds(round(cached_reads.NODE_LEASE_MS * (1 + _DEFAULTS.drift_margin)))} with the defaults of "
            f"{flag('drift_margin')} and {flag('round_trip_ms')}",
            "",
        ),
        Limit(
            "the time for which callers of a cached function wait for a process that has died",
            seconds(caching.CLAIM_MS / 1000 + caching.CLAIM_POLL_S),
            "Another caller computes the result.",
        ),
    ),
)

_LOCKS: Final = Table(
    "## Locks",
    "",
    (
        Limit(
            "the lifetime of a lock without `ttl_s`",
            f"{seconds(lock_keeper.KEPT_TTL_S)} from each renewal, which happens about every "
            f"{seconds(lock_keeper.RENEW_AFTER_S)}",
            "The holder loses the lock.",
        ),
        Limit(
            "the further time for which an expired lock stays taken",
            f"{flag('drift_margin')} of its lifetime, which is {percent(_DEFAULTS.drift_margin)} by default; for a "
            f"caller that was not yet waiting, also {milliseconds(clock_accuracy.SLOW_MS + clock_accuracy.MAX_LAG_MS)} "
            f"and twice {flag('round_trip_ms')}",
            "Another caller takes it over.",
        ),
    ),
)

_GATEWAY: Final = (
    Table(
        "## The gateway",
        "Keys, values, fields and [transactions](#transactions) have the limits above. Most commands on several keys "
        "are transactions, as is each `EXEC` and each script.",
        (
            Limit("databases", count(gateway.DATABASES), "`SELECT` fails."),
            Limit("a time to live", years(gateway.TTL_S), "It is shortened."),
            Limit(
                "one request",
                f"{size(gateway.REQUEST_BYTES)} and {count(gateway.COMMAND_ARGUMENTS)} arguments; "
                f"{size(gateway.LINE_BYTES)} for an inline command",
                "It is refused.",
            ),
            Limit(
                "the reply of a command, `EXEC` or script, and the data that it reads",
                f"{size(gateway.REPLY_BYTES)}, where each element counts {size(gateway.ELEMENT_OVERHEAD_BYTES)} more",
                _ERROR,
            ),
            Limit("commands between `MULTI` and `EXEC`", size(gateway.QUEUED_BYTES), "The transaction fails."),
            Limit(
                "items that `RENAME`, `COPY` or a command such as `ZUNIONSTORE` writes",
                f"{count(gateway.COPIED_ENTRIES)}, or half as many of a sorted set",
                _ERROR,
            ),
            Limit("members that `ZUNION` and similar commands combine", count(gateway.COMBINED_MEMBERS), _ERROR),
            Limit("items that `SORT` sorts or returns", count(gateway.SORTED_ITEMS), _ERROR),
            Limit("keys of a blocking command", count(gateway.BLOCKING_KEYS), _ERROR),
            Limit("a pattern", size(gateway.PATTERN_BYTES), _ERROR),
            Limit("the reply of `KEYS`", size(gateway.LISTED_BYTES), _ERROR),
            Limit("operations of `BITFIELD`", count(bitfields.MAX_OPERATIONS), _ERROR),
            Limit("each string of `LCS`", size(gateway.COMPARED_BYTES), _ERROR),
            Limit(
                "the reply of `SRANDMEMBER` and similar commands to a negative count",
                f"{count(gateway.RANDOM_ITEMS)} items and {size(gateway.RANDOM_BYTES)}",
                _ERROR,
            ),
            Limit(
                "entries that `XADD` or `XTRIM` removes with `~` and without `LIMIT`",
                count(gateway.TRIMMED_ENTRIES),
                "The others stay.",
            ),
            Limit(
                "the result of a pop or of `XREADGROUP`", size(gateway.POPPED_BYTES), "The command returns fewer items."
            ),
        ),
    ),
    Table(
        "### Commands that take several steps",
        "Outside `EXEC` and scripts, a larger command is executed in several steps, between which other clients can "
        "read and change the data. So is a `DEL` or `UNLINK` with more keys than a transaction can have.",
        (
            Limit(
                "items that a command adds, removes, trims or pops",
                f"{count(gateway.ATOMIC_ENTRIES)}, or half as many of a sorted set",
                "",
            ),
            Limit(
                "entries of `XREADGROUP` with `>`",
                f"{count(collections.BRIEF_ITEMS)} and {size(collections.PAGE_BYTES)} of one stream",
                "",
            ),
            Limit(
                "entries of `XREADGROUP` with an id, `XACK`, `XCLAIM`, `XAUTOCLAIM`, `XDEL` and `XGROUP DELCONSUMER`",
                f"{count(groups.CLAIMS_AT_ONCE)} and {size(collections.PAGE_BYTES)}; fewer for `XDEL` with many groups",
                "",
            ),
            Limit("entries of `XPENDING`, and consumers of `XINFO CONSUMERS`", count(collections.BRIEF_ITEMS), ""),
            Limit("groups of `XINFO GROUPS`", count(node_groups.COUNTED_AT_ONCE), ""),
        ),
    ),
    Table(
        "### Times of commands",
        "",
        (
            Limit(
                "the time of a command",
                f"{seconds(gateway.DEADLINE_S)}, or up to {seconds(gateway.DEADLINE_S + gateway.EXTRA_S)} for a large "
                "transaction",
                "The command is held. With `--hold never`, the reply is `TRYAGAIN` or `UNKNOWN`.",
            ),
            Limit(
                "how often a held command can run out of time although the cluster answers",
                count(gateway.HELD_TIMEOUTS),
                "The reply is `TRYAGAIN`, and the connection is closed.",
            ),
            Limit(
                "the time for which a command is held",
                f"{seconds(gateway.HOLD_S)}, or {seconds(gateway.HELD_CALL_S)} if a node may have received its write",
                _CLOSED,
            ),
            Limit(
                "transactions in progress for one user and database",
                f"{count(gateway.RUNNING_TRANSACTIONS)}, of which {count(gateway.RUNNING_FOR_SCRIPT)} with one script "
                f"and {count(gateway.RUNNING_FOR_KEY)} on one key",
                f"The others wait. With `--hold never`, they reply `TRYAGAIN` after {seconds(gateway.BURST_WAIT_S)}.",
            ),
            Limit(
                "the wait of `WATCH` and of `EXEC` for their turn after a conflict",
                f"{seconds(watch_retries.MAX_WAIT_S)}, or {seconds(watch_retries.CROWDED_WAIT_S)} among hundreds of "
                "clients",
                "The command is executed out of turn.",
            ),
        ),
    ),
    Table(
        "### Scripts",
        "",
        (
            Limit(
                "one script",
                f"{size(gateway.SCRIPT_BYTES)} of source, {seconds(gateway.SCRIPT_S)} of CPU time and "
                f"{size(gateway.SCRIPT_MEMORY_BYTES)} of memory",
                "The script fails without effect.",
            ),
            Limit(
                "the arguments of one `redis.call`, or the reply of a script",
                size(gateway.SCRIPT_MESSAGE_BYTES),
                "The script fails.",
            ),
            Limit("the reply to one `redis.call`", size(gateway.SCRIPT_CALL_BYTES), "The script fails."),
            Limit("scripts that run at once on a gateway", count(gateway.SCRIPT_PROCESSES), "The others wait."),
            Limit(
                "scripts that are stored in the cluster, of which `EVAL` may fill half",
                f"{size(gateway.STORED_SCRIPTS_BYTES)}, or {percent(gateway_keys.SCRIPTS_SHARE)} of the lowest memory "
                "limit if that is less",
                "A further script runs, but other gateways reply `NOSCRIPT`.",
            ),
        ),
    ),
    Table(
        "### Published messages",
        "Messages count against neither the memory for keys nor a quota.",
        (
            Limit("the name of a channel", size(gateway.CHANNEL_BYTES), _ERROR),
            Limit(
                "subscriptions",
                f"{count(gateway.CONNECTION_SUBSCRIPTIONS)} for a connection, and {count(gateway.SUBSCRIPTIONS)} for a "
                "gateway",
                _ERROR,
            ),
            Limit("all subscribed patterns of a gateway", size(gateway.SUBSCRIBED_PATTERN_BYTES), _ERROR),
            Limit(
                "one message, which must also fit in a value",
                f"{percent(short_lived.ASSURED)} of the memory limit or the node's free memory, whichever is more; at "
                "most the quota",
                "`PUBLISH` fails with `OOM`.",
            ),
            Limit(
                "messages that a node keeps",
                f"{size(short_lived.KEPT_BYTES)}, or {percent(short_lived.ASSURED / 2)} of the memory limit or the "
                "quota if that is less",
                f"The oldest are removed, but each is kept for at least {milliseconds(short_lived.GRACE_MS)}.",
            ),
            Limit(
                "messages during a burst",
                f"{percent(short_lived.ASSURED)} of the memory limit, or up to {percent(short_lived.BORROWED)} if that "
                f"is free; at most the quota and {size(short_lived.BURST_BYTES)}",
                "`PUBLISH` waits.",
            ),
            Limit(
                "a gateway's delay in delivering messages",
                f"{seconds(gateway.KEPT_MESSAGES_S)} or {count(gateway.KEPT_MESSAGES)} messages, and no more than the "
                "node keeps",
                "Its subscribers are disconnected.",
            ),
            Limit(
                "the time for which `PUBSUB` counts the subscribers of a dead gateway",
                seconds(gateway.SUBSCRIBERS_TTL_S),
                "",
            ),
        ),
    ),
    Table(
        "### Connections to a gateway",
        "",
        (
            Limit(
                "connections",
                f"{count(gateway.CONNECTIONS)}, or fewer if the limit on open files is low",
                "Further ones are refused.",
            ),
            Limit("different passwords in use", count(gateway.ACCOUNTS), "`AUTH` fails."),
            Limit("the name of a client", size(gateway.CLIENT_NAME_BYTES), _ERROR),
            Limit(
                "a connection that has not logged in",
                f"{seconds(gateway.LOGIN_S)} and {count(gateway.FAILED_LOGINS)} wrong passwords; "
                f"{size(gateway.UNAUTHENTICATED_BYTES)} and {count(gateway.UNAUTHENTICATED_ARGUMENTS)} arguments for a "
                "request",
                _CLOSED,
            ),
            Limit("requests that wait behind a blocking command", size(gateway.REQUEST_BYTES), _CLOSED),
            Limit(
                "replies or messages that a client has not read",
                size(gateway.UNREAD_BYTES),
                "A subscriber is disconnected. Any other client is not served until it reads, so one that is still "
                f"sending a pipeline of more than {size(gateway.REQUEST_BYTES)} times out.",
            ),
            Limit(
                "memory for the requests, replies and TLS state of all connections",
                size(gateway.CONNECTIONS_BYTES),
                "The connections that use the most are closed.",
            ),
        ),
    ),
)

_IMPORT_AND_EXPORT: Final = Table(
    "## Import and export",
    "",
    (
        Limit("a line, a row or an item of an array", f"{count(text_input.LINE_LIMIT)} characters", _ERROR),
        Limit("cells of a row", count(csv_parsing.CELLS_LIMIT), _ERROR),
        Limit(
            "the temporary file in `TMPDIR` that holds the entries during the check",
            f"{percent(staging.USABLE_SPACE)} of the free space",
            _ERROR,
        ),
        Limit(
            "a collection that is read atomically from Redis",
            f"{count(redis_reader.WHOLE_ITEMS)} items and about {size(load_batches.BATCH_BYTES)}",
            "Without `--follow`, the import fails before it writes if the collection changes meanwhile.",
        ),
    ),
)

_CLUSTERS: Final = (
    Table(
        "## Clusters",
        "",
        (
            Limit("shards", count(layout.SHARD_LIMIT), _REFUSED),
            Limit("replicas of a shard", count(layout.REPLICA_LIMIT), _REFUSED),
            Limit(
                "nodes",
                f"{count(admission.MEMBER_LIMIT)}; {count(layout.NODE_LIMIT)} in `--nodes` or a placement file; "
                f"{count(nodes.NODES_LIMIT)} under one launcher",
                "Further nodes are refused.",
            ),
            Limit(
                "the compressed shard map in etcd",
                f"etcd's `--max-request-bytes`: {size(etcd.REQUEST_BYTES)} by default",
                "The cluster keeps serving, but cannot replace failed nodes.",
            ),
            Limit("users", count(users.MAX_USERS), _REFUSED),
            Limit("namespaces that are granted to one user", count(users.MAX_GRANTS), _REFUSED),
            Limit("all users and their grants", size(users.MAX_TABLE_BYTES), _REFUSED),
            Limit("namespaces with a quota or an eviction policy", count(quotas.MAX_POLICIES), _REFUSED),
            Limit("events in the event log", count(event_log.EVENTS_KEPT), "The oldest are dropped."),
            Limit(
                "results of one user's commands in the event log",
                f"{count(event_log.CLIENT_EVENTS_BURST)} at once, and then one in "
                f"{milliseconds(event_log.CLIENT_EVENT_EVERY_MS)}",
                "Further ones are not recorded.",
            ),
            *(
                Limit(
                    f"flushes {source} in the event log",
                    f"{count(rate.burst)} at once, and then one in {milliseconds(rate.every_ms)}",
                    "Further ones are not recorded.",
                )
                for source, rate in (
                    ("of one prefix by one user", flush_limits.OF_SAME_KEYS),
                    ("of one connection", flush_limits.OF_CONNECTION),
                    ("of one user", flush_limits.OF_USER),
                )
            ),
        ),
    ),
    Table(
        "### Memory and disk",
        f"The memory limit of a node is the setting {flag('memory_limit_bytes')}.",
        (
            Limit("the smallest memory limit or quota", size(settings.MIN_MEMORY_BYTES), _REFUSED),
            Limit(
                "memory for the writes of clients",
                f"{percent(memory_limit.WRITE_THRESHOLD)} of the limit",
                "The node is full. It evicts keys, or writes raise `OutOfMemory`.",
            ),
            Limit(
                "memory that a drain or a start with fewer nodes may fill",
                f"{percent(capacity.DRAIN_MAX_USAGE)} of the limit",
                _REFUSED,
            ),
            Limit(
                "memory for renames, and for the records of running jobs of Celery, RQ and similar libraries",
                f"the whole limit, and {percent(1 + quota.WORKER_SHARE)} of a quota",
                "The write is refused, and a worker can lose its job.",
            ),
            Limit(
                "memory for the results of Celery and huey, and for Celery's events",
                f"{percent(_RESULTS_OF_LIMIT)} of the limit, and "
                f"{percent(1 + limits.HALF_EXCESS * quota.WORKER_SHARE)} of a quota",
                "The write is refused.",
            ),
            Limit(
                "results that a node keeps for retries, in addition to its limit",
                size(sessions.RESULTS_BYTES),
                "The oldest are dropped, so a call whose reply was lost cannot learn its result.",
            ),
            Limit(
                "popped items that clients have not acknowledged, in addition to the limit",
                size(sessions.UNCOUNTED_POPPED_BYTES),
                "The rest counts towards the limit.",
            ),
            Limit(
                "free disk space that a backup or a dump must leave", size(disk_room.LEAVE_FREE.copies_bytes), _ERROR
            ),
            Limit(
                "free disk space that writes must leave",
                size(disk_room.LEAVE_FREE.writes_bytes),
                "The node refuses all writes except deletes, pops, moves and those of workers.",
            ),
            Limit(
                "disk space that pops, and the results of jobs, must leave, including the node's reserve",
                size(disk_room.LEAVE_FREE.backfills_bytes + int((1 - limits.HALF_EXCESS) * disk_budget.WORKER_BYTES)),
                "They are refused, so that workers can still record the jobs that they have popped.",
            ),
        ),
    ),
    Table(
        "### Starts and stops",
        "On Linux, the waits of the launcher and of commands [grow on a busy machine]"
        "(../operating/deploy.md#busy-machines).",
        (
            Limit(
                "a start without progress",
                f"{seconds(start_wait.STALL_S)}, or {seconds(start_wait.LOAD_S)} if a process runs but does not listen "
                "yet; longer on slow machines",
                "The start fails.",
            ),
            Limit(
                "the time for which a manager without state listens for an existing cluster",
                milliseconds(foreign_nodes.CLAIM_MS),
                "It can form a new cluster.",
            ),
            Limit(
                "the handover of a stopping node",
                f"{milliseconds(derived_timers.HANDOVER_MS)}, or up to {milliseconds(derived_timers.HANDOVER_MAX_MS)} "
                f"with a longer {flag('heartbeat_ms')} or {flag('round_trip_ms')}",
                "The node exits, and its shards fail over.",
            ),
            Limit(
                "the manager's wait for a stopped node to start again",
                f"{milliseconds(planned_stops.RETURN_MS)}, or {milliseconds(planned_stops.REPLAY_MS)} while the node "
                "replays its WAL",
                "Its shards are copied to other nodes.",
            ),
            Limit(
                "the time for which a command that changes the cluster waits for a silent manager",
                seconds(admin_link.GRACE_S),
                _ERROR,
            ),
            Limit(
                "a wait of a node without progress",
                f"{milliseconds(stalls.STALL_MS)}, plus {count(stalls.STALL_ROUND_TRIPS)} times "
                f"{flag('round_trip_ms')} unless it waits for the disk",
                "It is reported as a stall.",
            ),
        ),
    ),
    Table(
        "### Dumps and backups",
        "",
        (
            Limit(
                "the time for which a dump holds writes if a process does not answer",
                milliseconds(dump_barrier.MAX_BLOCK_MS),
                "The writes continue, and the dump tries again.",
            ),
            Limit("attempts of a dump, which starts again after a failover", count(snapshots.ATTEMPTS), _ERROR),
            Limit(
                "dumps at once",
                count(dump_barrier.MAX_DUMPS),
                f"Further ones wait for up to {seconds(barrier.TURN_POLLS * barrier.TURN_POLL_S)}.",
            ),
            Limit(
                "the time for which a dump may be silent", milliseconds(dump_barrier.IDLE_MS), "It must start again."
            ),
            Limit(
                "the time for which a drain, join or rebalance waits for a dump",
                f"{milliseconds(dump_barrier.MAX_MOVE_DELAY_MS)}, or {milliseconds(dump_barrier.USER_MOVE_DELAY_MS)} "
                "for that of a user",
                "The shards move.",
            ),
            Limit("`--backup-every`", seconds(backups.MAX_EVERY_S), _REFUSED),
            Limit("the age of a chain of backups", seconds(backups.FULL_EVERY_S), "The next backup is a full dump."),
            Limit("files in a chain of backups", count(open_chain.MAX_LINKS), "The next backup is a full dump."),
            Limit("the longest delay before a failed backup is tried again", seconds(backup_process.MAX_RETRY_S), ""),
            Limit(
                "the time by which a backup may be late",
                f"{percent(backup_reports.GRACE_FRACTION)} of the interval, but at least "
                f"{seconds(backup_reports.MIN_GRACE_S)}, plus twice the time of the last full dump",
                "It is reported as overdue.",
            ),
            Limit(
                "schedules in the status",
                count(backup_reports.SCHEDULES_KEPT),
                "The one that has been silent longest is forgotten.",
            ),
        ),
    ),
    Table(
        "### Metrics",
        "",
        (
            Limit(
                "namespaces with time series of their own",
                f"those with a policy, and the {count(observer.TOP_NAMESPACES)} largest or busiest",
                "The rest are added up under `(others)`.",
            ),
            Limit(
                "queues and consumer groups with time series of their own",
                f"the {count(queue_metrics.LABELLED_QUEUES)} largest queues, and the "
                f"{count(queue_metrics.LABELLED_GROUPS)} groups with the most unhandled entries",
                "The rest are added up under empty names.",
            ),
        ),
    ),
)

_CONNECTIONS: Final = Table(
    "## Connections",
    "These limits protect a node or a manager from a peer that sends too much or reads too slowly. Each applies to one "
    "connection unless it says otherwise. [The protocol](../internals/protocol.md) has the limits of a single request.",
    (
        Limit(
            "connections of one process",
            f"{count(limits.CONNECTIONS)}, or its limit on open files minus {count(limits.RESERVED_DESCRIPTORS)}",
            "New clients are refused.",
        ),
        Limit(
            "direct connections of one node",
            count(limits.DIRECT_CONNECTIONS),
            "Further clients use ZeroMQ, which is slower.",
        ),
        Limit(
            "a request on a direct connection",
            f"{count(direct.DIRECT_BATCH_OPS)} operations or {count(direct.DIRECT_BATCH_PUTS)} puts, and "
            f"{size(direct.DIRECT_BYTES)}",
            "It is sent to the node's main port.",
        ),
        Limit(
            "the silence of a machine that has vanished",
            f"about {seconds(keepalive.IDLE_S + keepalive.INTERVAL_S)}; at a gateway or `zkv web`, "
            f"{seconds(keepalive.IDLE_S + keepalive.PROBES * keepalive.INTERVAL_S)}, or much longer if data is sent",
            _CLOSED,
        ),
        Limit("bytes before the handshake is complete", size(limits.UNAUTHENTICATED_BYTES), _CLOSED),
        Limit("malformed or forbidden frames in a second", count(limits.BAD_FRAMES_PER_S), _CLOSED),
        Limit(
            "unread input of an authenticated client",
            f"{count(limits.CLIENT_BACKLOG_FRAMES)} requests and {size(limits.CLIENT_BACKLOG_BYTES)}",
            _CLOSED,
        ),
        Limit("unread input of all connections", size(limits.TOTAL_BACKLOG_BYTES), "New clients must retry later."),
        Limit("a request that is sent in fragments", size(limits.REQUEST_BYTES), "It is dropped."),
        Limit(
            "the time for which the next fragment of a request may be missing",
            milliseconds(limits.REASSEMBLY_TIMEOUT_MS),
            "The request is dropped.",
        ),
        Limit("requests that wait for execution", count(limits.WAITING_FRAMES), _RETRIED),
        Limit("new client ids", f"{count(limits.NEW_SESSIONS)} at once, and then one in a second", _RETRIED),
        Limit("clients whose writes a node remembers", count(sessions.SESSIONS_LIMIT), _RETRIED),
        Limit(
            "large replies that the peer has not confirmed reading",
            f"{size(2 * limits.UNREAD_BYTES)}, and less while all connections have {size(limits.UNREAD_TOTAL_BYTES)}",
            "No more large replies are sent.",
        ),
        Limit(
            "queued replies",
            f"{count(limits.REPLY_QUEUE_FRAMES)} small ones, and {size(limits.REPLY_QUEUE_BYTES)} of large ones",
            "Further replies are dropped, and the peer retries.",
        ),
    ),
)

TABLES: Final = (
    _KEYS_AND_VALUES,
    _CALLS_AND_BATCHES,
    _TRANSACTIONS,
    *_COLLECTIONS,
    _STREAMS,
    _WORK_QUEUES,
    _WATCHES_AND_CACHED_READS,
    _LOCKS,
    *_GATEWAY,
    _IMPORT_AND_EXPORT,
    *_CLUSTERS,
    _CONNECTIONS,
)


def to_markdown() -> str:
    """Return the text of the page."""
    parts = [HEAD]
    for table in TABLES:
        rows = markup.table(("What is limited", "Limit", "Beyond the limit"), table.limits)
        parts += [table.heading, markup.wrapped(table.text), rows]
    return markup.page(parts)
