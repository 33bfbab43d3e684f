"""Hold a backup's acknowledgements and tails until it has logged the entries that they cover (SAFETY 34)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable

from zkv.core.node.storage.wal_buffer import WalBuffer

Send = Callable[[], None]


class Promises:
    """The messages of one node that wait for its WAL."""

    def __init__(self, wal: WalBuffer) -> None:
        self._wal = wal
        self._waiting: deque[tuple[int, dict[Hashable, Send]]] = deque()
        """(number of an append, the messages that wait for it by their subjects), oldest first."""

    def make(self, subject: Hashable, send: Send) -> None:
        """Call `send` once all records so far are logged, unless a later message on this subject replaces it."""
        append = self._wal.last_append
        waiting = self._waiting
        if waiting and waiting[-1][0] == append:
            _, messages = waiting[-1]
            messages[subject] = send
        elif waiting or not self._wal.may_promise(append):
            waiting.append((append, {subject: send}))
        else:
            send()

    def release(self) -> None:
        """Send the messages whose wait is over."""
        waiting = self._waiting
        due: dict[Hashable, Send] = {}
        while waiting and self._wal.may_promise(waiting[0][0]):
            _, messages = waiting.popleft()
            due |= messages
        for send in due.values():
            send()
