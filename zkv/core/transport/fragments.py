"""Send large frames in fragments, so that a large value does not delay the leases and heartbeats on its link.

Each outgoing frame is sent *whole*, or becomes a *transfer*: a sequence of fragments, of which a window is in flight.
Each acknowledgement releases the next fragment (`fragment_window` chooses their number and size). Frames that can be
sent whole, such as leases, grants and acknowledgements, overtake the transfers. The exception is a batch of a
replication stream: it queues behind them, because the receiver would refuse it as a gap.

The size up to which a frame is sent whole depends on its kind and on the link:

    kind              fast link                              other link
    request, reply    FAST_WHOLE_FRAGMENTS * FRAGMENT_BYTES  ALWAYS_WHOLE_BYTES
    batch             FAST_WHOLE_FRAGMENTS * FRAGMENT_BYTES  FRAGMENT_BYTES
    any other         FRAGMENT_BYTES                         FRAGMENT_BYTES

On a fast link, fragmenting costs more than the delay that it avoids. On other links, requests and replies are
fragmented early, so that the waiting side sees progress.

A *route* is the address (`bytes`) of a connection that a peer has opened to this process. Such a peer must also show
that it reads its large replies. Once too many bytes are unconfirmed, the next large reply is fragmented on any link, so
that the peer has to acknowledge it (see `slow_readers`).

Fragments are not retransmitted. If one is lost, the transfer times out, and the frame is resent like any lost frame.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import Final

from zkv.core.limits import QUEUE_BYTES, REPLY_QUEUE_BYTES, SHORT_BYTES, UNREAD_BYTES, UNREAD_TOTAL_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, DirectPeer, user_of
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
"""Time without an acknowledgement after which a transfer is abandoned. A node uses `dead_ms` if that is longer."""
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

_PACKED_EMPTY_BYTES: Final = wire.pack(b"")
_BIN32_TAG: Final = 0xC6
_BIN32_PREFIX: Final = struct.Struct(">BI")
"""The prefix of a MessagePack `bin 32`: its tag and its length."""


class _Transfer:
    """A large frame that is being sent in fragments.

    Fragments are sent and acknowledged in order, so `acked <= len(sent_ms) <= count`.
    """

    __slots__ = ("acked", "count", "fragment_bytes", "frame", "number", "progress_ms", "sent_ms", "timeout_ms")

    def __init__(self, frame: bytes, number: int, fragment_bytes: int, now_ms: float, timeout_ms: float) -> None:
        self.frame = frame
        self.number = number
        """Identifies the transfer among those of this process, in fragments and acknowledgements."""
        self.fragment_bytes = fragment_bytes
        self.count = _divide_rounding_up(len(frame), fragment_bytes)
        """Number of fragments in the frame."""
        self.acked = 0
        """Number of fragments that the receiver has acknowledged."""
        self.sent_ms: list[float] = []
        """Send time of each fragment sent so far."""
        self.progress_ms = now_ms
        """Time of the last acknowledgement, or of the start of the transfer if there has been none."""
        self.timeout_ms = timeout_ms
        """Time without progress after which the transfer is stalled."""

    def has_unsent_fragments(self) -> bool:
        return len(self.sent_ms) < self.count

    def is_stalled(self, now_ms: float) -> bool:
        return now_ms - self.progress_ms > self.timeout_ms

    def take_fragment(self, now_ms: float) -> bytes:
        """Return the next FRAGMENT, and record it as sent. Its header has the addresses of the whole frame."""
        index = len(self.sent_ms)
        self.sent_ms.append(now_ms)
        start = index * self.fragment_bytes
        chunk = memoryview(self.frame)[start : start + self.fragment_bytes]
        _, _, _, cluster, sender, target, map_version = HEADER.unpack_from(self.frame)
        # Encoding the chunk normally would copy it four times (slice, buffer, body, frame). It is the last field, so
        # encode an empty chunk instead, and replace that with the real one.
        empty = encode(Fragment(self.number, index, self.count, data=b""), cluster, sender, target, map_version)
        return b"".join((empty.removesuffix(_PACKED_EMPTY_BYTES), _BIN32_PREFIX.pack(_BIN32_TAG, len(chunk)), chunk))


class _Outbox:
    """The transfers in progress to one destination, and the frames queued behind them.

    `window.in_flight` is always the number of fragments of `transfers` that are sent but not acknowledged.
    """

    __slots__ = ("bytes", "frames", "transfers", "user", "window")

    def __init__(self, to: Address) -> None:
        self.user = user_of(to)
        self.frames: deque[bytes] = deque()
        """Frames whose sending has not begun, oldest first."""
        self.transfers: dict[int, _Transfer] = {}
        """Transfers by number, oldest first. Only the newest can have unsent fragments."""
        self.bytes = 0
        """Total size of the queued frames and the transfers."""
        self.window = FragmentWindow()

    def enqueue(self, frame: bytes, limit_bytes: int) -> None:
        """Queue a frame, or drop it if that would exceed `limit_bytes`. An empty outbox accepts any size."""
        if self._holds(frame):
            return  # a stream has resent it after a timeout, but it is still in flight
        if not self.bytes or self.bytes + len(frame) <= limit_bytes:
            self.frames.append(frame)
            self.bytes += len(frame)

    def _holds(self, frame: bytes) -> bool:
        """Return whether this frame object is queued or being sent."""
        is_queued = any(frame is queued for queued in self.frames)
        return is_queued or any(frame is transfer.frame for transfer in self.transfers.values())

    def remove(self, transfer: _Transfer) -> None:
        """Remove a transfer that is complete or abandoned."""
        del self.transfers[transfer.number]
        self.bytes -= len(transfer.frame)
        self.window.in_flight -= len(transfer.sent_ms) - transfer.acked


class Fragments:
    """Fragments the outgoing frames of a process and reassembles its incoming ones.

    The caller passes each received frame through `receive`, and the frames of each step through `outgoing`, which it
    also calls by `next_wake_ms`. `stalled_ms` overrides `STALLED_MS`.
    """

    __slots__ = ("_acks", "_last_number", "_outboxes", "_reassembler", "_slow_readers", "_speeds", "stalled_ms")

    def __init__(self, stalled_ms: float = STALLED_MS) -> None:
        self.stalled_ms = stalled_ms
        self._speeds = LinkSpeeds()
        self._slow_readers = SlowReaders()
        self._outboxes: dict[Address, _Outbox] = {}
        """When `outgoing` returns, exactly the destinations with a transfer in progress have an outbox."""
        self._last_number = 0
        """The number of the newest transfer."""
        self._reassembler = Reassembler()
        self._acks: list[tuple[Address, bytes]] = []
        """Acknowledgements of received fragments that have yet to be sent."""

    # --- sending ------------------------------------------------------------------------------------------------------

    def drop_outgoing(self) -> None:
        """Abandon all frames that have not been sent completely, as if the network had lost them."""
        self._outboxes.clear()

    def outgoing(self, out: list[tuple[Address, bytes]], now_ms: float) -> list[tuple[Address, bytes]]:
        """Accept the frames in `out`, and return the frames, fragments and acknowledgements to send now.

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
        to_send = self._acks
        self._acks = []
        for to, frame in out:
            outbox = self._outboxes.get(to)
            if outbox is not None and outbox.user != user_of(to):  # another peer now has this route (SAFETY 56)
                del self._outboxes[to]
                outbox = None
            may_leave_now = outbox is None or _may_overtake(to, frame)
            if may_leave_now and self._admit_whole(to, frame, now_ms):
                to_send.append((to, frame))
                continue
            if outbox is None:
                outbox = self._outboxes[to] = _Outbox(to)
            limit_bytes = QUEUE_BYTES if type(to) is int else REPLY_QUEUE_BYTES
            outbox.enqueue(frame, limit_bytes)
        for to in list(self._outboxes):
            self._abandon_stalled(to, now_ms)
            if to in self._outboxes:
                self._send_from_outbox(to, to_send, now_ms)
        return to_send

    def withdraw(self, to: Address, is_withdrawn: Callable[[bytes], bool]) -> list[bytes]:
        """Stop sending the chosen frames to `to`, unless they have been sent entirely. Return those frames."""
        outbox = self._outboxes.get(to)
        if outbox is None:
            return []
        withdrawn = [frame for frame in outbox.frames if is_withdrawn(frame)]
        if withdrawn:
            outbox.frames = deque(frame for frame in outbox.frames if not is_withdrawn(frame))
            outbox.bytes -= sum(map(len, withdrawn))
        for transfer in list(outbox.transfers.values()):
            if transfer.has_unsent_fragments() and is_withdrawn(transfer.frame):
                outbox.remove(transfer)
                withdrawn.append(transfer.frame)
        return withdrawn

    def _admit_whole(self, to: Address, frame: bytes, now_ms: float) -> bool:
        """Return whether a frame can be sent whole. If so, and it is a large one for a route, count it as unread."""
        if len(frame) <= SHORT_BYTES:
            return True
        if len(frame) > self._max_whole_bytes(to, frame, now_ms):
            return False
        if isinstance(to, bytes):
            if not self._slow_readers.is_trusted(to):
                return False
            self._slow_readers.on_sent(to, len(frame), now_ms)
        return True

    def _max_whole_bytes(self, to: Address, frame: bytes, now_ms: float) -> int:
        """Return the size up to which this frame is sent whole on this link. The module's docstring has a table."""
        kind = frame[wire.KIND_OFFSET]
        if kind == wire.INTRODUCTION:
            return len(frame)  # a client without a map has no address to which it could acknowledge fragments
        if len(frame) <= ALWAYS_WHOLE_BYTES or kind not in FAST_WHOLE_KINDS:
            return FRAGMENT_BYTES
        if self._speeds.is_fast(to, now_ms):
            return FAST_WHOLE_FRAGMENTS * FRAGMENT_BYTES
        return ALWAYS_WHOLE_BYTES if kind in CLIENT_KINDS else FRAGMENT_BYTES

    def _abandon_stalled(self, to: Address, now_ms: float) -> None:
        """Remove the stalled transfers to `to`. A route loses its whole outbox, and may be blocked as a slow reader."""
        outbox = self._outboxes[to]
        stalled = [transfer for transfer in outbox.transfers.values() if transfer.is_stalled(now_ms)]
        if stalled and isinstance(to, bytes):
            del self._outboxes[to]  # the peer retries once it reads again
            self._slow_readers.on_stalled(to, now_ms)
            return
        for transfer in stalled:
            outbox.remove(transfer)

    def _send_from_outbox(self, to: Address, to_send: list[tuple[Address, bytes]], now_ms: float) -> None:
        """Append fragments and queued frames to `to_send`, in order, until the window is full or none is left.

        Unless the window is full, delete the outbox if it has no transfer left or its route is blocked.
        """
        outbox = self._outboxes[to]
        window = outbox.window
        newest = next(reversed(outbox.transfers.values()), None)
        while True:
            if newest is not None and newest.has_unsent_fragments():
                if window.in_flight >= window.size:
                    return
                if isinstance(to, bytes):
                    if self._slow_readers.is_blocked(to, now_ms):
                        break
                    self._slow_readers.on_sent(to, newest.fragment_bytes, now_ms)
                to_send.append((to, newest.take_fragment(now_ms)))
                window.in_flight += 1
            elif outbox.frames:
                frame = outbox.frames.popleft()
                if self._admit_whole(to, frame, now_ms):
                    to_send.append((to, frame))
                    outbox.bytes -= len(frame)
                else:
                    newest = self._new_transfer(to, frame, now_ms)
                    outbox.transfers[newest.number] = newest
            else:
                break
        is_blocked = isinstance(to, bytes) and self._slow_readers.is_blocked(to, now_ms)
        if not outbox.transfers or is_blocked:
            del self._outboxes[to]

    def _new_transfer(self, to: Address, frame: bytes, now_ms: float) -> _Transfer:
        """Return a transfer for `frame`, with the fragment size and the timeout for its kind and its link."""
        is_client_kind = frame[wire.KIND_OFFSET] in CLIENT_KINDS
        fragment_bytes = self._speeds.fragment_bytes(to, now_ms, assume_slow=is_client_kind)
        if len(frame) <= fragment_bytes:  # split it anyway: an acknowledgement shows that the receiver is reading
            fragment_bytes = _divide_rounding_up(len(frame), 2)
        timeout_ms = max(CLIENT_STALLED_MS, self.stalled_ms) if is_client_kind else self.stalled_ms
        self._last_number += 1
        return _Transfer(frame, self._last_number, fragment_bytes, now_ms, timeout_ms)

    # --- receiving ----------------------------------------------------------------------------------------------------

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
        accepted = self._reassembler.add(source, header.sender, read(Fragment, frame), now_ms)
        if accepted is None:
            return None
        ack, whole = accepted
        self._acks.append((source, encode(ack, header.cluster, header.target, header.sender, 0)))
        return whole

    def _on_ack(self, source: Address, number: int, received: int, now_ms: float) -> None:
        """Record that the receiver has the first `received` fragments of a transfer."""
        outbox = self._outboxes.get(source)
        if outbox is None or number not in outbox.transfers:
            return  # the transfer is complete or abandoned
        transfer = outbox.transfers[number]
        if not transfer.acked < received <= len(transfer.sent_ms):
            return  # a duplicate, or an acknowledgement of fragments that were never sent
        for sent_ms in transfer.sent_ms[transfer.acked : received]:
            outbox.window.on_ack(sent_ms, transfer.fragment_bytes, now_ms)
        transfer.acked = received
        transfer.progress_ms = now_ms
        if received == transfer.count:
            outbox.remove(transfer)
            self._speeds.record_rtt(source, outbox.window.min_rtt_ms, now_ms)

    def acknowledgements(self, now_ms: float) -> list[tuple[Address, bytes]]:
        """Return the pending fragment acknowledgements. This is for callers that do not use `outgoing`."""
        self._reassembler.drop_stalled(now_ms)
        acks = self._acks
        self._acks = []
        return acks

    # --- the state of the links ---------------------------------------------------------------------------------------

    @property
    def is_sending(self) -> bool:
        """Whether any transfer is in progress, behind which frames may have to queue."""
        return bool(self._outboxes)

    def is_backlogged(self, source: Address, now_ms: float) -> bool:
        """Return whether to stop producing replies for `source`, because it does not read or too many are queued."""
        if not isinstance(source, bytes):
            return False
        outbox = self._outboxes.get(source)
        if outbox is None or outbox.bytes < GUARANTEED_REPLY_BYTES:
            return self._slow_readers.is_blocked(source, now_ms)
        all_routes_bytes = sum(queue.bytes for to, queue in self._outboxes.items() if isinstance(to, bytes))
        return outbox.bytes >= REPLY_QUEUE_BYTES // 2 or all_routes_bytes >= UNREAD_TOTAL_BYTES // 2

    def is_progressing(self, peer: Address, now_ms: float) -> bool:
        """Return whether a transfer to or from `peer` has made progress recently."""
        progress_ms = self._reassembler.progress_ms(peer)
        outbox = self._outboxes.get(peer)
        if outbox is not None:
            for transfer in outbox.transfers.values():
                progress_ms = max(progress_ms, transfer.progress_ms)
        return now_ms - progress_ms < CLIENT_STALLED_MS

    def next_wake_ms(self) -> float:
        """Return the time at which the next transfer, in either direction, times out."""
        wake_ms = self._reassembler.next_wake_ms()
        for outbox in self._outboxes.values():
            for transfer in outbox.transfers.values():
                wake_ms = min(wake_ms, transfer.progress_ms + transfer.timeout_ms)
        return wake_ms

    def forget(self, peer: Address) -> None:
        """Drop all transfers to and from a peer whose connection broke."""
        self._outboxes.pop(peer, None)
        self._reassembler.forget(peer)


def _may_overtake(to: Address, frame: bytes) -> bool:
    """Return whether a frame may be sent ahead of the transfers and queued frames for its destination."""
    # A batch for the direct connection must not queue, because it would then leave on the DEALER (SAFETY 7). The peer
    # has already acknowledged any batches that are queued.
    return frame[wire.KIND_OFFSET] not in STREAM_KINDS or type(to) is DirectPeer


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor
