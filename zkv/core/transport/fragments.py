"""Sends long frames in pieces, so that a large value does not delay the leases and heartbeats on its link.

A window of pieces is under way to each destination, and each acknowledgement releases the next (`pacing.py` says how
many, and how long they are). Leases, grants and acknowledgements are sent in between. Batches of a numbered stream do
not overtake a long one before them: the receiver would refuse them as a gap. On a quick link a long frame delays the
others less than cutting it costs: there batches, requests and replies are sent whole, up to `UNCUT_PIECES` pieces.
Elsewhere requests and replies are cut sooner than others, so that the waiting side sees progress.

If a piece is lost its transfer ends after a while. The sender of the frame sends it again, as any lost frame.
"""

from __future__ import annotations

import struct
from collections import deque
from typing import Final

from zkv.core.limits import ANSWERS_BYTES, QUEUE_BYTES, SHORT_BYTES, UNREAD_ALL_BYTES, UNREAD_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import Fragment, FragmentAck, encode, read
from zkv.core.protocol.wire import FRAGMENT_BYTES, HEADER
from zkv.core.transport.fragment_window import PIECE_BYTES, Pace, Paths
from zkv.core.transport.reassembly import Partials
from zkv.core.transport.slow_readers import Unread

UNDOUBTED_BYTES: Final = 2 * PIECE_BYTES
"""Frames up to this length are sent whole on any link."""
UNCUT_PIECES: Final = 5
"""Enough to send a client's batch (1 MiB of values) whole."""
STALLED_MS: Final = 1000.0
"""A transfer without an acknowledgement for this time is given up."""
CLIENTS_STALLED_MS: Final = 5000.0
"""The same for requests and replies: a client's network may be slow, and no other frames wait for them. (A TCP
connection starts slowly, and doubles its rate in each round trip.)"""
ENOUGH_BYTES: Final = UNREAD_BYTES
"""Answers that may always wait for one connection, however many wait for others."""
IN_STREAM: Final = frozenset((wire.BATCH,))
OF_CLIENTS: Final = frozenset((wire.REQUEST, wire.REPLY))
UNCUT: Final = OF_CLIENTS | IN_STREAM
"""Kinds that are sent whole where the link is quick, up to `UNCUT_PIECES` pieces."""

_EMPTY: Final = wire.pack(b"")
_BIN: Final = struct.Struct(">BI")
"""The head of a MessagePack `bin 32`: its tag and its length."""


class _Transfer:
    """A long frame that is being sent in pieces."""

    __slots__ = ("acked", "count", "frame", "number", "piece_bytes", "progress_ms", "sent_ms", "stalled_ms")

    def __init__(self, frame: bytes, number: int, piece_bytes: int, now_ms: float, stalled_ms: float) -> None:
        self.frame = frame
        self.number = number
        self.piece_bytes = piece_bytes
        self.count = -(-len(frame) // piece_bytes)
        self.acked = 0
        self.sent_ms: list[float] = []
        """When each piece left."""
        self.progress_ms = now_ms
        """When a piece was last acknowledged."""
        self.stalled_ms = stalled_ms


class _Outbox:
    """Frames that are being sent in pieces to one destination, or wait behind these."""

    __slots__ = ("begun", "bytes", "frames", "pace")

    def __init__(self) -> None:
        self.frames: deque[bytes] = deque()
        """Frames that wait."""
        self.begun: dict[int, _Transfer] = {}
        """Transfers by number. Only the last one has pieces that are still to be sent."""
        self.bytes = 0
        """Length of all these frames."""
        self.pace = Pace()

    def holds(self, frame: bytes) -> bool:
        """Whether this frame object is waiting or being sent."""
        return any(frame is one for one in self.frames) or any(frame is one.frame for one in self.begun.values())

    def end(self, number: int) -> None:
        """Remove a transfer that is complete or lost."""
        transfer = self.begun.pop(number)
        self.bytes -= len(transfer.frame)
        self.pace.under_way -= len(transfer.sent_ms) - transfer.acked


class Fragments:
    """Cuts and joins the long frames of one process. `stalled_ms`: in place of `STALLED_MS`."""

    __slots__ = ("_acks", "_outboxes", "_partials", "_paths", "_stalled_ms", "_transfers", "_unread")

    def __init__(self, stalled_ms: float = STALLED_MS) -> None:
        self._stalled_ms = stalled_ms
        self._paths = Paths()
        self._outboxes: dict[Address, _Outbox] = {}
        self._partials = Partials()
        self._unread = Unread()
        self._acks: list[tuple[Address, bytes]] = []
        self._transfers = 0

    def acknowledgements(self, now_ms: float) -> list[tuple[Address, bytes]]:
        """Return the acknowledgements of pieces, where `outgoing` is not used."""
        self._partials.forget_old(now_ms)
        acks, self._acks = self._acks, []
        return acks

    def outgoing(self, out: list[tuple[Address, bytes]], now_ms: float) -> list[tuple[Address, bytes]]:
        """Return what to send now. The rest of `out` waits."""
        if self._partials.by_source:  # saves a call in every turn
            self._partials.forget_old(now_ms)
        if not self._outboxes and not self._acks:
            for _, frame in out:  # faster than `all(…)`: this runs in every turn, mostly for one frame
                if len(frame) > SHORT_BYTES:
                    break
            else:
                return out
        leaving, self._acks = self._acks, []
        for to, frame in out:
            outbox = self._outboxes.get(to)
            if (outbox is None or frame[3] not in IN_STREAM) and self._may_pass(to, frame, now_ms):
                leaving.append((to, frame))
                continue
            if outbox is None:
                outbox = self._outboxes[to] = _Outbox()
            if outbox.holds(frame):
                continue  # a stream has sent it again after a timeout, but it is still under way
            if not outbox.bytes or outbox.bytes + len(frame) <= (QUEUE_BYTES if type(to) is int else ANSWERS_BYTES):
                outbox.frames.append(frame)
                outbox.bytes += len(frame)
        for to in list(self._outboxes):
            self._pump(to, leaving, now_ms)
        return leaving

    def _may_pass(self, to: Address, frame: bytes, now_ms: float) -> bool:
        """Whether a frame is sent whole."""
        if len(frame) <= SHORT_BYTES:
            return True
        if len(frame) > self._whole_bytes(to, frame, now_ms):
            return False
        if isinstance(to, bytes):
            if not self._unread.is_trusted(to):
                return False
            self._unread.sent(to, len(frame), now_ms)
        return True

    def _whole_bytes(self, to: Address, frame: bytes, now_ms: float) -> int:
        """How long a frame of this kind may be without being cut, on this link."""
        if len(frame) <= UNDOUBTED_BYTES or frame[3] not in UNCUT:
            return FRAGMENT_BYTES
        if self._paths.is_quick(to, now_ms):
            return UNCUT_PIECES * FRAGMENT_BYTES
        return UNDOUBTED_BYTES if frame[3] in OF_CLIENTS else FRAGMENT_BYTES

    def _pump(self, to: Address, leaving: list[tuple[Address, bytes]], now_ms: float) -> None:
        """Send as many pieces as may be under way."""
        outbox, route = self._outboxes[to], to if isinstance(to, bytes) else None
        pace, last = outbox.pace, None
        for transfer in list(outbox.begun.values()):
            if now_ms - transfer.progress_ms <= transfer.stalled_ms:
                last = transfer
            elif route is None:
                outbox.end(transfer.number)
            else:
                del self._outboxes[to]  # the peer asks again when it reads again
                self._unread.stalled(route, now_ms)
                return
        while True:
            if last is not None and len(last.sent_ms) < last.count:
                if pace.under_way >= pace.window:
                    return
                if route is not None:
                    if self._unread.is_deaf(route, now_ms):
                        break
                    self._unread.sent(route, last.piece_bytes, now_ms)
                leaving.append((to, _piece(last, len(last.sent_ms))))
                last.sent_ms.append(now_ms)
                pace.under_way += 1
            elif outbox.frames:
                frame = outbox.frames.popleft()
                if self._may_pass(to, frame, now_ms):
                    leaving.append((to, frame))
                    outbox.bytes -= len(frame)
                else:
                    last = self._begin(to, frame, now_ms)
                    outbox.begun[last.number] = last
            else:
                break
        if not outbox.begun or (route is not None and self._unread.is_deaf(route, now_ms)):
            del self._outboxes[to]

    def _begin(self, to: Address, frame: bytes, now_ms: float) -> _Transfer:
        self._transfers += 1
        of_client = frame[3] in OF_CLIENTS
        piece_bytes = self._paths.piece_bytes(to, now_ms, doubted=of_client)
        if len(frame) <= piece_bytes:  # short enough to be sent whole, but the receiver has to show that it reads
            piece_bytes = -(-len(frame) // 2)
        stalled_ms = max(CLIENTS_STALLED_MS, self._stalled_ms) if of_client else self._stalled_ms
        return _Transfer(frame, self._transfers, piece_bytes, now_ms, stalled_ms)

    def _acknowledged(self, source: Address, number: int, received: int, now_ms: float) -> None:
        """The receiver has the first `received` pieces of a transfer."""
        outbox = self._outboxes.get(source)
        transfer = outbox.begun.get(number) if outbox is not None else None
        if outbox is None or transfer is None or not transfer.acked < received <= len(transfer.sent_ms):
            return
        for sent_ms in transfer.sent_ms[transfer.acked : received]:
            outbox.pace.returned(sent_ms, transfer.piece_bytes, now_ms)
        transfer.acked, transfer.progress_ms = received, now_ms
        if received == transfer.count:
            outbox.end(number)
            self._paths.learn(source, outbox.pace.quickest_ms, now_ms)

    def forget(self, peer: Address) -> None:
        """The connection to a peer broke: what was under way is lost."""
        self._outboxes.pop(peer, None)
        self._partials.forget(peer)

    def receive(self, source: Address, frame: bytes, now_ms: float) -> tuple[wire.Header, bytes] | None:
        """Return (header, frame) if a frame is complete: it came whole, or this was its last piece. Raises
        `Malformed`."""
        header = wire.decode_header(frame)
        if header.kind not in (wire.FRAGMENT, wire.FRAGMENT_ACK):
            return header, frame
        whole = self.incoming(source, header, frame, now_ms)
        return None if whole is None else (wire.decode_header(whole), whole)

    def incoming(self, source: Address, header: wire.Header, frame: bytes, now_ms: float) -> bytes | None:
        """Take a piece or an acknowledgement. Return the whole frame if this was its last piece."""
        if header.kind == wire.FRAGMENT_ACK:
            number, received = read(FragmentAck, frame)
            self._acknowledged(source, number, received, now_ms)
            if isinstance(source, bytes):
                self._unread.reads(source)
            return None
        taken = self._partials.take(source, header.sender, read(Fragment, frame), now_ms)
        if taken is None:
            return None
        ack, whole = taken
        answer = encode(ack, header.cluster, header.target, header.sender, 0)
        self._acks.append((source, answer))
        return whole

    def has_enough(self, source: Address, now_ms: float) -> bool:
        """Whether to make no more answers for `source`: it does not read, or too many wait."""
        if not isinstance(source, bytes):
            return False
        outbox = self._outboxes.get(source)
        if outbox is None or outbox.bytes < ENOUGH_BYTES:
            return self._unread.is_deaf(source, now_ms)
        waiting = sum(one.bytes for to, one in self._outboxes.items() if isinstance(to, bytes))
        return outbox.bytes >= ANSWERS_BYTES // 2 or waiting >= UNREAD_ALL_BYTES // 2

    def moves(self, peer: Address, now_ms: float) -> bool:
        """Whether a long frame to or from `peer` makes progress."""
        moved_ms = self._partials.grown_ms(peer)
        if (outbox := self._outboxes.get(peer)) is not None:
            moved_ms = max((moved_ms, *(transfer.progress_ms for transfer in outbox.begun.values())))
        return now_ms - moved_ms < CLIENTS_STALLED_MS

    def next_wake_ms(self) -> float:
        """Return when a stalled transfer is to be given up."""
        wake_ms = self._partials.next_wake_ms()
        for outbox in self._outboxes.values():
            for transfer in outbox.begun.values():
                wake_ms = min(wake_ms, transfer.progress_ms + transfer.stalled_ms)
        return wake_ms


def _piece(transfer: _Transfer, index: int) -> bytes:
    """Make one FRAGMENT, whose header has the addresses of the whole frame."""
    frame, start = transfer.frame, index * transfer.piece_bytes
    _, _, _, cluster, sender, target, map_version = HEADER.unpack_from(frame)
    chunk = memoryview(frame)[start : start + transfer.piece_bytes]
    # If the chunk were packed like any body it would be copied four times: by slice, buffer, body and frame. So an
    # empty one is packed, and replaced by the real one.
    around = encode(Fragment(transfer.number, index, transfer.count, b""), cluster, sender, target, map_version)
    return b"".join((around[: -len(_EMPTY)], _BIN.pack(0xC6, len(chunk)), chunk))
