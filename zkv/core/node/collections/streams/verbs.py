"""The verbs of a stream. Its members are its state, each entry's id with its value, and its groups (SAFETY 54).

A stream exists for as long as it has its state, even without entries. A missing one behaves like an empty one that ends
where the last stream of its name has ended. The header's cursor is the cluster time at which the trimmer is due, or 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from zkv.core.keys import END, member_prefix
from zkv.core.node.collections import short_lived
from zkv.core.node.collections.collection import FIRST, CallFailed, Collection
from zkv.core.node.collections.streams import ended_streams, group_losses
from zkv.core.node.collections.streams.group_runs import summary_of
from zkv.core.node.entries.sizes import ENTRY_BYTES, size_of
from zkv.core.protocol import wire
from zkv.core.protocol.collections import BRIEF_ITEMS, STREAM, Header
from zkv.core.protocol.groups import SUMMARY, SWAP_VERSION, StreamInfo
from zkv.core.protocol.streams import (
    ENTRY,
    MAX_ID,
    MS_BYTES,
    STATE,
    STREAM_ID_BYTES,
    ZERO_ID,
    Lineage,
    StreamPage,
    StreamState,
    pack_id,
    unpack_id,
)

MAX_DELAY_MS: Final = 1000
"""The trimmer is due a tenth of the maximum age late, but at most this much, so that a run removes many entries."""
_SIZE_DELAY_MS: Final = 20
"""The same for entries that are removed because of their size."""
_NEVER_MS: Final = 2**62


def state_of(stream: Collection) -> StreamState:
    """Return the state of a stream, which may be missing."""
    packed = stream.get(STATE)
    if packed is not None:
        return StreamState.unpacked(packed)
    end, is_exact = ended_streams.end_of(stream.state.storage.store, stream.shard, stream.name)
    earlier_state = None if stream.earlier is None else stream.earlier.get(STATE)
    if earlier_state is not None:
        end = max(end, StreamState.unpacked(earlier_state).end)
        is_exact = True
    return StreamState(
        last=end, trimmed=end, origin=ZERO_ID, is_exact=is_exact, clock_ms=unpack_id(end)[0], max_age_ms=0
    )


def first_version(stream: Collection) -> int:
    """Return the generation that clients are told. Workers rely on it to exceed the versions of all earlier streams."""
    return int(stream.get(SWAP_VERSION)) if SWAP_VERSION in stream else stream.generation


def state_key(shard: int, header: Header | None) -> bytes | None:
    """Return the key under which the state of a stream is stored, or None if the header is not that of a stream.

    Every change of the entries writes the state. The calls of a group's workers do not.
    """
    if header is None or header.kind != STREAM:
        return None
    return member_prefix(shard, header.generation) + STATE


def save(stream: Collection, state: StreamState, *, keeps_due_time: bool = False) -> None:
    """Stage the state, and set the time at which the trimmer is due. It does no harm if that is too early."""
    # Only `add` lets the clock pass the last id, so that a trim does not change where the stream ends.
    reached_ms = min(stream.now_ms, unpack_id(state.last)[0])
    stream.put(STATE, state._replace(clock_ms=max(state.clock_ms, reached_ms)).packed())
    if keeps_due_time:
        return
    stream.cursor = 0
    if summary_of(stream).has_garbage:
        stream.cursor = stream.now_ms
    elif state.max_age_ms and (stream.length or not _outlasts_entries(stream)):
        oldest = _oldest_id(stream) if stream.length else state.last
        stream.cursor = min(unpack_id(oldest)[0] + state.max_age_ms + _delay_ms(state), _NEVER_MS)
    _schedule_by_size(stream, 0)


def _delay_ms(state: StreamState) -> int:
    return min(1 + state.max_age_ms // 10, MAX_DELAY_MS)


def _outlasts_entries(stream: Collection) -> bool:
    """Return whether a stream stays when all its entries are too old, because it has had a group or waits for one.

    If it ended with its last group, the workers of that group would take it for replaced, and create the group again.
    """
    summary = summary_of(stream)
    return summary.last_number > 0 or summary.keeps_unhandled


def resume_trimming(stream: Collection) -> None:
    """Make the trimmer due again after a change of a group, if it has stopped at an entry that was not handled."""
    if not stream.cursor and stream.length and summary_of(stream).keeps_unhandled:
        state = state_of(stream)
        stream.cursor = stream.now_ms + _delay_ms(state) if state.max_age_ms else 0


def _oldest_id(stream: Collection) -> bytes:
    return stream.select(ENTRY, END, 1)[0][len(ENTRY) :]


def _surplus_bytes(stream: Collection) -> float:
    """Return by how much the stored stream is too large. Only one that is trimmed by size has such a limit."""
    if not stream.state.key_rules.is_trimmed_by_size(stream.name):
        return -inf
    kept_bytes = short_lived.kept_bytes(stream.state, stream.name)
    return short_lived.stored_bytes(stream.state, stream.shard, stream.name) - kept_bytes


def _schedule_by_size(stream: Collection, growth: int) -> None:
    """Make the trimmer due when the oldest entry may be removed, if the stream is too large after `growth`."""
    if _surplus_bytes(stream) + growth > 0 and stream.length:
        oldest_ms = unpack_id(_oldest_id(stream))[0]
        stream.cursor = min(stream.cursor or _NEVER_MS, oldest_ms + short_lived.GRACE_MS + _SIZE_DELAY_MS)


def _end_of_surplus(stream: Collection, most: int) -> bytes:
    """Return the id before which entries must be removed because of their size. At most `most` are before it."""
    end = ZERO_ID
    surplus = _surplus_bytes(stream)
    young = pack_id(max(0, stream.now_ms - short_lived.GRACE_MS), 0)
    if surplus <= 0:
        return end
    for suffix in stream.select(ENTRY, ENTRY + young, most):
        end = suffix[len(ENTRY) :] + FIRST
        surplus = surplus - ENTRY_BYTES - stream.stored_bytes(suffix)
        if surplus <= 0:
            break
    return end


# --- reads ------------------------------------------------------------------------------------------------------------


def read(stream: Collection, after: bytes, before: bytes | None, limit: int, reverse: bool) -> StreamPage:
    """Return a page of the first `limit` entries between two ids, or with `reverse` of the last ones."""
    state = state_of(stream)
    low = ENTRY + after + FIRST
    high = END if before is None else ENTRY + before
    suffixes = stream.select(low, high, min(limit, BRIEF_ITEMS) + 1, reverse=reverse)
    values = stream.values(suffixes[: min(limit, BRIEF_ITEMS)])
    ids = [suffix[len(ENTRY) :] for suffix in suffixes[: len(values)]]
    has_more = len(suffixes) > len(values)
    stream.is_partial = has_more and len(ids) < limit
    return StreamPage(
        ids,
        values,
        has_more,
        last=state.last,
        trimmed=state.trimmed,
        origin=state.origin,
        is_exact=state.is_exact,
        max_age_ms=state.max_age_ms,
        now_ms=stream.fixed_ms or stream.state.cluster_ms,
    )


def follow(stream: Collection, after: bytes, limit: int, mark: int) -> tuple[StreamPage, Lineage]:
    """Return a page of the first `limit` entries after an id, and the lineage of the stream's name.

    `mark` is that of the last lineage that the caller has seen. Only a wait for a missing stream compares it.
    """
    present = stream.prefix if stream.exists else b""
    lineage = ended_streams.lineage_of(stream.state.storage, stream.shard, stream.name, present)
    return read(stream, after, None, limit, False), lineage


def has_after(stream: Collection, after: bytes, before: bytes | None = None) -> bool:
    """Return whether the stream has an entry after an id, and before another if that is given."""
    high = END if before is None else ENTRY + before
    return bool(stream.select(ENTRY + after + FIRST, high, 1))


def info(stream: Collection) -> StreamInfo | None:
    """Return the totals of a stream, or None if it does not exist."""
    if not stream.exists:
        return None
    summary = summary_of(stream)
    return StreamInfo(
        generation=first_version(stream),
        length=stream.length,
        last=state_of(stream).own_last,
        added=summary.removed + stream.length,
        max_deleted=summary.max_deleted,
        groups=summary.groups,
        keeps_unhandled=summary.keeps_unhandled,
    )


# --- writes -----------------------------------------------------------------------------------------------------------


def _next_id(last: bytes, earliest_ms: int) -> bytes:
    if last == MAX_ID:
        raise CallFailed(wire.TOO_LARGE)
    return max((int.from_bytes(last) + 1).to_bytes(STREAM_ID_BYTES), pack_id(earliest_ms, 0))


def _assign(state: StreamState, wanted: Sequence[bytes], now_ms: int) -> list[bytes] | None:
    """Return the ids of new entries, or None if an explicit one is too low. A new stream may begin with any."""
    ids = []
    last = ZERO_ID if wanted[0] and state.origin == ZERO_ID else state.last
    for chosen in wanted:
        if len(chosen) == MS_BYTES and last != MAX_ID:
            found = _next_id(last, int.from_bytes(chosen))
        else:
            found = chosen or _next_id(last, now_ms)
        if found <= last or not found.startswith(chosen):
            return None
        ids.append(found)
        last = found
    return ids


def add(stream: Collection, rows: Sequence[Sequence[Any]], maxlen: int | None, max_age_ms: int) -> list[bytes] | None:
    """Add (id, value) rows, trim the stream, and return their ids. Return None if an explicit id is too low.

    An id is empty if the primary chooses it, and has only milliseconds if the primary chooses its sequence number.
    """
    if not rows:
        return []
    state = state_of(stream)
    clock_ms = max(state.clock_ms, stream.now_ms)
    ids = _assign(state, [row[0] for row in rows], clock_ms)
    if ids is None:
        stream.is_unmet = True
        return None
    for entry_id, (_, value) in zip(ids, rows, strict=True):
        stream.check_size(b"", value)
        stream.put(ENTRY + entry_id, value)
    keeps_due_time = stream.length > 0 and max_age_ms in (0, state.max_age_ms)
    stream.length += len(ids)
    is_trimmed_by_size = stream.state.key_rules.is_trimmed_by_size(stream.name)
    if state.origin == ZERO_ID:
        if not is_trimmed_by_size:  # such a stream is trimmed often, and saves the writes of a summary
            stream.put(SUMMARY, summary_of(stream).packed())  # now, so that a trim on a full node needs no memory
        state = state._replace(origin=ids[0])
        if ids[0] <= state.trimmed:
            state = state._replace(trimmed=ZERO_ID, is_exact=True)
    state = state._replace(last=ids[-1], clock_ms=clock_ms, max_age_ms=max_age_ms or state.max_age_ms)
    if maxlen is not None and stream.length > maxlen:
        excess = min(stream.length - maxlen, max(len(ids) + 1, BRIEF_ITEMS))
        state, _ = _remove_oldest(stream, state, excess)
    save(stream, state, keeps_due_time=keeps_due_time)
    if is_trimmed_by_size:
        stream.added_bytes += sum(ENTRY_BYTES + size_of(value) for _, value in rows)
        _schedule_by_size(stream, stream.added_bytes)
    return ids


def _remove_oldest(stream: Collection, state: StreamState, most: int) -> tuple[StreamState, bool]:
    """Remove up to `most` entries. Return the new state, and whether the next entry is kept for a group."""
    ids = group_losses.oldest_ids(stream, most)
    count, is_kept = group_losses.remove_entries(stream, ids, is_trim=True)
    if count:
        state = state._replace(trimmed=ids[count - 1], is_exact=True)
    return state, is_kept


def trim(stream: Collection, maxlen: int | None, before: bytes, most: int = BRIEF_ITEMS) -> tuple[int, bool]:
    """Remove a page of the entries that are before an id or beyond `maxlen`. Return how many, and if more remain."""
    excess = stream.count(ENTRY, ENTRY + before)
    if maxlen is not None:
        excess = max(excess, stream.length - maxlen)
    if not excess:
        return 0, False
    length = stream.length
    state, is_kept = _remove_oldest(stream, state_of(stream), min(excess, most))
    count = length - stream.length
    if count:
        save(stream, state)
    stream.is_partial = excess > count and not is_kept
    return count, stream.is_partial


def delete(stream: Collection, ids: Sequence[bytes]) -> tuple[int, bool]:
    """Remove a page of the named entries, even if a group has not handled them. Return how many, and if more remain."""
    existing = sorted({entry_id for entry_id in ids if ENTRY + entry_id in stream})
    count, _ = group_losses.remove_entries(stream, existing, is_trim=False)
    if count:
        save(stream, state_of(stream))
    stream.is_partial = count < len(existing)
    return count, stream.is_partial


def keep(stream: Collection, keeps_unhandled: bool) -> None:
    """Say whether trimming stops at the first entry that some group has not handled. This may create the stream."""
    summary = summary_of(stream)
    if summary.keeps_unhandled != keeps_unhandled:
        state = state_of(stream)
        stream.put(SUMMARY, summary._replace(keeps_unhandled=keeps_unhandled).packed())
        save(stream, state)


def set_last(stream: Collection, last: bytes, added: int | None, max_deleted: bytes) -> str:
    """Set the last id of a stream, and those of its totals that are given. Return "", or what prevents it."""
    if not stream.exists:
        return "missing"
    state = state_of(stream)
    summary = summary_of(stream)
    if last < max(summary.max_deleted, max_deleted):
        return "below deleted"
    if has_after(stream, last):
        return "below entry"
    if added is not None and added < stream.length:
        return "too few added"
    removed = summary.removed if added is None else added - stream.length
    if max_deleted == ZERO_ID:
        max_deleted = summary.max_deleted
    stream.put(SUMMARY, summary._replace(removed=removed, max_deleted=max_deleted).packed())
    origin = last if state.origin == ZERO_ID else state.origin
    save(stream, state._replace(last=last, trimmed=min(state.trimmed, last), origin=origin))
    return ""


def restore(stream: Collection, last: bytes, trimmed: bytes, is_exact: bool, max_age_ms: int) -> bool:
    """Give a copy the state of its original. Return False if the entries that it has contradict that state."""
    state = state_of(stream)
    is_behind = state.origin != ZERO_ID and last < state.last
    stream.is_unmet = is_behind or trimmed > last or stream.count(ENTRY, ENTRY + trimmed + FIRST) > 0
    if not stream.is_unmet:
        origin = last if state.origin == ZERO_ID else state.origin
        save(stream, StreamState(last, trimmed, origin, is_exact, state.clock_ms, max_age_ms))
    return not stream.is_unmet


def expire(stream: Collection, most: int) -> bool:
    """Remove up to `most` entries that are too old. If all are, return True instead: the caller deletes the stream.

    Only the trimmer calls this. It always stages the state, whose clock must have passed the ids of a stream that ends.
    """
    state = state_of(stream)
    young = pack_id(max(0, stream.now_ms - state.max_age_ms), 0) if state.max_age_ms else ZERO_ID
    if state.last < young and not _outlasts_entries(stream):
        save(stream, state)
        return True
    has_garbage = summary_of(stream).has_garbage
    if has_garbage:
        group_losses.collect_garbage(stream, most)
    before = max(young, _end_of_surplus(stream, most))
    removed, _ = trim(stream, None, before, most)
    if not removed:
        save(stream, state)
        if not has_garbage and stream.count(ENTRY, ENTRY + young):
            stream.cursor = 0  # a group keeps the oldest entry; see `resume_trimming`
    return False
