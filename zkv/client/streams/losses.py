"""Decide from the pages of a stream whether its follower has missed an entry (SAFETY 54).

Invariant: a follower takes a page only if it has a proof that no entry between its position and that page was removed.

A stream knows up to which id it has been trimmed. For the streams that have ended between two pages, the proof is the
primary's `Lineage`, if it covers all that time, or else the id at which the shard says that they have ended. That id is
replicated, and is never earlier than the time at which an entry was added, even if the program has chosen the ids.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from zkv.core.protocol.streams import ZERO_ID, Lineage, StreamPage, unpack_id

CLOCK_MARGIN_S: Final = 1.0
"""The clocks of two primaries may differ by this much."""

_REMOVED: Final = "they were trimmed or deleted before it read them"
_REPLACED: Final = "the stream was restored, or given lower ids"
_FORGOTTEN: Final = "the stream may have vanished since then, with entries that it has not read"
_UNKNOWN_ID: Final = (
    "the stream has not had that id, so it may have been restored or replaced "
    "(to start at a time, give its milliseconds without a sequence number)"
)


class View(NamedTuple):
    """A stream as a follower has seen it at one moment."""

    page: StreamPage
    lineage: Lineage
    version: int
    observed_s: float
    confirmed_s: float
    """Until when the stream is known to have stayed as the page describes it."""
    cluster: int = 0
    shards: int = 0
    """The id of the cluster that has returned the page, and its number of shards."""

    @property
    def has_begun(self) -> bool:
        """Whether the stream exists and has had an entry."""
        return self.page.origin != ZERO_ID

    def continues(self, before: View) -> bool:
        """Return whether an earlier view shows the same stream, and not another one of its name."""
        if self.shards != before.shards:  # the stream was copied, and begins where it had been trimmed by then
            is_copy = ZERO_ID < self.page.origin <= max(before.page.last, self.page.trimmed)
            return before.has_begun and is_copy
        if self.cluster != before.cluster or self.lineage.anchor != before.lineage.anchor:
            return False
        return self.has_begun and self.page.origin == before.page.origin


def loss_at_start(page: StreamPage, after: bytes) -> str | None:
    """Return why a follower cannot start after an id, or None. At 0-0, it does not ask for forgotten streams."""
    if after >= page.trimmed:
        return None
    if page.is_exact:
        return _REMOVED
    return None if after == ZERO_ID else _FORGOTTEN


def loss_at_resumption(page: StreamPage, after: bytes, *, was_entry: bool) -> str | None:
    """Return why a follower cannot continue where an earlier one has stopped, or None.

    The stream must know the id. Otherwise it is not the stream that the earlier follower has read.
    """
    if after == ZERO_ID or after <= page.trimmed:
        return loss_at_start(page, after)
    return None if was_entry or after == page.last else _UNKNOWN_ID


def loss_between(before: View, now: View, position: bytes, passed: bytes) -> str | None:
    """Return why a follower that has delivered the page `before` cannot continue with `now`, or None.

    `passed` is the highest id that its caller has left behind. No entry up to that id can be delivered in order.
    """
    page = now.page
    if now.continues(before):
        if page.last < min(position, before.page.last) or page.trimmed < before.page.trimmed:
            return _REPLACED
        return _REMOVED if position < page.trimmed else None
    if now.has_begun and page.origin <= passed:
        return _REPLACED
    if now.has_begun and page.origin <= page.trimmed:
        reason = loss_at_start(page, position)
        if reason:
            return reason
    if (now.cluster, now.shards) != (before.cluster, before.shards):  # a copy has nothing of the streams that had ended
        return _FORGOTTEN
    if now.lineage.anchor and now.lineage.anchor == before.lineage.anchor:  # it had no entry yet, and has not ended
        return None
    if before.lineage.since == now.lineage.since:
        return _loss_by_lineage(before, before.lineage, now.lineage, position)
    return _loss_by_ids(before, now)


def _loss_by_lineage(before: View, old: Lineage, new: Lineage, position: bytes) -> str | None:
    """Return None if no stream has ended, or only the one that the follower has read to its end."""
    if not before.has_begun:
        return None if new.ended == old.ended else _REMOVED
    was_read_to_its_end = new.ended.anchor == old.anchor and new.ended.last <= _read_up_to(before, position)
    return None if was_read_to_its_end else _REMOVED


def _loss_by_ids(before: View, now: View) -> str | None:
    """Return None if the ended streams of this name had no entry that the follower has not reached."""
    page = now.page
    if page.trimmed < before.page.last or _hides_earlier_streams(now):
        return _FORGOTTEN
    if page.trimmed == before.page.last and not before.page.has_more:
        return None
    if page.is_exact:
        return _REMOVED
    return None if _was_caught_up_after(before, page.trimmed) else _FORGOTTEN


def _hides_earlier_streams(view: View) -> bool:
    """Return whether a stream has begun with an id at or below the end of its predecessors, and so does not tell it."""
    return view.has_begun and view.page.is_exact and view.page.trimmed == ZERO_ID


def _read_up_to(view: View, position: bytes) -> bytes:
    """Return the id up to which the follower has all entries. No entry need have the last id of a stream."""
    return position if view.page.has_more else max(position, view.page.last)


def _was_caught_up_after(view: View, entry_id: bytes) -> bool:
    """Return whether the follower had all entries at a moment that was later than the time in an id."""
    confirmed_ms = view.page.now_ms + 1000 * (view.confirmed_s - view.observed_s - CLOCK_MARGIN_S)
    return not view.page.has_more and unpack_id(entry_id)[0] < confirmed_ms
