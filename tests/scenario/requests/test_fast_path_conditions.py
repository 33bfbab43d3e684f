"""Each condition of a node's fast path is the only one that declines some frame.

The conditions are read from the source, so a new one fails here until it has a case. A case changes a frame that the
fast path accepts, or the node's state. The fast path must decline it, and must not once the condition is removed.
"""

from operator import attrgetter
from types import SimpleNamespace

import pytest

from tests.scenario.harness import Bench, S, T
from tests.scenario.parts import CLUSTER, LOW
from tests.scenario.transaction_calls import Steps, put
from tests.support.conditions import conditions_of, remove
from zkv.core import operations as ops
from zkv.core.keys import internal_key
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.node.entries.stored import SPILLED, VALUE_OFFSET
from zkv.core.node.execution.order import HeldRequest
from zkv.core.node.serving import admission
from zkv.core.node.serving.fast_path import reads, writes
from zkv.core.node.serving.fast_path.frames import FastPath
from zkv.core.node.serving.fast_path.reads import FastReads
from zkv.core.node.serving.fast_path.replication import FastReplication
from zkv.core.node.serving.fast_path.requests import FastRequests
from zkv.core.node.serving.fast_path.writes import FastWrites
from zkv.core.node.storage.sessions import Sessions
from zkv.core.node.storage.wal_buffer import DiskStatus
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import ClientRoute, ReaderRoute
from zkv.core.protocol.collections import HASH, Header
from zkv.core.protocol.messages import SYSTEM, Request, packed
from zkv.core.protocol.steps import Op, TransactionStep
from zkv.core.shardmap import shard_of

CLIENT = LOW + ord("x")
GET = {"op": ops.GET, "batch": 0, "values": None}
GETS = GET | {"keys": [T, S], "shards": wire.pack_u16([1, 0])}
CACHED = GET | {"op": ops.CACHED_GET, "operands": wire.pack_u64([0])}
HELD = {".state.cache_leases.is_active": True, ".state.cache_leases.held": {S: 0.0}}
FIELD = wire.pack(["hash.get", b"f"])
STEP = {
    "op": ops.PREPARE,
    "keys": [internal_key(0, b"T")],
    "values": [packed(TransactionStep((), (), [Op(ops.PUT, S, "v", 0, 5)]))],
}
BACKLOGGED = {
    f".fast_path.{part}._fragments": SimpleNamespace(is_backlogged=lambda source, now_ms: True)
    for part in ("reads", "writes")
}


def reading(call=FIELD, op=ops.COLLECTION, ttl_ms=0):
    return {"op": ops.EVALUATE, "batch": 0, "values": [wire.pack([(op, call, ttl_ms)])], "before": "hash"}


BATCH, ACK = {"base": "BATCH"}, {"base": "ACK"}
CASES = {
    "try_handle": {
        "len(frame)": {"values": ["x" * wire.SMALL_BYTES]},
        "map_version !=": {"map_version": 2},
        "cluster !=": {"cluster": CLUSTER + 1},
        "target": {"target": LOW},
        "protocol": {"protocol": wire.PROTOCOL + 1},
        "magic": {"magic": b"??"},
        "_handlers": {"kind": wire.HELLO},
        "ClientRoute": BATCH | {"source": ClientRoute(b"P")},
    },
    "try_request": {
        "type(number)": {"request": "1"},
        "attempt": {"attempt": 2},
        "indices": {"indices": wire.pack_u16([3])},
        "deadline_ms": {"deadline_ms": 0},
        "serve is None": {"op": ops.APPEND},
        "not keys": GET | {"keys": [], "shards": b""},
        "client is None": GET | {"sender": SYSTEM},
        "not serve(": {"ack": wire.ACK_PRIMARY},
    },
    "_admit": {
        "SYSTEM": GET | {"sender": SYSTEM},
        "members": GET | {"sender": LOW + ord("B")},
        "admits_all": {".primary.active": set()},
        "covered_until_ms": GET | {".primary.covered_until_ms": 0.0},
        "is_behind": {".state.storage.store.expiry.count": 1, ".expiration.is_behind": True},
        "type(key) not in": GETS | {"keys": [T, []]},
        "len(key)": {".fast_path.requests._max_key_chars": 1},
        "INTERNAL_PREFIX": GETS | {"keys": [T, internal_key(0, b"T")]},
        "shard_of": GETS | {"keys": [T, T]},
        "not client": GET | {"source": ReaderRoute(b"x"), ".state.users.is_current": False},
        "_meets_lock": {"locked": S},
        "_lock_queue": STEP | {".held.lock_queue.places": {internal_key(0, b"T"): None}},
        "_order": {".held.order.by_client": {CLIENT: {1: HeldRequest(None)}}},
    },
    "admits_all": {
        "unreachable": {".primary.unreachable": {LOW + ord("B")}},
        "routed_by": {".primary.newest_term_start": 2},
        "active": {".primary.active": set()},
        "REPLIES_LIMIT": {".primary.replies.waiting": dict.fromkeys(range(admission.REPLIES_LIMIT))},
        "is_under_replicated": {".primary._under_replicated": {0}},
        "needs_clock": {"ttls": wire.pack_u64([5]), ".state.cluster_ms": 0},
    },
    "try_get": {
        "committed": GET | {"before": "uncommitted"},
        "SPILLED_MARK": GET | {"before": "marked as spilled"},
        "size_of_stored": GET | {"stored": "x" * 100_000},
    },
    "try_gets": {
        "spilled_bytes": GETS | {".state.storage.store.spilled_bytes": 1},
        "committed": GETS | {"before": "uncommitted"},
        "size_of_all_stored": GETS | {"stored": "x" * wire.SMALL_BYTES},
    },
    "try_cached_get": {
        "SPILLED": CACHED | {"before": "spilled"},
        "size_of": CACHED | {"stored": "x" * 3000},
        "is_committed": CACHED | {"before": "uncommitted"},
        "len(body)": CACHED
        | {".dispatcher.cache_grants.begin": lambda: True, ".dispatcher.cache_grants.lease": lambda *_: "x" * 5000},
    },
    "try_read": {
        "op != COLLECTION": reading(op=ops.PUT),
        "ttl_ms": reading(ttl_ms=-1),
        "READS": reading(wire.pack(["hash.clear"])),
        "header is None": reading() | {"before": None},
        "header.kind": reading(wire.pack(["deque.length"])),
        "committed": reading() | {"before": "uncommitted call"},
        "MAX_WORK_BYTES": reading() | {"max_work_bytes": 1},
        "is_backlogged": reading() | {"stored": "x" * wire.SMALL_BYTES} | BACKLOGGED,
    },
    "try_step": {
        "uses_clock": STEP | {".state.cluster_ms": 0},
        "spilled_bytes": STEP | {".state.storage.store.spilled_bytes": 1},
        "find_blocker": STEP | {"op": ops.ATOMIC, "locked": S},
        "cache_leases": STEP | HELD,
        "is_backlogged": STEP | BACKLOGGED,
    },
    "try_write": {
        "watermark": {"watermark": 10},
        "_acks": {"ack": wire.ACK_PRIMARY},
        "type(values)": {"values": "v"},
        "TTL_LIMIT_MS": {"ttls": wire.pack_u64([TTL_LIMIT_MS + 1])},
        "session is None": {"sender": CLIENT + 1},
        "holds_until_ms": {".dispatcher.scans.dumps.holds_until_ms": float("inf")},
        "cache_leases": HELD,
        "has_room": {".state.storage.limit_bytes": 1, ".budgets.has_room": lambda growth: False},
    },
    "find_for_new_batch": {
        "session is None": {"sender": CLIENT + 1},
        "session.records": {"batch": 5},
        "refused_attempts": {".state.storage.sessions.refused_attempts": {(CLIENT, 9): None}},
        "admission_status": {"batch": 2},
    },
    "try_key_write": {
        "has_room": {".memory.policies.quotas": {"": SimpleNamespace(has_room=lambda growth: False)}},
        "SPILLED": {"op": ops.GETSET, "before": "spilled"},
        "changes": {"op": ops.INCR, "values": [1]},
    },
    "try_batch": {
        "found is None": BATCH | {"before": "two parts"},
        "stream is None": BATCH | {"sender": LOW},
        "refused": BATCH | {"before": "refused"},
        "distrusted": BATCH | {".backup.distrusted": {LOW + ord("P")}},
        "holds_commits": BATCH | {".state.wal.disk": DiskStatus(holds_commits=True)},
        "received": BATCH | {"before": "repeated"},
        "bases": BATCH | {".primary.bases": []},
    },
    "try_ack": {
        "stream is None": ACK | {"sender": LOW, "source": LOW},
        "source": ACK | {"source": b"B"},
        "type(received)": ACK | {"body": [0.5, False, []]},
        "gap": ACK | {"body": [0, True, []]},
        "refusals": ACK | {"body": [0, False, [[0, 1, 1]]]},
        "is_held": ACK | {"before": "held"},
    },
}
"""Method -> a part of a condition's source -> its case. A case sets fields of the frame, or attributes of the node."""
PARTS = FastPath, FastRequests, FastReads, FastWrites, FastReplication
METHODS = {name: part for part in PARTS for name in vars(part) if name.startswith("try_")} | {
    "_admit": FastRequests,
    "admits_all": admission.Admission,
    "find_for_new_batch": Sessions,
}


def prepare(monkeypatch, case):
    """Return the node, the source and the frame of a case."""
    bench, base, before = Bench(s="PB", t="PB"), case.get("base"), case.get("before")
    bench.put("P", S, case.get("stored", "old"), batch=5, watermark=3)
    node = bench.node("B" if base == "BATCH" else "P")
    if "locked" in case:
        assert Steps(bench).lock("s", put(case["locked"])).status == "OK"
    if before in ("hash", "uncommitted call"):
        bench.delete("P", S, batch=6, watermark=3)
        if before == "uncommitted call":
            bench.hold(kind="BATCH")
        update = wire.pack(["hash.update", [(b"f", case.get("stored", "old"))]])
        bench.op(ops.COLLECTION, "P", [S], [update], batch=7, watermark=3)
    monkeypatch.setattr(reads, "MAX_WORK_BYTES", case.get("max_work_bytes", reads.MAX_WORK_BYTES))
    if base or before == "uncommitted":
        held = bench.hold(kind=base or "BATCH").held
        bench.put("P", [S], ["new"], batch=6, watermark=3)
    if base:
        source, frame = held[0].source, held[0].data
    else:
        request = Request(1, 1, 9, 0, bench.clock_ms("P") + 100, ops.PUT, None, bytes(2), [S], ["v"], 0, None, None)
        body = [case.get(name, value) for name, value in request._asdict().items()]
        source, frame = b"x", wire.encode(wire.REQUEST, CLUSTER, CLIENT, node.boot, 1, body)
    if before == "repeated":
        node.state.peers.incoming[bench.boot("P")].received += 1
    elif before == "two parts":
        start = wire.HEADER.size + wire.STREAM.size
        frame = frame[:start] + wire.pack(2 * wire.unpack(frame[start:]))
    elif before == "refused":
        node.state.peers.incoming[bench.boot("P")].refused = {0: (1, 1)}
    elif before == "held":
        node.state.peers.outgoing[bench.boot("B")].waiting.append(frame)
    elif before == "spilled":
        for module in (reads, writes):
            monkeypatch.setattr(module, "unpack_entry", lambda _: (1, SPILLED, 0))
    elif before == "marked as spilled":
        monkeypatch.setattr(reads, "SPILLED_MARK", node.state.storage.store.entry(0, S)[VALUE_OFFSET])
    for path in (path for path in case if path.startswith(".")):
        parent, _, name = path[1:].rpartition(".")
        owner = attrgetter(parent)(node)
        is_property = isinstance(getattr(type(owner), name, None), property)
        monkeypatch.setattr(type(owner) if is_property else owner, name, case[path])
    names = "magic", "protocol", "kind", "cluster", "sender", "target", "map_version"
    header = wire.HEADER.pack(*map(case.get, names, wire.HEADER.unpack_from(frame)))
    return (
        node,
        case.get("source", source),
        header + (wire.pack(case["body"]) if "body" in case else frame[len(header) :]),
    )


@pytest.mark.parametrize(
    "case",
    [{}, GET, GETS, CACHED, reading(), STEP, BATCH, ACK],
    ids=["put", "get", "gets", "cached", "read", "step", "batch", "ack"],
)
def test_fast_path_accepts_unchanged_frame(monkeypatch, case):
    node, source, frame = prepare(monkeypatch, case)
    assert node.fast_path.try_handle(source, frame)


@pytest.mark.parametrize("case", [reading(), STEP], ids=["read", "step"])
@pytest.mark.parametrize("values", [None, [], [1], [b""], [FIELD, FIELD], [wire.pack(["hash.get"])], b"x"])
def test_fast_path_declines_malformed_call(monkeypatch, case, values):
    node, source, frame = prepare(monkeypatch, case | {"values": values})
    assert not node.fast_path.try_handle(source, frame)


@pytest.mark.parametrize(
    "fields",
    [
        {"values": None},
        {"values": [None]},
        {"values": [[1]]},
        {"values": ["v", "w"]},
        {"values": [Header(HASH, 1, 1, 0).packed()]},
        {"keys": next(key for key in "abcdefgh" if shard_of(key, 2) == 0)},
        {"keys": [S, S], "shards": bytes(4)},
        GETS | {"shards": "abcd"},
        GETS | {"shards": wire.pack_u16([1])},
        {"deadline_ms": "1"},
        {"operands": b"short"},
        {"ttls": b"short"},
    ],
    ids=str,
)
def test_fast_path_declines_malformed_request(monkeypatch, fields):
    node, source, frame = prepare(monkeypatch, fields)
    assert not node.fast_path.try_handle(source, frame)


@pytest.mark.parametrize(("op", "is_taken"), [(ops.PREPARE, True), (ops.ATOMIC, False), (ops.LOCK, False)])
def test_step_that_may_wait_is_declined_if_its_key_is_locked(monkeypatch, op, is_taken):
    node, source, frame = prepare(monkeypatch, STEP | {"op": op, "locked": S})
    assert node.fast_path.try_handle(source, frame) == is_taken


@pytest.mark.parametrize("operands", [None, b"", bytes(16), "12345678", [0]])
def test_cached_get_without_one_position_is_declined(monkeypatch, operands):
    node, source, frame = prepare(monkeypatch, CACHED | {"operands": operands})
    assert not node.fast_path.try_handle(source, frame)


def test_step_with_the_key_of_a_user_is_declined(monkeypatch):
    node, source, frame = prepare(monkeypatch, STEP | {"keys": [S]})
    assert not node.fast_path.try_handle(source, frame)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "index", "text"),
    [condition for method, owner in METHODS.items() for condition in conditions_of(owner, method)],
)
def test_condition_alone_declines_its_case(monkeypatch, method, index, text):
    parts = [part for part in CASES[method] if part in text]
    assert parts, "add a case for this condition to CASES, or delete the condition if it is redundant"
    node, source, frame = prepare(monkeypatch, CASES[method][parts[0]])
    path = node.fast_path
    assert not path.try_handle(source, frame)
    remove(monkeypatch, METHODS[method], method, index)
    for table in (path._handlers, path.requests._serve_one, path.requests._serve_several):
        table.update({key: getattr(bound.__self__, bound.__name__) for key, bound in table.items()})
    try:
        is_declined = not path.try_handle(source, frame)
    except (AssertionError, AttributeError, *wire.UNPARSABLE, LookupError):
        is_declined = False  # the condition protects the code that follows it
    assert not is_declined
