"""Check the tables of docs/internals/protocol.md and the protocol's test vectors against the code."""

from __future__ import annotations

import random
import re
import tomllib
from ast import literal_eval
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
import xxhash

from docs.tools.protocol_tables import PAGE, TABLE, cells, kinds, updated
from zkv import values
from zkv.core import operations, shardmap
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.manager.effects import Publish, Send
from zkv.core.manager.manager import Manager
from zkv.core.node.node import Node
from zkv.core.protocol import messages, wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH
from zkv.core.settings import ClusterSettings

pytestmark = pytest.mark.every_commit

TEXT: Final = PAGE.read_text(encoding="utf-8")
TABLES: Final = {found["name"]: cells(found["rows"]) for found in TABLE.finditer(TEXT)}
VECTORS: Final = tomllib.loads(Path(__file__).with_name("protocol-vectors.toml").read_text(encoding="utf-8"))
CLUSTER: Final = 0xC1C2C3C4C5C6C7C8
MANAGER_BOOT: Final = 0x0A0A0A0A0A0A0A0A
CLIENT: Final = 0x0C0C0C0C0C0C0C0C
BOOTS: Final = {0x1111111111111111: "server1", 0x2222222222222222: "server2"}


# --- a small cluster on a perfect network ---------------------------------------------------------------------------


class Sent(NamedTuple):
    """One frame that was sent."""

    sender: str
    kind: int
    frame: bytes


@cache
def conversation() -> list[Sent]:
    """Return all frames sent while a two-node cluster forms and a client puts one key. All clocks agree."""
    settings = ClusterSettings(nodes=2, replicas=2, shards=4, scatter_width=1)
    now_ms = 1000.0
    endpoints = "tcp://127.0.0.1:5551", "tcp://127.0.0.1:5552"
    manager = Manager(settings, MANAGER_BOOT, *endpoints, None, CLUSTER, now_ms, founding=True)
    nodes = {
        boot: Node(name, boot, f"tcp://127.0.0.1:556{number}")
        for number, (boot, name) in enumerate(BOOTS.items(), start=1)
    }
    client = ClientCore(CLIENT, random.Random(1))
    inboxes: dict[int, list[tuple[Any, bytes]]] = {MANAGER: [], CLIENT: [], **{boot: [] for boot in nodes}}
    sent: list[Sent] = []

    def send(sender: int, name: str, to: Any, frame: bytes) -> None:
        """Deliver a frame as the sockets would: a reply on a route reaches the requester from the sender's address."""
        sent.append(Sent(name, frame[wire.KIND_OFFSET], frame))
        if isinstance(to, bytes):
            inboxes[int(to, 16)].append((sender, frame))
        elif to == PUBLISH:
            inboxes[MANAGER].append((b"", frame))
        else:
            inboxes[to].append((f"{sender:x}".encode(), frame))

    def drain(who: int) -> list[tuple[Any, bytes]]:
        frames, inboxes[who] = inboxes[who], []
        return frames

    call = None
    for step in range(100):
        now_ms += 1.0
        for effect in manager.step(drain(MANAGER), now_ms):
            if isinstance(effect, Send):
                send(MANAGER, "manager", effect.route, effect.frame)
            elif isinstance(effect, Publish):
                sent.append(Sent("manager", effect.frame[wire.KIND_OFFSET], effect.frame))
                for boot in nodes:
                    inboxes[boot].append((PUBLISH, effect.frame))
        for boot, node in nodes.items():
            for to, frame in node.step(drain(boot), now_ms):
                send(boot, node.name, to, frame)
        if call is None and step > 20:
            assert all(len(node.primary.active) == 2 for node in nodes.values())
            call = client.submit(Call(operations.PUT, ["key1"], ["value1"], now_ms, now_ms + 5000))
        if call is not None:
            for to, frame in client.step(drain(CLIENT), now_ms):
                send(CLIENT, "client", to, frame)
            if call.done:
                assert call.failure is None
                return sent
    raise AssertionError("the put did not end")


def chosen(sender: str, kind: int, place: int = -1) -> bytes:
    """Return the frame at index `place` among those of one kind from one sender."""
    return [exchange.frame for exchange in conversation() if exchange.sender == sender and exchange.kind == kind][place]


def to_client(kind: int) -> bytes:
    """Return the manager's reply of this kind to the client."""
    (frame,) = [
        exchange.frame
        for exchange in conversation()
        if exchange.kind == kind
        and exchange.sender == "manager"
        and wire.decode_header(exchange.frame).target == CLIENT
    ]
    return frame


# --- examples -------------------------------------------------------------------------------------------------------


def actual_examples() -> dict[str, bytes]:
    """Return the frames that the code sends, by their names in the test vectors."""
    return {
        "hello-manager": chosen("client", wire.HELLO, 0),
        "map": to_client(wire.MAP),
        "hello-node": chosen("client", wire.HELLO, 1),
        "hello-ack": chosen("server2", wire.HELLO_ACK),
        "request": chosen("client", wire.REQUEST),
        "batch": chosen("server2", wire.BATCH),
        "ack": chosen("server1", wire.ACK),
        "reply": chosen("server2", wire.REPLY),
    }


def test_frame_vectors_match_sent_frames() -> None:
    vectors = {name: bytes.fromhex(re.sub("#.*", "", text)).hex(" ") for name, text in VECTORS["frames"].items()}
    assert vectors == {name: frame.hex(" ") for name, frame in actual_examples().items()}


def test_sent_bodies_have_documented_fields() -> None:
    fields = {row[1].rstrip("*"): row[2].strip("`") for row in (*kinds(), *TABLES["kinds"])}
    seen = set()
    for exchange in conversation():
        name = wire.KIND_NAMES[exchange.kind]
        body = wire.decode_body(
            exchange.frame, wire.HEADER.size + (wire.STREAM.size if exchange.kind == wire.BATCH else 0)
        )
        documented = fields[name]
        if documented.startswith("[") and "…" not in documented:
            # A quiet cluster without users sends no slowdown and no digest, and a client gets no echo.
            omitted = {"BEACON": 2, "WELCOME": name == "WELCOME" and type(body[-1]) is int}.get(name, 0)
            assert len(body) == len(documented.split(",")) - omitted, name
            seen.add(name)
        elif documented == "nil":
            assert body is None, name
        elif name == "JOIN":
            assert set(body) <= set(messages.Join._fields)
    assert {"MAP", "MAP_DELTA", "WELCOME", "REQUEST", "REPLY", "ACK", "LEASE", "GRANT", "TAIL_PULL"} <= seen


# --- tables ---------------------------------------------------------------------------------------------------------


def test_tables_are_current() -> None:
    assert updated(TEXT) == TEXT, "run `make reference`"


def test_every_row_has_a_description() -> None:
    assert not [row for rows in TABLES.values() for row in rows if not row[-1]]


def test_update_corrects_a_constant_and_keeps_its_description() -> None:
    stale = TEXT.replace(f"|protocol|1|{wire.PROTOCOL}|", "|protocol|1|0|")
    assert stale != TEXT
    assert updated(stale) == TEXT


def test_update_refuses_a_page_without_a_table() -> None:
    with pytest.raises(ValueError, match="statuses"):
        updated(TEXT.replace("<!-- from code: statuses -->", ""))


# --- test vectors ---------------------------------------------------------------------------------------------------


def test_key_hash_vectors_match_code() -> None:
    for key_text, packed, digest, of_1024, of_4 in VECTORS["hashes"]:
        key = literal_eval(key_text)
        raw = key.encode() if isinstance(key, str) else key
        assert raw.hex() == packed
        assert f"{xxhash.xxh3_64_intdigest(raw):016x}" == digest
        assert shardmap.shard_of(key, 1024) == of_1024
        assert shardmap.shard_of(key, 4) == of_4


def test_value_encoding_vectors_match_code() -> None:
    for value_text, packed in VECTORS["values"]:
        module = re.match(r"[a-z]+(?=\.)", value_text)
        value = eval(value_text, {module[0]: pytest.importorskip(module[0])} if module else {})
        assert wire.pack(values.TYPED.encode(value)).hex(" ") == packed, value_text


def test_packed_column_example_matches_code() -> None:
    assert "`" + wire.pack(wire.pack_u16([1, 2, 3])).hex(" ") + "`" in TEXT.replace("\n", " ")
