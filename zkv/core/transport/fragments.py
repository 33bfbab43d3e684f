"""Send large frames in fragments, so that a large value does not delay the leases and heartbeats on its link.

A window of fragments is in flight to each destination, and each acknowledgement releases the next (`fragment_window`
chooses their number and size). Leases, grants and acknowledgements are sent in between. A batch of a replication stream
never overtakes an earlier large one, because the receiver would refuse it as a gap.

On a fast link, fragmenting costs more than the delay that it avoids, so batches, requests and replies of up to
`FAST_WHOLE_FRAGMENTS` fragments are sent whole. On other links, requests and replies are fragmented at a smaller size
than other frames, so that the waiting side sees progress.

A peer whose address is `bytes` (a connection that it opened to this process) must also show that it reads its large
replies. Once too many bytes are unconfirmed, the next large reply is fragmented on any link, so that the peer has to
acknowledge it (see `slow_readers`).

Fragments are not retransmitted. If one is lost, the transfer times out, and the frame is resent like any lost frame.
"""

from __future__ import annotations

import struct
from collections import deque
from typing import Final

from zkv.core.limits import QUEUE_BYTES, REPLY_QUEUE_BYTES, SHORT_BYTES, UNREAD_BYTES, UNREAD_TOTAL_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, DirectPeer
from zkv.core.protocol.messages import Fragment, FragmentAck, encode, read
from zkv.core.protocol.wire import FRAGMENT_BYTES, HEADER
from zkv.core.transport.fragment_window import SMALL_FRAGMENT_BYTES, FragmentWindow, LinkSpeeds
from zkv.core.transport.reassembly import Reassembler
from zkv.core.transport.slow_readers import SlowReaders

ALWAYS_WHOLE_BYTES: Final = 2 * SMALL_FRAGMENT_BYTES
"""Frames up to this size are sent whole on any link."""
FAST_WHOLE_FRAGMENTS: Final = 5
"""Enough to send a client's batch (1 MiB of values) whole."""
STALLED_MS: Final = 1000.0
"""Time without an acknowledgement after which a transfer is abandoned."""
CLIENT_STALLED_MS: Final = 5000.0
"""The stall timeout for requests and replies.

It is longer because a client's network may be slow, a new TCP connection is in slow start, and a stalled request
or reply does not hold up frames that can be sent whole.
"""
GUARANTEED_REPLY_BYTES: Final = UNREAD_BYTES
"""Bytes of replies that can always be queued for one connection, regardless of the other connections."""
STREAM_KINDS: Final = frozenset((wire.BATCH,))
"""Kinds that must stay in order: even a small frame queues behind earlier transfers to its destination."""
CLIENT_KINDS: Final = frozenset((wire.REQUEST, wire.REPLY))
FAST_WHOLE_KINDS: Final = CLIENT_KINDS | STREAM_KINDS
"""Kinds that are sent whole on a fast link, up to `FAST_WHOLE_FRAGMENTS` fragments."""

_EMPTY: Final = wire.pack(b"")
_BIN: Final = struct.Struct(">BI")
"""The prefix of a MessagePack `bin 32`: its tag and its length."""


class _Transfer:
    """A large frame that is being sent in fragments."""

    __slots__ = ("acked", "count", "fragment_bytes", "frame", "number", "progress_ms", "sent_ms", "stalled_ms")

    def __init__(self, frame: bytes, number: int, fragment_bytes: int, now_ms: float, stalled_ms: float) -> None:
        self.frame = frame
        self.number = number
        self.fragment_bytes = fragment_bytes
        self.count = -(-len(frame) // fragment_bytes)
        self.acked = 0
        self.sent_ms: list[float] = []
        """Send time of each fragment sent so far."""
        self.progress_ms = now_ms
        """Time of the last acknowledgement, or of the start of the transfer if there has been none."""
        self.stalled_ms = stalled_ms


class _Outbox:
    """The transfers in progress to one destination, and the frames queued behind them."""

    __slots__ = ("bytes", "frames", "transfers", "window")

    def __init__(self) -> None:
        self.frames: deque[bytes] = deque()
        """Frames whose sending has not begun, oldest first."""
        self.transfers: dict[int, _Transfer] = {}
        """Transfers by number. Only the last one has unsent fragments."""
        self.bytes = 0
        """Total size of the queued frames and the transfers."""
        self.window = FragmentWindow()

    def holds(self, frame: bytes) -> bool:
        """Return whether this frame object is queued or being sent."""
        return any(frame is queued for queued in self.frames) or any(
            frame is transfer.frame for transfer in self.transfers.values()
        )

    def remove(self, number: int) -> None:
        """Remove a transfer that is complete or abandoned."""
        transfer = self.transfers.pop(number)
        self.bytes -= len(transfer.frame)
        self.window.in_flight -= len(transfer.sent_ms) - transfer.acked


class Fragments:
    """Fragments the outgoing frames of a process and reassembles its incoming ones.

    `stalled_ms` overrides `STALLED_MS`.
    """

    __slots__ = ("_acks", "_outboxes", "_reassembler", "_slow_readers", "_speeds", "_stalled_ms", "_transfers")

    def __init__(self, stalled_ms: float = STALLED_MS) -> None:
        self._stalled_ms = stalled_ms
        self._speeds = LinkSpeeds()
        self._outboxes: dict[Address, _Outbox] = {}
        self._reassembler = Reassembler()
        self._slow_readers = SlowReaders()
        self._acks: list[tuple[Address, bytes]] = []
        self._transfers = 0

    @property
    def is_sending(self) -> bool:
        """Whether any transfer is in progress, behind which frames may have to queue."""
        return bool(self._outboxes)

    def acknowledgements(self, now_ms: float) -> list[tuple[Address, bytes]]:
        """Return the pending fragment acknowledgements. This is for callers that do not use `outgoing`."""
        self._reassembler.drop_stalled(now_ms)
        acks, self._acks = self._acks, []
        return acks

    def outgoing(self, out: list[tuple[Address, bytes]], now_ms: float) -> list[tuple[Address, bytes]]:
        """Accept the frames in `out`, and return the frames and fragments to send now.

        The remaining frames are queued, or silently dropped if the queue for their destination is full.
        """
        if self._reassembler.by_source:  # saves a call in every step
            self._reassembler.drop_stalled(now_ms)
        if not self._outboxes and not self._acks:
            for _, frame in out:  # faster than `all(…)`: this runs in every step, usually for one frame
                if len(frame) > SHORT_BYTES:
                    break
            else:
                return out
        to_send, self._acks = self._acks, []
        for to, frame in out:
            outbox = self._outboxes.get(to)
            # A batch for the direct connection must not queue, because it
            # would leave on the DEALER (SAFETY 7). The peer has already acknowledged any batches that are queued.
            may_overtake = outbox is None or frame[wire.KIND_OFFSET] not in STREAM_KINDS or type(to) is DirectPeer
            if may_overtake and self._admit_whole(to, frame, now_ms):
                to_send.append((to, frame))
                continue
            if outbox is None:
                outbox = self._outboxes[to] = _Outbox()
            if outbox.holds(frame):
                continue  # a stream has resent it after a timeout, but it is still in flight
            if not outbox.bytes or outbox.bytes + len(frame) <= (QUEUE_BYTES if type(to) is int else REPLY_QUEUE_BYTES):
                outbox.frames.append(frame)
                outbox.bytes += len(frame)
        for to in list(self._outboxes):
            self._pump(to, to_send, now_ms)
        return to_send

    def _admit_whole(self, to: Address, frame: bytes, now_ms: float) -> bool:
        """Return whether a frame can be sent whole. If so, record a large reply with `SlowReaders`."""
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
        """Return the size up to which a frame of this kind is sent whole on this link."""
        if len(frame) <= ALWAYS_WHOLE_BYTES or frame[wire.KIND_OFFSET] not in FAST_WHOLE_KINDS:
            return FRAGMENT_BYTES
        if self._speeds.is_fast(to, now_ms):
            return FAST_WHOLE_FRAGMENTS * FRAGMENT_BYTES
        return ALWAYS_WHOLE_BYTES if frame[wire.KIND_OFFSET] in CLIENT_KINDS else FRAGMENT_BYTES

    def _pump(self, to: Address, to_send: list[tuple[Address, bytes]], now_ms: float) -> None:
        """Abandon stalled transfers to `to`, and send as many fragments as its window allows."""
        outbox, route = self._outboxes[to], to if isinstance(to, bytes) else None
        window, last = outbox.window, None
        for transfer in list(outbox.transfers.values()):
            if now_ms - transfer.progress_ms <= transfer.stalled_ms:
                last = transfer
            elif route is None:
                outbox.remove(transfer.number)
            else:
                del self._outboxes[to]  # the peer retries once it reads again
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
        is_client_kind = frame[wire.KIND_OFFSET] in CLIENT_KINDS
        fragment_bytes = self._speeds.fragment_bytes(to, now_ms, assume_slow=is_client_kind)
        if len(frame) <= fragment_bytes:  # split it anyway: an acknowledgement shows that the receiver is reading
            fragment_bytes = -(-len(frame) // 2)
        stalled_ms = max(CLIENT_STALLED_MS, self._stalled_ms) if is_client_kind else self._stalled_ms
        return _Transfer(frame, self._transfers, fragment_bytes, now_ms, stalled_ms)

    def _on_ack(self, source: Address, number: int, received: int, now_ms: float) -> None:
        """Record that the receiver has the first `received` fragments of a transfer."""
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
        """Drop all transfers to and from a peer whose connection broke."""
        self._outboxes.pop(peer, None)
        self._reassembler.forget(peer)

    def receive(self, source: Address, frame: bytes, now_ms: float) -> tuple[wire.Header, bytes] | None:
        """Return (header, whole frame) if `frame` is a whole frame or completes one, or else None.

        Raises `Malformed`.
        """
        header = wire.decode_header(frame)
        if header.kind not in (wire.FRAGMENT, wire.FRAGMENT_ACK):
            return header, frame
        whole = self.incoming(source, header, frame, now_ms)
        return None if whole is None else (wire.decode_header(whole), whole)

    def incoming(self, source: Address, header: wire.Header, frame: bytes, now_ms: float) -> bytes | None:
        """Handle a FRAGMENT or FRAGMENT_ACK. Return the reassembled frame after its last fragment, or else None."""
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
        """Return whether to stop producing replies for `source`, because it does not read or too many are queued."""
        if not isinstance(source, bytes):
            return False
        outbox = self._outboxes.get(source)
        if outbox is None or outbox.bytes < GUARANTEED_REPLY_BYTES:
            return self._slow_readers.is_blocked(source, now_ms)
        waiting = sum(node_outbox.bytes for to, node_outbox in self._outboxes.items() if isinstance(to, bytes))
        return outbox.bytes >= REPLY_QUEUE_BYTES // 2 or waiting >= UNREAD_TOTAL_BYTES // 2

    def is_progressing(self, peer: Address, now_ms: float) -> bool:
        """Return whether a transfer to or from `peer` has made progress recently."""
        progress_ms = self._reassembler.progress_ms(peer)
        if (outbox := self._outboxes.get(peer)) is not None:
            progress_ms = max((progress_ms, *(transfer.progress_ms for transfer in outbox.transfers.values())))
        return now_ms - progress_ms < CLIENT_STALLED_MS

    def next_wake_ms(self) -> float:
        """Return the time at which the next transfer times out."""
        wake_ms = self._reassembler.next_wake_ms()
        for outbox in self._outboxes.values():
            for transfer in outbox.transfers.values():
                wake_ms = min(wake_ms, transfer.progress_ms + transfer.stalled_ms)
        return wake_ms


def _encode_fragment(transfer: _Transfer, index: int) -> bytes:
    """Return one FRAGMENT of a transfer. Its header has the addresses of the whole frame."""
    frame, start = transfer.frame, index * transfer.fragment_bytes
    _, _, _, cluster, sender, target, map_version = HEADER.unpack_from(frame)
    chunk = memoryview(frame)[start : start + transfer.fragment_bytes]
    # Encoding the chunk normally would copy it four times (slice, buffer, body, frame). Encode an empty chunk instead,
    # and splice in the real one.
    around = encode(Fragment(transfer.number, index, transfer.count, b""), cluster, sender, target, map_version)
    return b"".join((around[: -len(_EMPTY)], _BIN.pack(0xC6, len(chunk)), chunk))
