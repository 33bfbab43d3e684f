"""Fragmentation: despite loss, duplication and reordering, a frame arrives intact or not at all."""

from __future__ import annotations

from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.core.limits import REASSEMBLY_TIMEOUT_MS, UNREAD_BYTES, UNREAD_TOTAL_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, DirectPeer
from zkv.core.protocol.wire import FRAGMENT_BYTES, Malformed
from zkv.core.transport import reassembly
from zkv.core.transport.fragment_window import FAST_LINK_TTL_MS, QUEUE_MS, SMALL_FRAGMENT_BYTES, WINDOW, WINDOW_BYTES
from zkv.core.transport.fragments import ALWAYS_WHOLE_BYTES, CLIENT_KINDS, FAST_WHOLE_FRAGMENTS, STALLED_MS, Fragments
from zkv.core.transport.reassembly import FRAGMENTS_LIMIT

SENDER, RECEIVER = 2**32 + 1, 2**32 + 2


def frame_of(fragments: float, kind: int = wire.MAP, fill: int = 0) -> bytes:
    """Return a frame that is `fragments` fragments long (0 for a small one), identified by the byte `fill`."""
    body = bytes([fill % 256]) * max(8, int(fragments * FRAGMENT_BYTES) - 100)
    return wire.encode_header(kind, 1, SENDER, RECEIVER, 3) + body


class Link:
    """Two processes and the frames in flight between them."""

    def __init__(self) -> None:
        self.now_ms = 0.0
        self.sender, self.receiver = Fragments(), Fragments()
        self.fragments: deque[bytes] = deque()
        self.acks: deque[bytes] = deque()
        self.arrived: list[bytes] = []

    def send(self, *frames: bytes) -> None:
        self.enqueue(self.sender.outgoing([(RECEIVER, frame) for frame in frames], self.now_ms))

    def enqueue(self, out: list[tuple[Address, bytes]]) -> None:
        assert all(to == RECEIVER for to, _ in out)
        assert all(len(frame) <= FRAGMENT_BYTES + 100 or frame[wire.KIND_OFFSET] in CLIENT_KINDS for _, frame in out)
        self.fragments.extend(frame for _, frame in out)

    def arrive(self) -> None:
        """Deliver the oldest frame in flight, and queue the receiver's acknowledgements."""
        if not self.fragments:
            return
        frame = self.fragments.popleft()
        header = wire.decode_header(frame)
        whole: bytes | None = frame
        if header.kind == wire.FRAGMENT:
            whole = self.receiver.incoming(b"route", header, frame, self.now_ms)
        if whole is not None:
            self.arrived.append(whole)
        for to, ack in self.receiver.outgoing([], self.now_ms):
            assert to == b"route"
            self.acks.append(ack)

    def acknowledge(self) -> None:
        """Deliver the oldest acknowledgement, which releases the next fragment."""
        if self.acks:
            ack = self.acks.popleft()
            assert self.sender.incoming(RECEIVER, wire.decode_header(ack), ack, self.now_ms) is None
        self.send()

    def run(self) -> None:
        while self.fragments or self.acks:
            self.arrive()
            self.acknowledge()


def test_small_frames_pass_unchanged() -> None:
    fragments = Fragments()
    out: list[tuple[Address, bytes]] = [(RECEIVER, frame_of(0)), (b"x", frame_of(0))]
    assert fragments.outgoing(out, 0.0) is out
    assert fragments.next_wake_ms() == float("inf")


def test_large_frame_is_reassembled() -> None:
    link = Link()
    frame = frame_of(3.5)
    link.send(frame)
    link.run()
    assert link.arrived == [frame]
    assert link.sender.next_wake_ms() == float("inf"), "no transfer remains"


@pytest.mark.parametrize("rest", [1, 255, 256, 65535, 65536, FRAGMENT_BYTES])
def test_fragment_is_valid_frame(rest: int) -> None:
    frame = wire.encode_header(wire.MAP, 1, SENDER, RECEIVER, 3)
    frame += bytes(range(256)) * (2 * FRAGMENT_BYTES // 256)
    frame = frame[: FRAGMENT_BYTES + rest]
    fragments = [fragment for _, fragment in Fragments().outgoing([(RECEIVER, frame)], 0.0)]
    for index, fragment in enumerate(fragments):
        assert wire.decode_header(fragment) == (wire.FRAGMENT, 1, SENDER, RECEIVER, 3)
        chunk = frame[index * FRAGMENT_BYTES : (index + 1) * FRAGMENT_BYTES]
        assert wire.decode_body(fragment) == [1, index, 2, chunk]
    assert len(fragments) == 2


@pytest.mark.parametrize("extra", [-1, 0, 1])
def test_frame_is_fragmented_only_above_fragment_size(extra: int) -> None:
    link = Link()
    frame = frame_of(0)[: wire.HEADER.size] + b"x" * (FRAGMENT_BYTES - wire.HEADER.size + extra)
    link.send(frame)
    assert len(link.fragments) == (2 if extra > 0 else 1)
    link.run()
    assert link.arrived == [frame]


@pytest.mark.parametrize("kind", [wire.REQUEST, wire.REPLY])
def test_client_frames_use_small_fragments_until_link_is_known_fast(kind: int) -> None:
    link = Link()
    frame = frame_of(FAST_WHOLE_FRAGMENTS, kind)
    link.send(frame)
    assert [len(fragment) - SMALL_FRAGMENT_BYTES < 100 for fragment in link.fragments] == [True] * WINDOW
    link.run()
    link.send(frame)
    assert list(link.fragments) == [frame], "the link proved fast, so the frame is sent whole"
    link.run()
    link.send(longer := frame_of(FAST_WHOLE_FRAGMENTS + 0.1, kind))
    assert len(link.fragments) == WINDOW
    assert len(link.fragments[0]) > FRAGMENT_BYTES
    link.run()
    link.now_ms += FAST_LINK_TTL_MS + 1
    link.send(frame)
    assert len(link.fragments[0]) - SMALL_FRAGMENT_BYTES < 100, "the measurement has expired"
    link.run()
    assert link.arrived == [frame, frame, longer, frame]


def test_slow_link_uses_small_fragments() -> None:
    link = Link()
    for fill, longest in ((0, FRAGMENT_BYTES), (1, SMALL_FRAGMENT_BYTES)):
        link.send(frame_of(3, fill=fill))
        assert longest <= len(link.fragments[0]) < longest + 100
        while link.fragments:
            link.now_ms += 200
            link.arrive()
            link.acknowledge()
    assert [frame[-1] for frame in link.arrived] == [0, 1]


def test_window_grows_to_maximum_without_queueing() -> None:
    link = Link()
    link.send(frame_of(40), frame_of(25, fill=1))
    assert len(link.fragments) == WINDOW
    for _ in range(3):
        link.send()
        assert len(link.fragments) == WINDOW, "only an acknowledgement releases the next"
    rounds = []
    while link.fragments:  # high latency: all fragments in flight are acknowledged together
        rounds.append(len(link.fragments))
        link.now_ms += 500
        while link.fragments:
            link.arrive()
        while link.acks:
            link.acknowledge()
    assert rounds == [4, 8, 16, WINDOW_BYTES // FRAGMENT_BYTES, 5], "the next frame does not wait for the last"
    assert [frame[-1] for frame in link.arrived] == [0, 1]


def test_window_shrinks_when_fragments_queue() -> None:
    link = Link()
    link.send(frame_of(200))
    in_flight = []
    while link.fragments:  # low bandwidth: fragments arrive one at a time
        link.now_ms += 2 * QUEUE_MS
        link.arrive()
        link.acknowledge()
        in_flight.append(len(link.fragments))
    assert max(in_flight[20:]) <= WINDOW + 1


def test_lease_overtakes_large_batch_but_batch_does_not() -> None:
    link = Link()
    long, batch, lease = frame_of(9, wire.BATCH), frame_of(0, wire.BATCH), frame_of(0, wire.LEASE)
    link.send(long)
    link.send(batch, lease)
    link.run()
    assert [wire.KIND_NAMES[frame[wire.KIND_OFFSET]] for frame in link.arrived] == ["LEASE", "BATCH", "BATCH"]
    assert link.arrived[1:] == [long, batch]


def test_direct_batch_keeps_its_connection_during_transfer() -> None:
    fragments = Fragments()
    fragments.outgoing([(RECEIVER, frame_of(2, wire.BATCH))], 0.0)
    batch = frame_of(0, wire.BATCH)
    [(to, frame)] = fragments.outgoing([(DirectPeer(RECEIVER), batch)], 0.0)
    assert (type(to), frame) == (DirectPeer, batch)


def test_transfer_does_not_delay_other_destinations() -> None:
    fragments = Fragments()
    fragments.outgoing([(RECEIVER, frame_of(9))], 0.0)
    batch = frame_of(0, wire.BATCH)
    assert fragments.outgoing([(b"other", batch)], 0.0) == [(b"other", batch)]


def test_resent_batch_is_not_queued_twice() -> None:
    link = Link()
    frame = frame_of(6, wire.BATCH)
    link.send(frame)
    link.send(frame)  # the stream resends it after a timeout
    link.run()
    assert link.arrived == [frame]


def test_lost_fragment_stalls_only_its_own_transfer() -> None:
    link = Link()
    lost, after = frame_of(3), frame_of(2, fill=1)
    link.send(lost, after)
    link.fragments.popleft()
    link.run()
    assert link.arrived == [after]
    assert link.sender.next_wake_ms() == STALLED_MS
    link.now_ms = STALLED_MS + 1
    link.send()
    assert link.sender.next_wake_ms() == float("inf")
    link.send(lost)  # the original sender retries
    link.run()
    assert link.arrived == [after, lost]


def test_broken_connection_drops_its_transfers() -> None:
    link = Link()
    frame = frame_of(30)
    link.send(frame)
    link.arrive()
    link.fragments.clear()
    link.sender.forget(RECEIVER)
    link.receiver.forget(b"route")
    assert link.receiver._reassembler._bytes == 0
    link.send(frame)
    link.run()
    assert link.arrived == [frame]


def make_fragment(sender: int, number: int = 1, count: int = 4096, index: int = 0) -> bytes:
    """Return a FRAGMENT that starts a frame, or continues one if `index` is given."""
    start = wire.encode_header(wire.BATCH, 1, sender, RECEIVER, 3) + b"x" * 1000
    return wire.encode(wire.FRAGMENT, 1, sender, RECEIVER, 0, [number, index, count, start])


def take(receiver: Fragments, source: Address, fragment: bytes, now_ms: float = 0.0) -> bytes | None:
    return receiver.incoming(source, wire.decode_header(fragment), fragment, now_ms)


def test_incomplete_frames_time_out_without_traffic() -> None:
    receiver = Fragments()
    for number in range(5):
        take(receiver, b"%d" % number, make_fragment(SENDER), float(number))
    assert len(receiver._reassembler.by_source) == 5
    assert receiver.next_wake_ms() == REASSEMBLY_TIMEOUT_MS
    receiver.outgoing([], REASSEMBLY_TIMEOUT_MS + 2.5)
    assert len(receiver._reassembler.by_source) == 2
    receiver.outgoing([], REASSEMBLY_TIMEOUT_MS + 4)
    assert (len(receiver._reassembler.by_source), receiver.next_wake_ms()) == (0, float("inf"))


def test_connection_has_at_most_one_incomplete_frame() -> None:
    receiver = Fragments()
    for number in range(100):
        take(receiver, b"route", make_fragment(SENDER + number % 3, number))
    assert len(receiver._reassembler.by_source) == 1
    assert receiver._reassembler._bytes == 1000 + wire.HEADER.size


def test_stalled_frame_is_dropped_first_at_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reassembly, "REASSEMBLY_BYTES", 10_000)
    receiver = Fragments()
    honest = b"honest"
    take(receiver, honest, make_fragment(SENDER, count=20))
    for index in range(1, 20):
        take(receiver, b"%d" % index, make_fragment(SENDER))
        whole = take(receiver, honest, make_fragment(SENDER, count=20, index=index))
        assert receiver._reassembler._bytes <= 10_000
        if index < 7:
            assert whole is None
            assert receiver.is_progressing(honest, 0.0)


def test_fragment_of_small_only_kind_is_malformed() -> None:
    for kind in (wire.HELLO, wire.LEASE, wire.FRAGMENT, 99):
        start = wire.encode_header(kind, 1, SENDER, RECEIVER, 3)
        fragment = wire.encode(wire.FRAGMENT, 1, SENDER, RECEIVER, 0, [1, 0, 2, start])
        with pytest.raises(Malformed):
            take(Fragments(), b"r", fragment)


def test_peer_that_does_not_read_gets_no_more_large_replies() -> None:
    """8 MiB of replies are sent whole. The next is fragmented, and without acknowledgements no more are sent."""
    node, reply, now_ms, sent = Fragments(), frame_of(0.2, wire.REPLY), 0.0, 0
    assert len(reply) < ALWAYS_WHOLE_BYTES
    for _ in range(600):
        now_ms += 300.0
        sent += sum(len(frame) for _, frame in node.outgoing([(b"r", reply)], now_ms))
    assert UNREAD_BYTES <= sent <= 2 * UNREAD_BYTES + len(reply)
    assert node.outgoing([(b"r", frame_of(0, wire.REPLY)), (b"other", reply)], now_ms) == [
        (b"r", frame_of(0, wire.REPLY)),
        (b"other", reply),
    ]


def test_peer_is_blocked_only_when_a_second_reply_in_a_row_is_not_acknowledged() -> None:
    node, blocked = Fragments(), []
    for now_ms in (0.0, 7000.0):
        assert node.outgoing([(b"r", frame_of(3, wire.REPLY))], now_ms)
        node.outgoing([], now_ms + 6000.0)
        blocked.append(node.is_backlogged(b"r", now_ms + 6000.0))
    assert blocked == [False, True]


def test_total_unread_bytes_are_limited_over_many_peers() -> None:
    """Without a shared limit, a few dozen connections that do not read would cost a node hundreds of megabytes."""
    node, reply, now_ms = Fragments(), frame_of(0.2, wire.REPLY), 0.0
    routes = [f"r{number}".encode() for number in range(64)]
    sent = 0
    for _ in range(400):
        now_ms += 300.0
        sent += sum(len(frame) for _, frame in node.outgoing([(route, reply) for route in routes], now_ms))
    assert all(node.is_backlogged(route, now_ms) for route in routes)
    assert sent < 1.5 * UNREAD_TOTAL_BYTES
    assert not node.is_backlogged(b"other", now_ms)


@pytest.mark.parametrize("fragments", [0.2, 3])
def test_peer_that_reads_gets_all_replies(fragments: float) -> None:
    node, client, now_ms = Fragments(), Fragments(), 0.0
    reply = frame_of(fragments, wire.REPLY)
    count = 3 * UNREAD_BYTES // len(reply)
    whole = 0
    for _ in range(count):
        to_send = node.outgoing([(b"r", reply)], now_ms)
        while to_send:
            for _, frame in to_send:
                received = client.receive(SENDER, frame, now_ms)
                whole += received is not None and received[1] == reply
            for _, ack in client.outgoing([], now_ms):
                node.receive(b"r", ack, now_ms)
            to_send = node.outgoing([], now_ms)
    assert whole == count


@pytest.mark.parametrize(
    "body",
    [
        [1, 0, 1, b""],
        [1, 2, 2, b""],
        [1, -1, 2, b""],
        [1, 0, FRAGMENTS_LIMIT + 1, b""],
        [1, 0, 2, "x"],
        [1, 0, 2, None],
    ],
)
def test_invalid_fragment_is_malformed(body: list[object]) -> None:
    fragment = wire.encode(wire.FRAGMENT, 1, SENDER, RECEIVER, 0, body)
    with pytest.raises(Malformed):
        Fragments().incoming(b"r", wire.decode_header(fragment), fragment, 0.0)


EVENT_KINDS = ["send", "short", "batch", "arrive", "ack", "lose", "lose ack", "twice", "late", "stall"]
EVENTS = st.lists(st.sampled_from(EVENT_KINDS), max_size=50)


@given(EVENTS)
def test_frames_arrive_intact_under_random_faults(events: list[str]) -> None:
    link = Link()
    sent: list[bytes] = []
    for number, event in enumerate(events):
        match event:
            case "send" | "short" | "batch":
                fragments = {"send": 2 + number % 4, "short": 0, "batch": 1.5}[event]
                sent.append(frame_of(fragments, wire.BATCH if event == "batch" else wire.MAP, fill=number))
                link.send(sent[-1])
            case "arrive":
                link.arrive()
            case "ack":
                link.acknowledge()
            case "lose" if link.fragments:
                link.fragments.popleft()
            case "lose ack" if link.acks:
                link.acks.popleft()
            case "twice" if link.fragments:
                link.fragments.insert(number % (len(link.fragments) + 1), link.fragments[0])
            case "late" if link.fragments:
                link.fragments.rotate(-1)
            case "stall":
                link.now_ms += STALLED_MS + 1
                link.send()
        assert set(link.arrived) <= set(sent)
        for outbox in link.sender._outboxes.values():
            in_flight = sum(len(transfer.sent_ms) - transfer.acked for transfer in outbox.transfers.values())
            assert outbox.window.in_flight == in_flight <= WINDOW_BYTES // FRAGMENT_BYTES
            assert outbox.bytes == sum(map(len, outbox.frames)) + sum(
                len(transfer.frame) for transfer in outbox.transfers.values()
            )
    link.fragments.clear()
    link.acks.clear()
    link.now_ms += 1.0
    for _ in events:  # let the earlier transfers time out
        link.now_ms += STALLED_MS + 1
        link.send()
        link.run()
    last = frame_of(3, fill=255)
    link.send(last)
    link.run()
    assert link.arrived[-1] == last
