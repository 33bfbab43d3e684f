"""Check that no frame could overtake an earlier one by taking the other connection to a node (SAFETY 7, 24).

Overtaking does harm only if the earlier frame is slow, and in the case of a request only if its caller also gives up.
These checks therefore look at what the cores send, and treat the mere possibility as a violation. They do not see the
frames that travel in fragments.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from tests.checkers.violations import Violation
from tests.simulator.processes import NodeProcess
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import DirectPeer
from zkv.core.protocol.messages import Fragment, read


@dataclass
class Requests:
    """The requests of one client to one node."""

    client: int = 0
    sent: int = 0
    """The number of the last request on the DEALER."""
    answered: int = 0
    """The highest number whose reply has reached the client."""
    direct: dict[int, bytes] = field(default_factory=dict)
    """The unconfirmed requests that have taken only the direct connection, by number and oldest first."""


class OrderChecker:
    """Follows the requests and batches of a run."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._requests: dict[tuple[str, int], Requests] = defaultdict(Requests)
        """(client process, node) -> its requests."""
        self._batches: dict[tuple[int, int], tuple[int, set[bool]]] = {}
        """(sender, receiver) -> the newest batch, and for each connection that it took whether that is direct."""

    def record_reply(self, pid: str, node: int, frame: bytes) -> None:
        """Record a REPLY or REFUSED that has reached a client. A large REPLY counts from its first FRAGMENT."""
        if frame[wire.KIND_OFFSET] == wire.FRAGMENT:
            fragment = read(Fragment, frame)
            if fragment.index or fragment.data[wire.KIND_OFFSET] != wire.REPLY:
                return
            frame = fragment.data
        requests = self._requests[pid, node]
        requests.answered = max(requests.answered, wire.first_number(frame))

    def check_request(self, pid: str, node: int, frame: bytes) -> None:
        """Check a request that a client sends."""
        client = wire.decode_header(frame).sender
        number = wire.first_number(frame)
        requests = self._requests[pid, node]
        is_direct = type(node) is DirectPeer
        if client != requests.client:
            requests = self._requests[pid, node] = Requests(client)
        if not is_direct and requests.direct.get(number) == frame:
            self._counters["direct requests repeated"] += 1
            del requests.direct[number]
            ahead = [sent for sent in requests.direct if sent < number]
        else:
            requests.direct = {sent: kept for sent, kept in requests.direct.items() if sent > requests.answered}
            ahead = [requests.sent] if is_direct else list(requests.direct)
        earlier = max(ahead, default=0)
        if earlier > requests.answered:
            raise Violation(
                "out-of-order",
                f"request {number} of {pid} can overtake the unconfirmed request {earlier}, "
                "which took the other connection (SAFETY 24)",
            )
        if is_direct:
            self._counters["direct requests behind unconfirmed ones"] += bool(requests.direct)
            requests.direct[number] = frame
        else:
            requests.sent = max(requests.sent, number)

    def check_batch(self, process: NodeProcess, peer: int, frame: bytes) -> None:
        """Check a batch that a node sends."""
        seq = wire.STREAM.unpack_from(frame, wire.HEADER.size)[0]
        is_direct = type(peer) is DirectPeer
        newest, taken = self._batches.get((process.boot, peer), (0, {is_direct}))
        if seq == newest:
            taken.add(is_direct)
        elif seq > newest:
            self._batches[process.boot, peer] = seq, {is_direct}
        stream = process.core.state.peers.outgoing.get(peer)
        if seq == newest + 1 and is_direct not in taken and stream is not None:
            self._counters["streams that changed connection"] += 1
            if stream.acked < newest:
                raise Violation(
                    "out-of-order",
                    f"batch {seq} of {process.pid} can overtake the unacknowledged batch {newest}, "
                    "which took the other connection (SAFETY 7)",
                )
