"""Long frames in pieces: whatever is lost, doubled or late, a frame arrives whole and right, or not at all."""

from __future__ import annotations

from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.core.limits import REASSEMBLY_TIMEOUT_MS, UNREAD_BYTES, UNREAD_TOTAL_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.wire import FRAGMENT_BYTES, Malformed
from zkv.core.transport import reassembly
from zkv.core.transport.fragment_window import FAST_LINK_TTL_MS, QUEUE_MS, SMALL_FRAGMENT_BYTES, WINDOW, WINDOW_BYTES
from zkv.core.transport.fragments import ALWAYS_WHOLE_BYTES, CLIENT_KINDS, FAST_WHOLE_FRAGMENTS, STALLED_MS, Fragments
from zkv.core.transport.reassembly import FRAGMENTS_LIMIT

SENDER, RECEIVER = 2**32 + 1, 2**32 + 2


def frame_of(pieces: float, kind: int = wire.MAP, fill: int = 0) -> bytes:
    """A frame of `pieces` pieces (0: a short one), filled with the byte `fill` to tell it from others."""
    body = bytes([fill % 256]) * max(8, int(pieces * FRAGMENT_BYTES) - 100)
    return wire.encode_header(kind, 1, SENDER, RECEIVER, 3) + body


class Link:
    """Two processes, and both directions between them."""

    def __init__(self) -> None:
        self.now_ms = 0.0
        self.sender, self.receiver = Fragments(), Fragments()
        self.pieces: deque[bytes] = deque()
        self.acks: deque[bytes] = deque()
        self.arrived: list[bytes] = []

    def send(self, *frames: bytes) -> None:
        self.sort(self.sender.outgoing([(RECEIVER, frame) for frame in frames], self.now_ms))

    def sort(self, out: list[tuple[Address, bytes]]) -> None:
        assert all(to == RECEIVER for to, _ in out)
        assert all(len(frame) <= FRAGMENT_BYTES + 100 or frame[3] in CLIENT_KINDS for _, frame in out)
        self.pieces.extend(frame for _, frame in out)

    def arrive(self) -> None:
        """The oldest frame under way arrives; acknowledgements go out."""
        if not self.pieces:
            return
        frame = self.pieces.popleft()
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
        """The oldest acknowledgement arrives, and releases the next piece."""
        if self.acks:
            ack = self.acks.popleft()
            assert self.sender.incoming(RECEIVER, wire.decode_header(ack), ack, self.now_ms) is None
        self.send()

    def run(self) -> None:
        while self.pieces or self.acks:
            self.arrive()
            self.acknowledge()


def test_short_frames_pass_untouched() -> None:
    fragments = Fragments()
    out: list[tuple[Address, bytes]] = [(RECEIVER, frame_of(0)), (b"x", frame_of(0))]
    assert fragments.outgoing(out, 0.0) is out
    assert fragments.next_wake_ms() == float("inf")


def test_a_long_frame_arrives_as_it_was() -> None:
    link = Link()
    frame = frame_of(3.5)
    link.send(frame)
    link.run()
    assert link.arrived == [frame]
    assert link.sender.next_wake_ms() == float("inf"), "nothing is left of it"


@pytest.mark.parametrize("rest", [1, 255, 256, 65535, 65536, FRAGMENT_BYTES])
def test_a_piece_is_a_frame_like_any_other(rest: int) -> None:
    frame = wire.encode_header(wire.MAP, 1, SENDER, RECEIVER, 3)
    frame += bytes(range(256)) * (2 * FRAGMENT_BYTES // 256)
    frame = frame[: FRAGMENT_BYTES + rest]
    pieces = [piece for _, piece in Fragments().outgoing([(RECEIVER, frame)], 0.0)]
    for index, piece in enumerate(pieces):
        assert wire.decode_header(piece) == (wire.FRAGMENT, 1, SENDER, RECEIVER, 3)
        chunk = frame[index * FRAGMENT_BYTES : (index + 1) * FRAGMENT_BYTES]
        assert wire.decode_body(piece) == [1, index, 2, chunk]
    assert len(pieces) == 2


@pytest.mark.parametrize("extra", [-1, 0, 1])
def test_the_cut_falls_where_a_frame_grows_too_long(extra: int) -> None:
    link = Link()
    frame = frame_of(0)[: wire.HEADER.size] + b"x" * (FRAGMENT_BYTES - wire.HEADER.size + extra)
    link.send(frame)
    assert len(link.pieces) == (2 if extra > 0 else 1)
    link.run()
    assert link.arrived == [frame]


@pytest.mark.parametrize("kind", [wire.REQUEST, wire.REPLY])
def test_what_clients_ask_and_hear_is_cut_short_until_the_link_is_known_to_be_quick(kind: int) -> None:
    link = Link()
    frame = frame_of(FAST_WHOLE_FRAGMENTS, kind)
    link.send(frame)
    assert [len(piece) - SMALL_FRAGMENT_BYTES < 100 for piece in link.pieces] == [True] * WINDOW
    link.run()
    link.send(frame)
    assert list(link.pieces) == [frame], "the pieces were back at once: now it travels whole"
    link.run()
    link.send(longer := frame_of(FAST_WHOLE_FRAGMENTS + 0.1, kind))
    assert len(link.pieces) == WINDOW
    assert len(link.pieces[0]) > FRAGMENT_BYTES
    link.run()
    link.now_ms += FAST_LINK_TTL_MS + 1
    link.send(frame)
    assert len(link.pieces[0]) - SMALL_FRAGMENT_BYTES < 100, "that was long ago"
    link.run()
    assert link.arrived == [frame, frame, longer, frame]


def test_on_a_slow_link_all_pieces_are_short() -> None:
    link = Link()
    for fill, longest in ((0, FRAGMENT_BYTES), (1, SMALL_FRAGMENT_BYTES)):
        link.send(frame_of(3, fill=fill))
        assert longest <= len(link.pieces[0]) < longest + 100
        while link.pieces:
            link.now_ms += 200
            link.arrive()
            link.acknowledge()
    assert [frame[-1] for frame in link.arrived] == [0, 1]


def test_a_window_is_under_way_and_grows_where_nothing_queues() -> None:
    link = Link()
    link.send(frame_of(40), frame_of(25, fill=1))
    assert len(link.pieces) == WINDOW
    for _ in range(3):
        link.send()
        assert len(link.pieces) == WINDOW, "only an acknowledgement releases the next"
    rounds = []
    while link.pieces:  # a long round trip: all pieces under way are acknowledged together
        rounds.append(len(link.pieces))
        link.now_ms += 500
        while link.pieces:
            link.arrive()
        while link.acks:
            link.acknowledge()
    assert rounds == [4, 8, 16, WINDOW_BYTES // FRAGMENT_BYTES, 5], "the next frame does not wait for the last"
    assert [frame[-1] for frame in link.arrived] == [0, 1]


def test_the_window_shrinks_where_pieces_queue() -> None:
    link = Link()
    link.send(frame_of(200))
    under_way = []
    while link.pieces:  # a narrow link: one piece after the other
        link.now_ms += 2 * QUEUE_MS
        link.arrive()
        link.acknowledge()
        under_way.append(len(link.pieces))
    assert max(under_way[20:]) <= WINDOW + 1


def test_leases_overtake_and_batches_do_not() -> None:
    link = Link()
    long, batch, lease = frame_of(9, wire.BATCH), frame_of(0, wire.BATCH), frame_of(0, wire.LEASE)
    link.send(long)
    link.send(batch, lease)
    link.run()
    assert [wire.KIND_NAMES[frame[3]] for frame in link.arrived] == ["LEASE", "BATCH", "BATCH"]
    assert link.arrived[1:] == [long, batch]


def test_other_destinations_do_not_wait() -> None:
    fragments = Fragments()
    fragments.outgoing([(RECEIVER, frame_of(9))], 0.0)
    batch = frame_of(0, wire.BATCH)
    assert fragments.outgoing([(b"other", batch)], 0.0) == [(b"other", batch)]


def test_a_batch_that_still_waits_is_not_queued_twice() -> None:
    link = Link()
    frame = frame_of(6, wire.BATCH)
    link.send(frame)
    link.send(frame)  # the stream sends it again, as it was not acknowledged in time
    link.run()
    assert link.arrived == [frame]


def test_a_lost_piece_ends_its_transfer_and_holds_up_no_other() -> None:
    link = Link()
    lost, after = frame_of(3), frame_of(2, fill=1)
    link.send(lost, after)
    link.pieces.popleft()
    link.run()
    assert link.arrived == [after]
    assert link.sender.next_wake_ms() == STALLED_MS
    link.now_ms = STALLED_MS + 1
    link.send()
    assert link.sender.next_wake_ms() == float("inf")
    link.send(lost)  # whoever sent it sends it again
    link.run()
    assert link.arrived == [after, lost]


def test_a_broken_connection_ends_all_its_transfers() -> None:
    link = Link()
    frame = frame_of(30)
    link.send(frame)
    link.arrive()
    link.pieces.clear()
    link.sender.forget(RECEIVER)
    link.receiver.forget(b"route")
    assert link.receiver._reassembler._bytes == 0
    link.send(frame)
    link.run()
    assert link.arrived == [frame]


def first_piece(sender: int, number: int = 1, count: int = 4096, index: int = 0) -> bytes:
    """A FRAGMENT that begins a frame, or continues one."""
    begun = wire.encode_header(wire.BATCH, 1, sender, RECEIVER, 3) + b"x" * 1000
    return wire.encode(wire.FRAGMENT, 1, sender, RECEIVER, 0, [number, index, count, begun])


def take(receiver: Fragments, source: Address, piece: bytes, now_ms: float = 0.0) -> bytes | None:
    return receiver.incoming(source, wire.decode_header(piece), piece, now_ms)


def test_incomplete_transfers_are_forgotten_though_nothing_arrives() -> None:
    receiver = Fragments()
    for number in range(5):
        take(receiver, b"%d" % number, first_piece(SENDER), float(number))
    assert len(receiver._reassembler.by_source) == 5
    assert receiver.next_wake_ms() == REASSEMBLY_TIMEOUT_MS
    receiver.outgoing([], REASSEMBLY_TIMEOUT_MS + 2.5)
    assert len(receiver._reassembler.by_source) == 2
    receiver.outgoing([], REASSEMBLY_TIMEOUT_MS + 4)
    assert (len(receiver._reassembler.by_source), receiver.next_wake_ms()) == (0, float("inf"))


def test_a_connection_has_one_incomplete_frame() -> None:
    receiver = Fragments()
    for number in range(100):
        take(receiver, b"route", first_piece(SENDER + number % 3, number))
    assert len(receiver._reassembler.by_source) == 1
    assert receiver._reassembler._bytes == 1000 + wire.HEADER.size


def test_where_there_is_no_room_the_frame_gives_way_that_does_not_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reassembly, "REASSEMBLY_BYTES", 10_000)
    receiver = Fragments()
    honest = b"honest"
    take(receiver, honest, first_piece(SENDER, count=20))
    for index in range(1, 20):
        take(receiver, b"%d" % index, first_piece(SENDER))
        whole = take(receiver, honest, first_piece(SENDER, count=20, index=index))
        assert receiver._reassembler._bytes <= 10_000
        if index < 7:
            assert whole is None
            assert receiver.is_progressing(honest, 0.0)


def test_a_frame_that_may_not_be_long_does_not_come_in_pieces() -> None:
    for kind in (wire.HELLO, wire.LEASE, wire.FRAGMENT, 99):
        begun = wire.encode_header(kind, 1, SENDER, RECEIVER, 3)
        piece = wire.encode(wire.FRAGMENT, 1, SENDER, RECEIVER, 0, [1, 0, 2, begun])
        with pytest.raises(Malformed):
            take(Fragments(), b"r", piece)


def test_who_does_not_read_is_sent_nothing_long() -> None:
    """8 MiB of answers are sent whole. The next one is sent in pieces, and as these are not acknowledged, no further
    long answer is sent."""
    node, answer, now_ms, sent = Fragments(), frame_of(0.2, wire.REPLY), 0.0, 0
    assert len(answer) < ALWAYS_WHOLE_BYTES
    for _ in range(600):
        now_ms += 300.0
        sent += sum(len(frame) for _, frame in node.outgoing([(b"r", answer)], now_ms))
    assert UNREAD_BYTES <= sent <= 2 * UNREAD_BYTES + len(answer)
    assert node.outgoing([(b"r", frame_of(0, wire.REPLY)), (b"other", answer)], now_ms) == [
        (b"r", frame_of(0, wire.REPLY)),
        (b"other", answer),
    ]


def test_many_who_do_not_read_are_sent_less_each() -> None:
    """Without a common limit 48 connections that did not read cost a node 700 MB."""
    node, answer, now_ms = Fragments(), frame_of(0.2, wire.REPLY), 0.0
    routes = [f"r{number}".encode() for number in range(64)]
    sent = 0
    for _ in range(400):
        now_ms += 300.0
        sent += sum(len(frame) for _, frame in node.outgoing([(route, answer) for route in routes], now_ms))
    assert all(node.is_backlogged(route, now_ms) for route in routes)
    assert sent < 1.5 * UNREAD_TOTAL_BYTES
    assert not node.is_backlogged(b"other", now_ms)


@pytest.mark.parametrize("pieces", [0.2, 3])
def test_who_reads_is_sent_all_he_asks_for(pieces: float) -> None:
    node, client, now_ms = Fragments(), Fragments(), 0.0
    answer = frame_of(pieces, wire.REPLY)
    count = 3 * UNREAD_BYTES // len(answer)
    whole = 0
    for _ in range(count):
        leaving = node.outgoing([(b"r", answer)], now_ms)
        while leaving:
            for _, frame in leaving:
                received = client.receive(SENDER, frame, now_ms)
                whole += received is not None and received[1] == answer
            for _, ack in client.outgoing([], now_ms):
                node.receive(b"r", ack, now_ms)
            leaving = node.outgoing([], now_ms)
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
def test_impossible_pieces_are_malformed(body: list[object]) -> None:
    piece = wire.encode(wire.FRAGMENT, 1, SENDER, RECEIVER, 0, body)
    with pytest.raises(Malformed):
        Fragments().incoming(b"r", wire.decode_header(piece), piece, 0.0)


HAPPENINGS = ["send", "short", "batch", "arrive", "ack", "lose", "lose ack", "twice", "late", "stall"]
EVENTS = st.lists(st.sampled_from(HAPPENINGS), max_size=50)


@given(EVENTS)
def test_whatever_happens_no_frame_arrives_wrong(events: list[str]) -> None:
    link = Link()
    sent: list[bytes] = []
    for number, event in enumerate(events):
        match event:
            case "send" | "short" | "batch":
                pieces = {"send": 2 + number % 4, "short": 0, "batch": 1.5}[event]
                sent.append(frame_of(pieces, wire.BATCH if event == "batch" else wire.MAP, fill=number))
                link.send(sent[-1])
            case "arrive":
                link.arrive()
            case "ack":
                link.acknowledge()
            case "lose" if link.pieces:
                link.pieces.popleft()
            case "lose ack" if link.acks:
                link.acks.popleft()
            case "twice" if link.pieces:
                link.pieces.insert(number % (len(link.pieces) + 1), link.pieces[0])
            case "late" if link.pieces:
                link.pieces.rotate(-1)
            case "stall":
                link.now_ms += STALLED_MS + 1
                link.send()
        assert set(link.arrived) <= set(sent)
        for outbox in link.sender._outboxes.values():
            under_way = sum(len(one.sent_ms) - one.acked for one in outbox.transfers.values())
            assert outbox.window.in_flight == under_way <= WINDOW_BYTES // FRAGMENT_BYTES
            assert outbox.bytes == sum(map(len, outbox.frames)) + sum(
                len(one.frame) for one in outbox.transfers.values()
            )
    link.pieces.clear()
    link.acks.clear()
    link.now_ms += 1.0
    for _ in events:  # the transfers before it stall, and are given up
        link.now_ms += STALLED_MS + 1
        link.send()
        link.run()
    last = frame_of(3, fill=255)
    link.send(last)
    link.run()
    assert link.arrived[-1] == last
