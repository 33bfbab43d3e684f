"""A simulated network with limited bandwidth, in which all frames from a process share one network card."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import Any

from tests.simulator.network import Network
from zkv.core.protocol import wire

REPLY_KINDS = frozenset(
    (
        wire.ACK,
        wire.GRANT,
        wire.TAILS,
        wire.FENCED,
        wire.READ_GRANT,
        wire.READ_RETURN,
        wire.FRAGMENT_ACK,
        wire.MAP,
        wire.MAP_DELTA,
        wire.REPLY,
        wire.HELLO_ACK,
        wire.REFUSED,
    )
)
"""Kinds of frames that reply to a request. A reply travels on the connection of its request, so it does not queue
behind the sender's own requests.
"""
QUANTUM_BYTES = 16_000
"""The most bytes that one connection sends before the next one has its turn."""


class ThrottledNetwork(Network):
    """A network in which each process sends at most `bytes_per_ms`.

    The connections of a process share that bandwidth round-robin. Within a connection, frames are sent in order, as in
    TCP.
    """

    bytes_per_ms = 12_500.0

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.sent: Counter[str] = Counter()
        """Bytes sent, by kind of frame."""
        self._flows: dict[str, deque[Any]] = defaultdict(deque)
        """Sender -> its connections that have queued frames, in round-robin order."""
        self._waiting: dict[Any, deque[list[Any]]] = {}
        """Connection -> [bytes left, link, message, delay, in order] for each queued frame."""
        self._sending: set[str] = set()

    def _transmit(self, link: tuple[str, str], message: Any, delay_ms: float, *, in_order: bool) -> None:
        frame = message[1]
        sender = link[0]
        self.sent[wire.KIND_NAMES.get(frame[wire.KIND_OFFSET], "?")] += len(frame)
        name = (*link, frame[wire.KIND_OFFSET] in REPLY_KINDS)
        if name not in self._waiting:
            self._waiting[name] = deque()
            self._flows[sender].append(name)
        self._waiting[name].append([len(frame), link, message, delay_ms, in_order])
        if sender not in self._sending:
            self._sending.add(sender)
            self._send_quantum(sender)

    def _send_quantum(self, sender: str, turn_bytes: int = QUANTUM_BYTES) -> None:
        """Send up to `turn_bytes` of the next connection's first frame.

        A turn lasts for `QUANTUM_BYTES`, however many frames that is, so that small frames get their share.
        """
        if not self._flows[sender]:
            self._sending.discard(sender)
            return
        name = self._flows[sender].popleft()
        waiting = self._waiting[name]
        quantum = min(waiting[0][0], turn_bytes)

        def sent() -> None:
            waiting[0][0] -= quantum
            if not waiting[0][0]:
                _, link, message, delay_ms, in_order = waiting.popleft()
                super(ThrottledNetwork, self)._transmit(link, message, delay_ms, in_order=in_order)
            if waiting and quantum < turn_bytes:
                self._flows[sender].appendleft(name)
                self._send_quantum(sender, turn_bytes - quantum)
                return
            if waiting:
                self._flows[sender].append(name)
            else:
                del self._waiting[name]
            self._send_quantum(sender)

        self.clock.after(quantum / self.bytes_per_ms, sent)
