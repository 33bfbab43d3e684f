"""Reassemble large frames from their fragments.

A sender finishes one frame before it starts the next, and a connection preserves order. Each source therefore has at
most one incomplete frame, and a sender that starts another has abandoned the previous one. Incomplete frames are
ordered by the time of their last fragment, so those to drop, for age or for lack of memory, are at the front. The cost
of adding a fragment thus does not depend on the number of sources.
"""

from __future__ import annotations

from typing import Final

from zkv.core.limits import REASSEMBLY_BYTES, REASSEMBLY_TIMEOUT_MS, REQUEST_BYTES, TRANSFER_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.access import ONLY_DATA, Forbidden
from zkv.core.protocol.addresses import Address, ClientRoute
from zkv.core.protocol.messages import Fragment, FragmentAck
from zkv.core.protocol.wire import FRAGMENT_BYTES, Malformed

FRAGMENTS_LIMIT: Final = TRANSFER_BYTES // FRAGMENT_BYTES


class _Partial:
    """An incomplete frame."""

    __slots__ = ("bytes", "chunks", "count", "number", "progress_ms", "sender")

    def __init__(self, sender: int, number: int, count: int) -> None:
        self.sender = sender
        self.number = number
        self.count = count
        self.chunks: list[bytes] = []
        self.bytes = 0
        self.progress_ms = 0.0


class Reassembler:
    """Holds the incomplete frames of one process."""

    __slots__ = ("_bytes", "by_source")

    def __init__(self) -> None:
        self.by_source: dict[Address, _Partial] = {}
        """The incomplete frame of each source. The one that has been stalled longest is first."""
        self._bytes = 0

    def add(
        self, source: Address, sender: int, fragment: Fragment, now_ms: float
    ) -> tuple[FragmentAck, bytes | None] | None:
        """Add a fragment. Return its acknowledgement, with the whole frame if it is now complete.

        Return None if the fragment is out of sequence. Raises `Malformed`. If the incomplete frames exceed
        `REASSEMBLY_BYTES`, the longest stalled ones are silently dropped, those from a `ClientRoute` first.
        """
        number, index, count, chunk = fragment
        if not index < count <= FRAGMENTS_LIMIT or count < 2 or len(chunk) > FRAGMENT_BYTES:
            raise Malformed("invalid fragment: its index, count or size is out of range")
        partial = self.by_source.get(source)
        is_other_frame = partial is None or (partial.sender, partial.number) != (sender, number)
        if index == 0 and is_other_frame:
            if partial is not None and partial.sender == sender and number < partial.number:
                return None  # a delayed duplicate from an earlier frame
            _check_first_fragment(source, chunk, count)
            self.forget(source)
            partial = _Partial(sender, number, count)
        elif partial is None or (partial.sender, partial.number, partial.count) != (sender, number, count):
            return None
        if index != len(partial.chunks):
            return None  # an earlier fragment was lost, or this one is a duplicate
        if index and len(chunk) > len(partial.chunks[0]):
            raise Malformed("invalid fragment: it is larger than the first fragment")
        self.by_source.pop(source, None)
        self.by_source[source] = partial
        partial.chunks.append(chunk)
        partial.progress_ms = now_ms
        partial.bytes += len(chunk)
        self._bytes += len(chunk)
        while self._bytes > REASSEMBLY_BYTES:
            clients = (route for route in self.by_source if isinstance(route, ClientRoute))
            self.forget(next(clients, next(iter(self.by_source))))
        if len(partial.chunks) < count:
            return FragmentAck(number, index + 1), None
        self.forget(source)
        return FragmentAck(number, count), b"".join(partial.chunks)

    def forget(self, source: Address) -> None:
        """Drop the incomplete frame of `source`."""
        partial = self.by_source.pop(source, None)
        if partial is not None:
            self._bytes -= partial.bytes

    def drop_stalled(self, now_ms: float) -> None:
        """Drop the frames that have received no fragment for `REASSEMBLY_TIMEOUT_MS`."""
        while self.by_source and now_ms >= self.next_wake_ms():
            self.forget(next(iter(self.by_source)))

    def progress_ms(self, source: Address) -> float:
        """Return the time of the last fragment from `source`, or -inf if it has no incomplete frame."""
        partial = self.by_source.get(source)
        return float("-inf") if partial is None else partial.progress_ms

    def next_wake_ms(self) -> float:
        """Return the time at which the next incomplete frame times out."""
        for partial in self.by_source.values():
            return partial.progress_ms + REASSEMBLY_TIMEOUT_MS
        return float("inf")


def _check_first_fragment(source: Address, chunk: bytes, count: int) -> None:
    """Check the kind and size of a frame from its first fragment. Raises `Malformed`."""
    kind = wire.decode_header(chunk).kind
    if kind not in wire.LONG or kind == wire.FRAGMENT:
        raise Malformed(f"a frame of kind {kind} cannot be fragmented")
    if kind != wire.REQUEST and isinstance(source, ClientRoute):
        raise Forbidden(ONLY_DATA)
    if kind == wire.REQUEST and (count - 1) * len(chunk) > REQUEST_BYTES:
        raise Malformed(f"the request exceeds the limit of {REQUEST_BYTES} bytes")
