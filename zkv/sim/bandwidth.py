"""Simulated networks with a limited bandwidth: all frames that a process sends share its network card."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import Any

from zkv.core.protocol import wire
from zkv.sim.network import Network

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
"""Kinds of frames that answer a request. They travel on the connection of the request, so they do not wait behind the
sender's own requests."""
QUANTUM_BYTES = 16_000


class ThrottledNetwork(Network):
    """A network in which every process has a card that sends `bytes_per_ms`, shared fairly by its connections. Within a
    connection frames wait for each other, as in TCP."""

    bytes_per_ms = 12_500.0

    def __init__(self, *rest: Any) -> None:
        super().__init__(*rest)
        self.sent: Counter[str] = Counter()
        """Bytes, by kind of frame."""
        self._flows: dict[str, deque[Any]] = defaultdict(deque)
        """Sender -> names of its connections with waiting frames, in the order of their turns."""
        self._waiting: dict[Any, deque[list[Any]]] = {}
        """Connection -> [bytes left, link, message, delay, in order] of its frames."""
        self._sending: set[str] = set()

    def _transmit(self, link: tuple[str, str], message: Any, delay_ms: float, *, in_order: bool) -> None:
        frame, sender = message[1], link[0]
        self.sent[wire.KIND_NAMES.get(frame[3], "?")] += len(frame)
        name = (*link, frame[3] in REPLY_KINDS)
        if name not in self._waiting:
            self._waiting[name] = deque()
            self._flows[sender].append(name)
        self._waiting[name].append([len(frame), link, message, delay_ms, in_order])
        if sender not in self._sending:
            self._sending.add(sender)
            self._send_quantum(sender)

    def _send_quantum(self, sender: str) -> None:
        """Send a piece of the next connection's first frame; then it is the turn of the others."""
        if not self._flows[sender]:
            self._sending.discard(sender)
            return
        name = self._flows[sender].popleft()
        waiting = self._waiting[name]
        quantum = min(waiting[0][0], QUANTUM_BYTES)

        def sent() -> None:
            waiting[0][0] -= quantum
            if not waiting[0][0]:
                _, link, message, delay_ms, in_order = waiting.popleft()
                super(ThrottledNetwork, self)._transmit(link, message, delay_ms, in_order=in_order)
            if waiting:
                self._flows[sender].append(name)
            else:
                del self._waiting[name]
            self._send_quantum(sender)

        self.clock.after(quantum / self.bytes_per_ms, sent)

    def waiting_ms(self, sender: str) -> int:
        """How long the card of a process takes to send all that waits."""
        waiting = (one[0] for name, flow in self._waiting.items() if name[0] == sender for one in flow)
        return int(sum(waiting) / self.bytes_per_ms)
