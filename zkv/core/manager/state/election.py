"""Decides which of several managers leads, by nothing but reads and swaps of one register (pure; SAFETY 39, 40).

The register has a version, and a swap replaces pages only if that is still the version which its sender knows. One
page, the *head*, names the leader. A manager claims the lead by a swap on the version at which it has read everything.
So it begins with all that its predecessors have written, and their later swaps fail. No clock has a part in this.

Clocks only say when to claim. The leader swaps a few times a second, also without a change. A standby that sees the
same head for a while, by its own clock, takes over (as Patroni does).

A swap without an answer may have been done, or may yet be. So the head is read again: its serial number says which.
Until it shows that swap the same pages are sent again, and of all these tries one at most can succeed.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from zkv.core.manager.state.pages import DamagedState, Pages
from zkv.core.mapsync.leader_discovery import MAX_MANAGERS
from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Flag, Number, Texts, as_array

HEAD: Final = "head"
RENEWALS_PER_TIMEOUT: Final = 4
POLLS_PER_TIMEOUT: Final = 10
"""Swaps of the leader, and reads of a standby, within the time after which that takes over."""
LEADERLESS_FRACTION: Final = 0.7
"""Part of that time after which it does so if most nodes look for a leader. They have waited before they began to."""
NEW_LEADER_GRACE: Final = 3
"""So many times as long a new leader has to be found. Else, far apart, each would be deposed before it is."""
REREAD_MS: Final = 2000.0
"""A standby reads a state that keeps changing no more often."""


class Head(NamedTuple):
    """The page that every swap replaces."""

    leader: Number = 0
    serial: Number = 0
    """Counts the swaps of leaders."""
    changed: Number = 0
    """That of the last one which changed other pages."""
    managers: Texts = ()
    """Where managers listen, the one that came last first."""
    is_sure: Flag = False
    """Whether the leader knew that no member has a newer map than the register."""


_FORM: Final = as_array(Head)


class Read(NamedTuple):
    """Read the head, or all pages, as they are at one moment."""

    whole: bool


class Swap(NamedTuple):
    """Replace these pages if the register has this version."""

    version: int
    pages: Pages


class StoreReply(NamedTuple):
    """What came of a `Read` or a `Swap`."""

    version: int | None = None
    """The register's version then; None: the swap was refused, or nothing is known."""
    pages: Pages = {}  # noqa: RUF012  # never changed
    trouble: str = ""
    """Why nothing is known."""


class _Write(NamedTuple):
    head: Head
    pages: Pages
    writes: int
    """So many calls of `write` are durable with it."""
    began_ms: float


def head_of(pages: Pages) -> Head:
    """Raises Damaged."""
    try:
        return _FORM.decode(wire.unpack(pages[HEAD])) if HEAD in pages else Head()
    except wire.UNPARSABLE as error:
        raise DamagedState(f"its head does not parse ({error!r})") from error


class Election:
    """One manager's part. The host carries out each `request`, and brings one `answer` for it, before the next."""

    def __init__(self, boot: int, endpoint: str, takeover_ms: float) -> None:
        self._boot = boot
        self._endpoint = endpoint
        self.takeover_ms = takeover_ms
        self.leads = False
        self.head = Head()
        self.pages: Pages = {}
        """As they were last read as a whole. A new leader begins with these."""
        self.trouble = ""
        """Why the register did not answer the last request."""
        self.is_sure = False
        """As in `Head`. A standby is if it has seen such a leader write, and the register without a break since: so
        that was not restored from a backup meanwhile."""
        self._seen_ms = -inf
        self.writes = self.durable = 0
        """Calls of `write`, and how many of them the register has."""
        self._version: int | None = None
        """None: to be read before the next swap."""
        self._in_flight: Read | Swap | None = None
        self._due_ms = -inf
        self._waiting: dict[str, bytes] = {}
        self._writing: _Write | None = None
        self._confirmed_ms = -inf
        """When the last swap that has succeeded was first sent."""
        self._same_head_ms = self._same_leader_ms = inf
        """Since when all reads have shown this head, and this leader."""
        self._requested_ms = self._whole_ms = -inf
        self._is_whole = False
        """Whether `pages` are those of `_version`."""
        self._has_registered = False

    @property
    def next_wake_ms(self) -> float:
        """When `request` has another one."""
        return inf if self._in_flight is not None else self._due_ms

    def is_confirmed(self, now_ms: float) -> bool:
        """Whether it leads, and has pulsed so lately that no standby has lost patience."""
        return self.leads and now_ms - self._confirmed_ms < self.takeover_ms

    def write(self, pages: Pages) -> None:
        """Have these pages replaced. Only while it leads."""
        self._waiting |= pages
        self.writes += 1
        if not self.trouble:
            self._due_ms = -inf

    def request(self, now_ms: float, leaderless_ms: float = inf) -> Read | Swap | None:
        """What to ask the register now. `missed_ms`: since when most nodes have looked for a leader."""
        if now_ms < self.next_wake_ms:
            return None
        self._in_flight = self._as_leader(now_ms) if self.leads else self._as_standby(now_ms, leaderless_ms)
        if self._in_flight is not None:
            self._requested_ms = now_ms
        return self._in_flight

    def on_reply(self, reply: StoreReply, now_ms: float) -> None:
        """Take the answer to the last request. Raises Damaged."""
        request, self._in_flight = self._in_flight, None
        self._version, self.trouble, self._is_whole = reply.version, reply.trouble, False
        self._due_ms = now_ms
        if reply.trouble:
            self._seen_ms = -inf
            self._same_head_ms = self._same_leader_ms = inf  # the leader may be as helpless
            self._due_ms = self._requested_ms + self.takeover_ms / POLLS_PER_TIMEOUT
        elif isinstance(request, Read):
            self._observe(head_of(reply.pages), now_ms)
            if request.whole:
                self.pages, self._is_whole, self._whole_ms = reply.pages, True, now_ms
        elif request is not None and reply.version is not None:
            self.head, self._has_registered = head_of(request.pages), True
            if self._writing is not None:
                self._written(self._writing)

    def _observe(self, head: Head, now_ms: float) -> None:
        former, self.head = self.head, head
        is_same = (head.leader, head.serial) == (former.leader, former.serial)
        self._same_head_ms = min(self._same_head_ms, now_ms) if is_same else now_ms
        self._same_leader_ms = min(self._same_leader_ms, now_ms) if head.leader == former.leader else now_ms
        if self.leads and self._writing and (head.leader, head.serial) == (self._boot, self._writing.head.serial):
            self._written(self._writing)
        elif not (self.leads and is_same):
            is_unbroken = now_ms - self._seen_ms < self.takeover_ms and not self.leads
            self.is_sure = is_unbroken and head.is_sure and (self.is_sure if is_same else head.serial > former.serial)
            self._seen_ms = self._requested_ms
            self._stand_by()

    def _stand_by(self) -> None:
        self.leads, self._writing, self._waiting, self.writes = False, None, {}, self.durable

    def _written(self, write: _Write) -> None:
        self.leads, self._writing = True, None
        self.durable, self._confirmed_ms = write.writes, write.began_ms
        if not self._waiting:
            self._due_ms = write.began_ms + self.takeover_ms / RENEWALS_PER_TIMEOUT

    def _as_leader(self, now_ms: float) -> Read | Swap:
        if self._version is None:
            return Read(whole=False)
        if self._writing is None:
            serial = self.head.serial + 1
            head = Head(self._boot, serial, serial if self._waiting else self.head.changed, is_sure=self.is_sure)
            self._writing, self._waiting = _Write(head, self._waiting, self.writes, now_ms), {}
        return self._swap(self._writing.head, self._writing.pages)

    def _as_standby(self, now_ms: float, leaderless_ms: float) -> Read | Swap | None:
        if self._version is None:
            is_old = head_of(self.pages).changed != self.head.changed
            return Read(whole=is_old and now_ms - self._whole_ms >= REREAD_MS)
        if self._is_vacant(leaderless_ms):
            return self._as_leader(now_ms) if self._is_whole else Read(whole=True)
        if not self._has_registered and self._endpoint not in self.head.managers:
            return self._swap(self.head, {})
        self._version, self._due_ms = None, self._requested_ms + self.takeover_ms / POLLS_PER_TIMEOUT
        return None

    def _is_vacant(self, leaderless_ms: float) -> bool:
        """As of when the last read was sent: its answer may have waited while this process was stopped."""
        return (
            self.head.leader in (0, self._boot)
            or self._requested_ms - self._same_head_ms >= self.takeover_ms
            or self._requested_ms
            >= max(
                leaderless_ms + LEADERLESS_FRACTION * self.takeover_ms,
                self._same_leader_ms + NEW_LEADER_GRACE * self.takeover_ms,
            )
        )

    def _swap(self, head: Head, pages: Pages) -> Swap:
        assert self._version is not None
        managers: Sequence[str] = self.head.managers
        if self._endpoint not in managers:
            managers = [self._endpoint, *managers][:MAX_MANAGERS]
        return Swap(self._version, {**pages, HEAD: wire.pack(_FORM.encode(head._replace(managers=managers)))})
