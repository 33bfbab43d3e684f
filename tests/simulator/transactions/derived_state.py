"""Check that what a store derives from its tables is exact: the indexes, the locks and the size (SAFETY 43, 51)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.checks.in_step import CheckedNode
from tests.simulator.processes import NodeProcess
from zkv.core.gateway_keys import is_script
from zkv.core.keys import (
    END,
    MEMBER_PREFIX,
    TUPLE_PREFIX,
    anchor_of,
    ended_streams_key,
    is_anchor,
    is_internal,
    is_member,
    is_tuple,
    mark_key,
    member_prefix,
    split_member,
)
from zkv.core.node.entries.stored import ABSENT, is_tombstone, spilled_length, surplus_of, unpack_entry
from zkv.core.node.memory.trimmer import RETRY_MS
from zkv.core.node.storage.member_ranges import find_ranges
from zkv.core.node.storage.ordered_index import KEY_BYTES
from zkv.core.node.storage.registry import ANCHOR_BYTES
from zkv.core.protocol.collections import (
    DEQUE,
    HASH,
    INLINE,
    JOB_CAUSE,
    JOB_STATE,
    QUEUE,
    SET,
    SORTED_SET,
    STREAM,
    header_of,
)
from zkv.core.protocol.groups import GROUP, SCOPE, SUMMARY
from zkv.core.protocol.inline import members_of
from zkv.core.protocol.streams import ENTRY

MEMBERS_PER_ITEM: Final = {HASH: 1, DEQUE: 1, SET: 1, SORTED_SET: 2, QUEUE: 3, STREAM: 1}
_CURSOR_ZERO: Final = 2**62
"""The number with which the position of a deque's item begins if its cursor is 0."""

POSTPONED_MS: Final = RETRY_MS + 100
"""How far ahead the trimmer may put a stream that is due but locked, with a margin."""


def check_derived_state(process: NodeProcess) -> None:
    """Raise `Violation` unless the index, the locks and the size of a node's store follow from its tables."""
    store = process.core.state.storage.store
    size = 0
    for shard, table in enumerate(store.tables):
        present = [key for key, entry in table.items() if isinstance(key, bytes) and not is_tombstone(entry)]
        tuples = sorted(filter(is_tuple, present))
        indexed = store.index.select(shard, TUPLE_PREFIX, TUPLE_PREFIX + END, len(table) + 1)
        _compare(process, f"index of shard {shard}", indexed, tuples)
        locks = {key: (lock.version, lock.packed) for key, lock in store.locks.by_shard.get(shard, {}).items()}
        stored = {key: unpack_entry(table[key])[:2] for key in present if is_internal(key) and not is_member(key)}
        _compare(
            process, f"mark of shard {shard}", store.locks.marks.get(shard), stored.pop(mark_key(shard), [None])[0]
        )
        stored.pop(ended_streams_key(shard), None)
        _compare(process, f"locks of shard {shard}", locks, stored)
        tombstone_bytes = sum(store.size_of_entry(key, entry) for key, entry in table.items() if is_tombstone(entry))
        _compare(process, f"tombstone size of shard {shard}", store.tombstone_bytes.get(shard, 0), tombstone_bytes)
        script_bytes = sum(store.size_of_entry(key, table[key]) for key in tuples if is_script(key))
        _compare(process, f"script size of shard {shard}", store.script_bytes.get(shard, 0), script_bytes)
        _compare(process, f"number of range keys in shard {shard}", len(find_ranges(table)), 0)
        size += _check_registry(process, shard, sorted(filter(is_member, present)))
        if shard in process.core.primary.active:  # a learner may lack some members
            _check_deques(process, shard, present)
            _check_inline(process, shard, present)
        size += KEY_BYTES * len(tuples) + sum(map(store.size_of_entry, table, table.values()))
    size += sum(store.size_of_entry(key, entry) for table in store.cleared for key, entry in table.items())
    _compare(process, "size", store.bytes, size + store.ledger.index_bytes)
    _check_lists(process)
    names = [(shard, name) for shard, anchors in store.collections.anchors.items() for name in anchors]
    is_short_lived = process.core.state.key_rules.is_short_lived
    short_lived_bytes = sum(store.collections.size_of(shard, name) for shard, name in names if is_short_lived(name))
    _compare(process, "size of the short-lived collections", store.collections.short_lived_bytes, short_lived_bytes)


def _check_lists(process: NodeProcess) -> None:
    """Compare the indexes of the queues and of the streams that have groups, and their size, with the tables."""
    store = process.core.state.storage.store
    registry = store.collections
    queues = []
    streams = []
    for shard, names in registry.anchors.items():
        for name in names:
            header = header_of(unpack_entry(store.tables[shard].get(name, ABSENT))[1])
            if header:
                prefix = member_prefix(shard, header.generation)
                if store.value(shard, prefix) is None and process.boot not in process.core.map.shards[shard].replicas:
                    continue  # a learner can have a header and an earlier generation before it gets this anchor
                if header.kind == QUEUE:
                    queues.append((shard, header.generation, name))
                elif header.kind == STREAM and registry.members.select(shard, prefix + GROUP, prefix + SCOPE, 1):
                    streams.append((shard, header.generation, name))
    queue_bytes = sum(registry.size_of(shard, name) for shard, _, name in queues + streams)
    _compare(process, "size of the queues", registry.queue_bytes, queue_bytes)
    for find_next, implied in ((registry.next_queue, queues), (registry.next_stream_with_groups, streams)):
        listed = []
        for shard in range(len(store.tables)):
            cursor = 0
            while found := find_next(shard, cursor):
                listed.append((shard, *found))
                cursor = found[0] + 1
        _compare(process, "list of the queues or streams", listed, sorted(implied))


def _latest_retry_ms(process: NodeProcess) -> int:
    """Return the latest time to which the trimmer can have postponed a stream, also before its clock was set back."""
    setbacks = process.core.setbacks if isinstance(process.core, CheckedNode) else []
    return max([process.core.state.cluster_ms + POSTPONED_MS, *(before_ms + RETRY_MS for before_ms, _ in setbacks)])


def _check_registry(process: NodeProcess, shard: int, members: list[bytes]) -> int:
    """Compare the registry of a shard with its members, and return the memory that it should use."""
    store = process.core.state.storage.store
    table = store.tables[shard]
    registry = store.collections
    indexed = registry.members.select(shard, MEMBER_PREFIX, MEMBER_PREFIX + END, len(table) + 1)
    _compare(process, f"members of shard {shard}", indexed, members)
    anchors = {key: unpack_entry(table[key])[1] for key in members if is_anchor(key)}
    _compare(process, f"anchors of shard {shard}", registry.anchors.get(shard, {}), dict(Counter(anchors.values())))
    sizes = Counter(dict.fromkeys(anchors, ANCHOR_BYTES))
    for key in members:
        sizes[anchor_of(key)] += KEY_BYTES + store.size_of_entry(key, table[key])
    garbage = set()
    trims = {}
    for anchor, name in anchors.items():
        header = header_of(unpack_entry(table.get(name, ABSENT))[1])
        if header is None or header.generation != split_member(anchor)[0]:
            garbage.add(anchor)
        else:
            _compare(process, f"size of {name!r}", registry.size_of(shard, name), sizes[anchor])
            trims[anchor] = header.cursor if header.kind == STREAM else 0
    latest_ms = _latest_retry_ms(process)
    for anchor in anchors:
        due_ms = registry.trims.due_ms.get(anchor, 0)
        implied_ms = trims.get(anchor, 0)
        is_postponed = 0 < implied_ms < due_ms <= latest_ms
        # A writer that finds no room makes its stream due at once (`hasten_trimmer`).
        is_hastened = process.core.state.key_rules.is_trimmed_by_size(anchors[anchor]) and 0 < due_ms <= latest_ms
        is_moved = is_postponed or (is_hastened and anchor in trims)
        _compare(process, f"time to trim {anchor!r}", implied_ms if is_moved else due_ms, implied_ms)
    for name in set(anchors.values()):
        generations = sorted(anchor for anchor in anchors if anchors[anchor] == name)
        _compare(process, f"generations of {name!r}", sorted(registry.anchors_of(shard, name)), generations)
    spilled: Counter[bytes] = Counter()
    surplus: Counter[bytes] = Counter()
    for key in members:
        spilled[anchor_of(key)] += spilled_length(table[key])
        surplus[anchor_of(key)] += surplus_of(table[key])
    _compare(process, f"spilled members of shard {shard}", registry.spilled.get(shard, {}), dict(+spilled))
    _compare(process, f"surplus of shard {shard}", registry.surplus.get(shard, {}), dict(+surplus))
    _compare(process, f"garbage of shard {shard}", sorted(registry.garbage.get(shard, ())), sorted(garbage))
    garbage_bytes = sum(sizes[anchor] for anchor in garbage)
    _compare(process, f"size of the garbage of shard {shard}", registry.garbage_bytes.get(shard, 0), garbage_bytes)
    return KEY_BYTES * len(members) + ANCHOR_BYTES * len(anchors)


def _check_inline(process: NodeProcess, shard: int, present: list[bytes]) -> None:
    """Require that each inline header holds all members of its generation, and that none is an entry (SAFETY 50)."""
    store = process.core.state.storage.store
    for key in present:
        value = store.value(shard, key)
        header = header_of(value)
        if header and header.cursor == INLINE:
            prefix = member_prefix(shard, header.generation)
            _compare(process, f"length of {key!r}", header.length, len(members_of(value)))
            entries = store.collections.members.select(shard, prefix, prefix + END, 1)
            _compare(process, f"members beside the inline {key!r}", entries, [])
            process.sim.counters["inline collections checked"] += 1


def _check_deques(process: NodeProcess, shard: int, present: list[bytes]) -> None:
    """Compare the header of each deque with its items. Their positions may have gaps and fractions."""
    table = process.core.state.storage.store.tables[shard]
    for key in present:
        header = header_of(unpack_entry(table[key])[1])
        if header and header.kind == DEQUE:
            prefix = member_prefix(shard, header.generation)
            positions = [name[len(prefix) :] for name in present if name.startswith(prefix) and name != prefix]
            _compare(process, f"length of {key!r}", header.length, len(positions))
            _compare(process, f"cursor of {key!r}", header.cursor, int.from_bytes(min(positions)[:8]) - _CURSOR_ZERO)


def garbage_in(process: NodeProcess, shard: int) -> Iterator[str]:
    """Describe how the members in a node's copy of a shard differ from those that its headers call for.

    A stream's summary and groups do not count, because its header does not say how many members they have. Nor
    does the cause of a job that exists.
    """
    table = process.core.state.storage.store.tables[shard]
    present: list[Any] = [key for key, entry in table.items() if not is_tombstone(entry)]
    decoded = (header_of(unpack_entry(table[key])[1]) for key in present)
    headers = [header for header in decoded if header]
    streams = {header.generation for header in headers if header.kind == STREAM}
    queues = {header.generation for header in headers if header.kind == QUEUE}
    members = {split_member(key) for key in present if is_member(key)}
    members -= {
        (owner, JOB_CAUSE + suffix[1:]) for owner, suffix in members if owner in queues and suffix[:1] == JOB_STATE
    }
    found = Counter(owner for owner, suffix in members if not (owner in streams and SUMMARY <= suffix < ENTRY))
    wanted = {}
    for header in headers:
        if header.cursor != INLINE:
            fixed_members = 2 if header.kind == STREAM else 1
            wanted[header.generation] = fixed_members + header.length * MEMBERS_PER_ITEM[header.kind]
    if found != wanted:
        yield f"{process.pid} has {dict(found)} members by generation in shard {shard}, instead of {wanted}"


def _compare(process: NodeProcess, what: str, found: object, implied: object) -> None:
    if found != implied:
        raise Violation("invariant", f"{process.pid} has {found} as its {what}, but its tables imply {implied}")
