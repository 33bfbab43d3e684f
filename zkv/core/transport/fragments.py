"""Sends long frames in pieces, so that a large value does not delay the leases and heartbeats on its link.

A window of pieces is under way to each destination, and each acknowledgement releases the next (`pacing.py` says how
many, and how long they are). Leases, grants and acknowledgements are sent in between. Batches of a numbered stream do
not overtake a long one before them: the receiver would refuse them as a gap. On a quick link a long frame delays the
others less than cutting it costs: there batches, requests and replies are sent whole, up to `FAST_WHOLE_FRAGMENTS` pieces.
Elsewhere requests and replies are cut sooner than others, so that the waiting side sees progress.

If a piece is lost its transfer ends after a while. The sender of the frame sends it again, as any lost frame.
"""

from __future__ import annotations

import struct
from collections import deque
from typing import Final

from zkv.core.limits import QUEUE_BYTES, REPLY_QUEUE_BYTES, SHORT_BYTES, UNREAD_BYTES, UNREAD_TOTAL_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import Fragment, FragmentAck, encode, read
from zkv.core.protocol.wire import FRAGMENT_BYTES, HEADER
from zkv.core.transport.fragment_window import SMALL_FRAGMENT_BYTES, FragmentWindow, LinkSpeeds
from zkv.core.transport.reassembly import Reassembler
from zkv.core.transport.slow_readers import SlowReaders

ALWAYS_WHOLE_BYTES: Final = 2 * SMALL_FRAGMENT_BYTES
"""Frames up to this length are sent whole on any link."""
FAST_WHOLE_FRAGMENTS: Final = 5
"""Enough to send a client's batch (1 MiB of values) whole."""
STALLED_MS: Final = 1000.0
"""A transfer without an acknowledgement for this time is given up."""
CLIENT_STALLED_MS: Final = 5000.0
"""The same for requests and replies: a client's network may be slow, and no other frames wait for them. (A TCP
connection starts slowly, and doubles its rate in each round trip.)"""
GUARANTEED_REPLY_BYTES: Final = UNREAD_BYTES
"""Answers that may always wait for one connection, however many wait for others."""
STREAM_KINDS: Final = frozenset((wire.BATCH,))
CLIENT_KINDS: Final = frozenset((wire.REQUEST, wire.REPLY))
FAST_WHOLE_KINDS: Final = CLIENT_KINDS | STREAM_KINDS
"""Kinds that are sent whole where the link is quick, up to `FAST_WHOLE_FRAGMENTS` pieces."""

_EMPTY: Final = wire.pack(b"")
_BIN: Final = struct.Struct(">BI")
"""The head of a MessagePack `bin 32`: its tag and its length."""


class _Transfer:
    """A long frame that is being sent in pieces."""

    __slots__ = ("acked", "count", "fragment_bytes", "frame", "number", "progress_ms", "sent_ms", "stalled_ms")

    def __init__(self, frame: bytes, number: int, fragment_bytes: int, now_ms: float, stalled_ms: float) -> None:
        self.frame = frame
        self.number = number
        self.fragment_bytes = fragment_bytes
        self.count = -(-len(frame) // fragment_bytes)
        self.acked = 0
        self.sent_ms: list[float] = []
        """When each piece left."""
        self.progress_ms = now_ms
        """When a piece was last acknowledged."""
        self.stalled_ms = stalled_ms


class _Outbox:
    """Frames that are being sent in pieces to one destination, or wait behind these."""

    __slots__ = ("bytes", "frames", "transfers", "window")

    def __init__(self) -> None:
        self.frames: deque[bytes] = deque()
        """Frames that wait."""
        self.transfers: dict[int, _Transfer] = {}
        """Transfers by number. Only the last one has pieces that are still to be sent."""
        self.bytes = 0
        """Length of all these frames."""
        self.window = FragmentWindow()

    def holds(self, frame: bytes) -> bool:
        """Whether this frame object is waiting or being sent."""
        return any(frame is one for one in self.frames) or any(frame is one.frame for one in self.transfers.values())

    def remove(self, number: int) -> None:
        """Remove a transfer that is complete or lost."""
        transfer = self.transfers.pop(number)
        self.bytes -= len(transfer.frame)
        self.window.in_flight -= len(transfer.sent_ms) - transfer.acked


class Fragments:
    """Cuts and joins the long frames of one process. `stalled_ms`: in place of `STALLED_MS`."""

    __slots__ = ("_acks", "_outboxes", "_reassembler", "_slow_readers", "_speeds", "_stalled_ms", "_transfers")

    def __init__(self, stalled_ms: float = STALLED_MS) -> None:
        self._stalled_ms = stalled_ms
        self._speeds = LinkSpeeds()
        self._outboxes: dict[Address, _Outbox] = {}
        self._reassembler = Reassembler()
        self._slow_readers = SlowReaders()
        self._acks: list[tuple[Address, bytes]] = []
        self._transfers = 0

    def acknowledgements(self, now_ms: float) -> list[tuple[Address, bytes]]:
        """Return the acknowledgements of pieces, where `outgoing` is not used."""
        self._reassembler.drop_stalled(now_ms)
        acks, self._acks = self._acks, []
        return acks

    def outgoing(self, out: list[tuple[Address, bytes]], now_ms: float) -> list[tuple[Address, bytes]]:
        """Return what to send now. The rest of `out` waits."""
        if self._reassembler.by_source:  # saves a call in every turn
            self._reassembler.drop_stalled(now_ms)
        if not self._outboxes and not self._acks:
            for _, frame in out:  # faster than `all(…)`: this runs in every turn, mostly for one frame
                if len(frame) > SHORT_BYTES:
                    break
            else:
                return out
        to_send, self._acks = self._acks, []
        for to, frame in out:
            outbox = self._outboxes.get(to)
            if (outbox is None or frame[3] not in STREAM_KINDS) and self._admit_whole(to, frame, now_ms):
                to_send.append((to, frame))
                continue
            if outbox is None:
                outbox = self._outboxes[to] = _Outbox()
            if outbox.holds(frame):
                continue  # a stream has sent it again after a timeout, but it is still under way
            if not outbox.bytes or outbox.bytes + len(frame) <= (QUEUE_BYTES if type(to) is int else REPLY_QUEUE_BYTES):
                outbox.frames.append(frame)
                outbox.bytes += len(frame)
        for to in list(self._outboxes):
            self._pump(to, to_send, now_ms)
        return to_send

    def _admit_whole(self, to: Address, frame: bytes, now_ms: float) -> bool:
        """Whether a frame is sent whole."""
        if len(frame) <= SHORT_BYTES:
            return True
        if len(frame) > self._whole_bytes(to, frame, now_ms):
            return False
        if isinstance(to, bytes):
            if not self._slow_readers.is_trusted(to):
                return False
            self._slow_readers.on_sent(to, len(frame), now_ms)
        return True

    def _whole_bytes(self, to: Address, frame: bytes, now_ms: float) -> int:
        """How long a frame of this kind may be without being cut, on this link."""
        if len(frame) <= ALWAYS_WHOLE_BYTES or frame[3] not in FAST_WHOLE_KINDS:
            return FRAGMENT_BYTES
        if self._speeds.is_fast(to, now_ms):
            return FAST_WHOLE_FRAGMENTS * FRAGMENT_BYTES
        return ALWAYS_WHOLE_BYTES if frame[3] in CLIENT_KINDS else FRAGMENT_BYTES

    def _pump(self, to: Address, to_send: list[tuple[Address, bytes]], now_ms: float) -> None:
        """Send as many pieces as may be under way."""
        outbox, route = self._outboxes[to], to if isinstance(to, bytes) else None
        window, last = outbox.window, None
        for transfer in list(outbox.transfers.values()):
            if now_ms - transfer.progress_ms <= transfer.stalled_ms:
                last = transfer
            elif route is None:
                outbox.remove(transfer.number)
            else:
                del self._outboxes[to]  # the peer asks again when it reads again
                self._slow_readers.on_stalled(route, now_ms)
                return
        while True:
            if last is not None and len(last.sent_ms) < last.count:
                if window.in_flight >= window.size:
                    return
                if route is not None:
                    if self._slow_readers.is_blocked(route, now_ms):
                        break
                    self._slow_readers.on_sent(route, last.fragment_bytes, now_ms)
                to_send.append((to, _encode_fragment(last, len(last.sent_ms))))
                last.sent_ms.append(now_ms)
                window.in_flight += 1
            elif outbox.frames:
                frame = outbox.frames.popleft()
                if self._admit_whole(to, frame, now_ms):
                    to_send.append((to, frame))
                    outbox.bytes -= len(frame)
                else:
                    last = self._begin(to, frame, now_ms)
                    outbox.transfers[last.number] = last
            else:
                break
        if not outbox.transfers or (route is not None and self._slow_readers.is_blocked(route, now_ms)):
            del self._outboxes[to]

    def _begin(self, to: Address, frame: bytes, now_ms: float) -> _Transfer:
        self._transfers += 1
        is_client_kind = frame[3] in CLIENT_KINDS
        fragment_bytes = self._speeds.fragment_bytes(to, now_ms, assume_slow=is_client_kind)
        if len(frame) <= fragment_bytes:  # short enough to be sent whole, but the receiver has to show that it reads
            fragment_bytes = -(-len(frame) // 2)
        stalled_ms = max(CLIENT_STALLED_MS, self._stalled_ms) if is_client_kind else self._stalled_ms
        return _Transfer(frame, self._transfers, fragment_bytes, now_ms, stalled_ms)

    def _on_ack(self, source: Address, number: int, received: int, now_ms: float) -> None:
        """The receiver has the first `received` pieces of a transfer."""
        outbox = self._outboxes.get(source)
        transfer = outbox.transfers.get(number) if outbox is not None else None
        if outbox is None or transfer is None or not transfer.acked < received <= len(transfer.sent_ms):
            return
        for sent_ms in transfer.sent_ms[transfer.acked : received]:
            outbox.window.on_ack(sent_ms, transfer.fragment_bytes, now_ms)
        transfer.acked, transfer.progress_ms = received, now_ms
        if received == transfer.count:
            outbox.remove(number)
            self._speeds.record_rtt(source, outbox.window.min_rtt_ms, now_ms)

    def forget(self, peer: Address) -> None:
        """The connection to a peer broke: what was under way is lost."""
        self._outboxes.pop(peer, None)
        self._reassembler.forget(peer)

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
            self._on_ack(source, number, received, now_ms)
            if isinstance(source, bytes):
                self._slow_readers.on_ack(source)
            return None
        taken = self._reassembler.add(source, header.sender, read(Fragment, frame), now_ms)
        if taken is None:
            return None
        ack, whole = taken
        ack_frame = encode(ack, header.cluster, header.target, header.sender, 0)
        self._acks.append((source, ack_frame))
        return whole

    def is_backlogged(self, source: Address, now_ms: float) -> bool:
        """Whether to make no more answers for `source`: it does not read, or too many wait."""
        if not isinstance(source, bytes):
            return False
        outbox = self._outboxes.get(source)
        if outbox is None or outbox.bytes < GUARANTEED_REPLY_BYTES:
            return self._slow_readers.is_blocked(source, now_ms)
        waiting = sum(one.bytes for to, one in self._outboxes.items() if isinstance(to, bytes))
        return outbox.bytes >= REPLY_QUEUE_BYTES // 2 or waiting >= UNREAD_TOTAL_BYTES // 2

    def is_progressing(self, peer: Address, now_ms: float) -> bool:
        """Whether a long frame to or from `peer` makes progress."""
        progress_ms = self._reassembler.progress_ms(peer)
        if (outbox := self._outboxes.get(peer)) is not None:
            progress_ms = max((progress_ms, *(transfer.progress_ms for transfer in outbox.transfers.values())))
        return now_ms - progress_ms < CLIENT_STALLED_MS

    def next_wake_ms(self) -> float:
        """Return when a stalled transfer is to be given up."""
        wake_ms = self._reassembler.next_wake_ms()
        for outbox in self._outboxes.values():
            for transfer in outbox.transfers.values():
                wake_ms = min(wake_ms, transfer.progress_ms + transfer.stalled_ms)
        return wake_ms


def _encode_fragment(transfer: _Transfer, index: int) -> bytes:
    """Make one FRAGMENT, whose header has the addresses of the whole frame."""
    frame, start = transfer.frame, index * transfer.fragment_bytes
    _, _, _, cluster, sender, target, map_version = HEADER.unpack_from(frame)
    chunk = memoryview(frame)[start : start + transfer.fragment_bytes]
    # If the chunk were packed like any body it would be copied four times: by slice, buffer, body and frame. So an
    # empty one is packed, and replaced by the real one.
    around = encode(Fragment(transfer.number, index, transfer.count, b""), cluster, sender, target, map_version)
    return b"".join((around[: -len(_EMPTY)], _BIN.pack(0xC6, len(chunk)), chunk))
