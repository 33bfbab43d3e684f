"""Elect a leader among managers, using only reads and compare-and-swap on the state store (SAFETY 39, 40).

The state store has a version, and a swap replaces pages only if the version is still the one that the sender knows. One
page, the *head*, names the leader. A manager claims leadership with a swap on the version at which it read all pages.
It therefore starts with everything that its predecessors wrote, and their later swaps fail. Safety does not depend on
any clock.

Clocks decide only when to claim leadership. The leader swaps a few times per second, even if nothing has changed. A
standby takes over when it has seen the same head for a while by its own clock, as in Patroni. If renewals have
recently been late, the standby and the leader each add a margin to that time (SAFETY 31).

A swap that gets no reply may have been applied, or may be applied later. The leader therefore reads the head again,
whose serial number shows whether it was. Until the head shows the swap, the leader resends the same pages; at most one
of these attempts can succeed.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from zkv.core.manager.membership.delays import RecentDelays
from zkv.core.manager.state.pages import DamagedState, Pages
from zkv.core.mapsync.leader_discovery import MAX_MANAGERS
from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Flag, Number, Texts, as_array

HEAD: Final = "head"
RENEWALS_PER_TIMEOUT: Final = 4
POLLS_PER_TIMEOUT: Final = 10
"""Number of swaps by the leader, and of reads by a standby, within one takeover timeout."""
LEADERLESS_FRACTION: Final = 0.7
"""Fraction of the takeover timeout that a standby waits once most nodes are looking for a leader. The nodes have
already waited before they began to look.
"""
NEW_LEADER_GRACE: Final = 3
"""Multiple of the takeover timeout that nodes get to find a new leader. Without it, on a slow network each leader would
be replaced before it is found.
"""
REREAD_MS: Final = 2000.0
"""Minimum interval at which a standby rereads all pages of a state that keeps changing."""
_ANY_LEADER: Final = 0
_LEADERS_HOST: Final = ""


class HeadPage(NamedTuple):
    """The page that every swap replaces."""

    leader: Number = 0
    """The boot id of the leader; 0 if there has been none."""
    serial: Number = 0
    """Incremented with each swap by a leader."""
    changed: Number = 0
    """The serial number of the last swap that changed other pages."""
    managers: Texts = ()
    """The endpoints of the managers, most recently registered first."""
    is_sure: Flag = False
    """Whether the leader knew that no member has a newer map than the state store."""


_FORM: Final = as_array(HeadPage)


class StoreRead(NamedTuple):
    """A request for a consistent read of the head, or of all pages if `whole` is true."""

    whole: bool


class Swap(NamedTuple):
    """A request to replace `pages` if the state store still has `version`."""

    version: int
    pages: Pages


class StoreReply(NamedTuple):
    """The result of a `StoreRead` or a `Swap`."""

    version: int | None = None
    """The version of the state store afterwards; None if the swap was rejected or the outcome is unknown."""
    pages: Pages = {}  # noqa: RUF012  # never changed
    trouble: str = ""
    """The error, if the outcome is unknown."""


class _Write(NamedTuple):
    head: HeadPage
    pages: Pages
    writes: int
    """Number of calls of `Election.write` that are durable once this swap succeeds."""
    began_ms: float


def head_of(pages: Pages) -> HeadPage:
    """Return the head in `pages`. Raises DamagedState if it cannot be parsed."""
    try:
        return _FORM.decode(wire.unpack(pages[HEAD])) if HEAD in pages else HeadPage()
    except wire.UNPARSABLE as error:
        raise DamagedState(f"cannot parse its head page ({error!r})") from error


class Election:
    """One manager's side of the election. The runtime executes each `request` and calls `on_reply` once before the
    next.
    """

    def __init__(self, boot: int, endpoint: str, takeover_ms: float) -> None:
        self._boot = boot
        self._endpoint = endpoint
        self.takeover_ms = takeover_ms
        self._delays = RecentDelays(takeover_ms)
        self.leads = False
        self.head = HeadPage()
        self.pages: Pages = {}
        """The result of the last read of all pages. A new leader starts from these."""
        self.trouble = ""
        """Why the last request to the state store failed; empty if it did not."""
        self.is_sure = False
        """See `HeadPage.is_sure`. A standby is sure if it has seen a sure leader write and has polled the state store
        without a gap since, which rules out a restore from a backup.
        """
        self._seen_ms = -inf
        """Send time of the last read made as a standby. An error of the state store resets it."""
        self.writes = self.durable = 0
        """Number of calls of `write`, and how many of them are durable."""
        self._version: int | None = None
        """The version of the state store, or None if it must be read before the next swap."""
        self._in_flight: StoreRead | Swap | None = None
        self._due_ms = -inf
        self._waiting: dict[str, bytes] = {}
        """The pages that are queued for the next swap."""
        self._writing: _Write | None = None
        """The swap that has been started and is not yet known to have succeeded."""
        self._confirmed_ms = -inf
        """When the last successful swap was first sent."""
        self._same_head_ms = self._same_leader_ms = inf
        """Since when all reads have returned the current head, and since when they have named the current leader."""
        self._requested_ms = self._whole_ms = -inf
        self._is_whole = False
        """Whether `pages` belongs to `_version`."""
        self._has_registered = False
        """Whether a swap of this manager has succeeded, and has thus listed its endpoint in `HeadPage.managers`."""

    @property
    def next_wake_ms(self) -> float:
        """When `request` should next be called."""
        return inf if self._in_flight is not None else self._due_ms

    def is_confirmed(self, now_ms: float) -> bool:
        """Return whether this manager leads, and has renewed its leadership so recently that no standby has timed
        out.
        """
        return self.leads and now_ms - self._confirmed_ms < self.takeover_ms + self._margin_ms(now_ms)

    def _margin_ms(self, now_ms: float) -> float:
        return self._delays.margin_ms(_LEADERS_HOST, now_ms)

    def _record_renewal(self, previous_ms: float, now_ms: float) -> None:
        """Record the delay of a renewal. The delays of successive leaders count together."""
        delay_ms = now_ms - previous_ms - self.takeover_ms / RENEWALS_PER_TIMEOUT
        self._delays.timeout_ms = self.takeover_ms
        self._delays.record(_ANY_LEADER, _LEADERS_HOST, delay_ms, now_ms)

    def write(self, pages: Pages) -> None:
        """Queue `pages` for the next swap. Only the leader may call this."""
        self._waiting |= pages
        self.writes += 1
        if not self.trouble:
            self._due_ms = -inf

    def request(self, now_ms: float, leaderless_ms: float = inf) -> StoreRead | Swap | None:
        """Return the request to send to the state store now, if any. `leaderless_ms` says since when most nodes have
        been looking for a leader.
        """
        if now_ms < self.next_wake_ms:
            return None
        if self.leads:
            self._in_flight = self._as_leader(now_ms)
        else:
            self._in_flight = self._as_standby(now_ms, leaderless_ms)
        if self._in_flight is not None:
            self._requested_ms = now_ms
        return self._in_flight

    def on_reply(self, reply: StoreReply, now_ms: float) -> None:
        """Handle the reply to the last request. Raises DamagedState."""
        request = self._in_flight
        self._in_flight = None
        self._version = reply.version
        self.trouble = reply.trouble
        self._is_whole = False
        self._due_ms = now_ms
        if reply.trouble:
            self._seen_ms = -inf
            self._same_head_ms = self._same_leader_ms = inf  # the leader may be unable to reach it too
            self._due_ms = self._requested_ms + self.takeover_ms / POLLS_PER_TIMEOUT
        elif isinstance(request, StoreRead):
            self._observe(head_of(reply.pages), now_ms)
            if request.whole:
                self.pages = reply.pages
                self._is_whole = True
                self._whole_ms = now_ms
        elif request is not None and reply.version is not None:
            self.head = head_of(request.pages)
            self._has_registered = True
            if self._writing is not None:
                self._written(self._writing, now_ms)

    def _observe(self, head: HeadPage, now_ms: float) -> None:
        former = self.head
        self.head = head
        is_same = (head.leader, head.serial) == (former.leader, former.serial)
        if not is_same and not self.leads and head.leader == former.leader:
            # The renewal may have come right after the previous read.
            self._record_renewal(self._same_head_ms + self.takeover_ms / POLLS_PER_TIMEOUT, now_ms)
        self._same_head_ms = min(self._same_head_ms, now_ms) if is_same else now_ms
        self._same_leader_ms = min(self._same_leader_ms, now_ms) if head.leader == former.leader else now_ms
        if self.leads and self._writing and self._shows_swap(head, self._writing):
            self._written(self._writing, now_ms)
            return
        if self._still_leads(is_same_head=is_same):
            return
        has_polled_without_gap = now_ms - self._seen_ms < self.takeover_ms and not self.leads
        if not has_polled_without_gap or not head.is_sure:
            self.is_sure = False
        elif not is_same:
            self.is_sure = head.serial > former.serial  # it has seen a sure leader write
        self._seen_ms = self._requested_ms
        self._stand_by()

    def _shows_swap(self, head: HeadPage, write: _Write) -> bool:
        """Return whether `head` proves that a swap of this manager was applied (SAFETY 40)."""
        return head.leader == self._boot and head.serial == write.head.serial

    def _still_leads(self, *, is_same_head: bool) -> bool:
        """Return whether this manager leads and no other has claimed leadership, so that it may swap (SAFETY 39)."""
        return self.leads and is_same_head

    def _stand_by(self) -> None:
        self.leads = False
        self._writing = None
        self._waiting = {}
        self.writes = self.durable

    def _written(self, write: _Write, now_ms: float) -> None:
        if self.leads:
            self._record_renewal(self._confirmed_ms, now_ms)
        self.leads = True
        self._writing = None
        self.durable = write.writes
        self._confirmed_ms = write.began_ms
        if not self._waiting:
            self._due_ms = write.began_ms + self.takeover_ms / RENEWALS_PER_TIMEOUT

    def _as_leader(self, now_ms: float) -> StoreRead | Swap:
        if self._version is None:
            return StoreRead(whole=False)
        if self._writing is None:
            serial = self.head.serial + 1
            changed = serial if self._waiting else self.head.changed
            head = HeadPage(self._boot, serial, changed, is_sure=self.is_sure)
            self._writing = _Write(head, self._waiting, self.writes, now_ms)
            self._waiting = {}
        return self._swap(self._writing.head, self._writing.pages)

    def _as_standby(self, now_ms: float, leaderless_ms: float) -> StoreRead | Swap | None:
        if self._version is None:
            is_old = head_of(self.pages).changed != self.head.changed
            return StoreRead(whole=is_old and now_ms - self._whole_ms >= REREAD_MS)
        if self._is_vacant(leaderless_ms):
            if not self._has_current_pages():
                return StoreRead(whole=True)
            return self._as_leader(now_ms)
        if not self._has_registered and self._endpoint not in self.head.managers:
            return self._swap(self.head, {})
        self._version = None
        self._due_ms = self._requested_ms + self.takeover_ms / POLLS_PER_TIMEOUT
        return None

    def _has_current_pages(self) -> bool:
        """Return whether `pages` has everything that earlier leaders wrote, as a claim requires (SAFETY 39)."""
        return self._is_whole

    def _is_vacant(self, leaderless_ms: float) -> bool:
        """Return whether this standby may claim leadership.

        The decision uses the time at which the last read was sent, because the reply may have waited while this process
        was paused.
        """
        if self.head.leader in (0, self._boot):
            return True  # no other manager claims to lead
        margin_ms = self._margin_ms(self._requested_ms)
        if self._requested_ms - self._same_head_ms >= self.takeover_ms + margin_ms:
            return True  # the leader has stopped renewing
        # The leader still renews, but most nodes may be unable to reach it.
        search_ends_ms = leaderless_ms + LEADERLESS_FRACTION * self.takeover_ms
        grace_ends_ms = self._same_leader_ms + NEW_LEADER_GRACE * self.takeover_ms
        return self._requested_ms >= max(search_ends_ms, grace_ends_ms) + margin_ms

    def _swap(self, head: HeadPage, pages: Pages) -> Swap:
        assert self._version is not None
        managers: Sequence[str] = self.head.managers
        if self._endpoint not in managers:
            managers = [self._endpoint, *managers][:MAX_MANAGERS]
        return Swap(self._version, {**pages, HEAD: wire.pack(_FORM.encode(head._replace(managers=managers)))})
