"""Decide from two consecutive pages of a stream whether its follower has missed an entry (SAFETY 54).

A stream knows up to which id it has been trimmed. For the streams that have ended between the pages, the primary's
`Lineage` gives the answer. If the primary has not kept it for all that time, the follower judges by the ids, and
reports a loss if they leave a doubt.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from zkv.core.protocol.streams import ZERO_ID, Lineage, StreamPage, unpack_id

CLOCK_MARGIN_S: Final = 1.0
"""The clocks of two primaries may differ by this much."""

_REMOVED: Final = "they were trimmed or deleted before it read them"
_REPLACED: Final = "the stream was restored, or given lower ids"
_FORGOTTEN: Final = "the stream may have vanished since then, with entries that it has not read"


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
        if self.lineage.anchor != before.lineage.anchor:
            return False
        return self.has_begun and self.page.origin == before.page.origin


def loss_at_start(page: StreamPage, after: bytes) -> str | None:
    """Return why a follower cannot start after an id, or None. At 0-0, it does not ask for forgotten streams."""
    if after >= page.trimmed:
        return None
    if page.is_exact:
        return _REMOVED
    return None if after == ZERO_ID else _FORGOTTEN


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
    if before.lineage.since == now.lineage.since:
        return _loss_by_lineage(before, before.lineage, now.lineage, position)
    return _loss_by_ids(before, page, position)


def _loss_by_lineage(before: View, old: Lineage, new: Lineage, position: bytes) -> str | None:
    """Return None if no stream has ended, or only the one that the follower has read to its end."""
    if not before.has_begun:
        return None if new.ended == old.ended else _REMOVED
    was_read_to_its_end = new.ended.anchor == old.anchor and new.ended.last <= _read_up_to(before, position)
    return None if was_read_to_its_end else _REMOVED


def _loss_by_ids(before: View, page: StreamPage, position: bytes) -> str | None:
    """Return None if the ended streams of this name had no id that the follower has not reached."""
    if before.has_begun and page.trimmed < before.page.last:  # the new stream does not say where the old one has ended
        return _REPLACED
    if not before.has_begun and page.is_exact and page.trimmed not in (ZERO_ID, before.page.trimmed):
        return _REMOVED
    if page.trimmed <= _read_up_to(before, position):
        return None
    if page.is_exact:
        return _REMOVED
    return None if _was_caught_up_after(before, page.trimmed) else _FORGOTTEN


def _read_up_to(view: View, position: bytes) -> bytes:
    """Return the id up to which the follower has all entries. No entry need have the last id of a stream."""
    return position if view.page.has_more else max(position, view.page.last)


def _was_caught_up_after(view: View, entry_id: bytes) -> bool:
    """Return whether the follower had all entries at a moment that was later than the time in an id."""
    confirmed_ms = view.page.now_ms + 1000 * (view.confirmed_s - view.observed_s - CLOCK_MARGIN_S)
    return not view.page.has_more and unpack_id(entry_id)[0] < confirmed_ms
