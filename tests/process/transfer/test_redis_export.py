"""`zkv export redis://…` gives Redis what a gateway shows, refuses the rest beforehand, and destroys nothing unasked.

The tests use the `redis-server` that comes first in PATH, so run them with each version of Redis that matters.
"""

import json
import os
import random
import signal
import subprocess
from contextlib import ExitStack

import pytest
import redis

from tests.process.transfer.support import after_call, needs_redis, start_redis, url_of
from tests.support.gateway import gateway_in_thread
from tests.support.processes import Children, free_ports
from zkv.cli.commands.client import export_steps
from zkv.data.redis import reader, writer
from zkv.data.redis.plan import ExportPlan
from zkv.data.redis.target import RedisTarget

pytestmark = [pytest.mark.process, needs_redis]

TEXTS = [
    b"",
    b"0",
    b"-0",
    b"007",
    b"1",
    b"1.0",
    b"1e3",
    b"inf",
    b"nan",
    b"%d" % 2**64,
    b"\xff\0",
    b"\0",
    "é\r\n".encode(),
]
SCORES = ["inf", "-inf", "0", "0.1", "-1.5", "5e-324", "1.7976931348623157e308", "9007199254740992", "1e22", "3"]
WRITER = "on", ">secret", "+@read", "+@write", "+@connection", "+@transaction", "+info"


def raw_client(port, **options):
    """Return a client that leaves the replies as they are."""
    client = redis.Redis("127.0.0.1", port, protocol=2, **options)
    client.response_callbacks.clear()
    client.port = port
    return client


@pytest.fixture
def start():
    """Return a function that starts a Redis with some options, and returns a client of it."""

    def start(*options):
        (port,) = free_ports(1)
        start_redis(children, port, *options)
        return clients.enter_context(raw_client(port))

    with Children() as children, ExitStack() as clients:
        yield start


@pytest.fixture
def target(start):
    return start()


@pytest.fixture
def export(run, target):
    return lambda *options, status=0: run("client", "export", url_of(target), *options, status=status)


@pytest.fixture
def _small_batches(monkeypatch):
    monkeypatch.setattr(writer, "BATCH_BYTES", 2000)
    monkeypatch.setattr("zkv.data.loading.rebuilding.CALL_ITEMS", 50)


def as_dict(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))


def stream_contents(ask, key):
    info = as_dict(ask("XINFO", "STREAM", key))
    totals = [info[name] for name in (b"length", b"last-generated-id", b"entries-added", b"max-deleted-entry-id")]
    groups = {}
    for group in map(as_dict, ask("XINFO", "GROUPS", key)):
        name = group[b"name"]
        consumers = [as_dict(consumer)[b"name"] for consumer in ask("XINFO", "CONSUMERS", key, name)]
        rows = ask("XPENDING", key, name, "-", "+", 10_000)
        pending = [(entry_id, holder, idle_ms // 3_600_000, tries) for entry_id, holder, idle_ms, tries in rows]
        groups[name] = group[b"last-delivered-id"], group[b"entries-read"], consumers, pending
    return totals, ask("XRANGE", key, "-", "+"), groups


def contents(client):
    """Return the type, the value and the TTL in whole hours of each key."""
    ask = client.execute_command
    readers = {
        b"string": lambda key: ask("GET", key),
        b"hash": lambda key: as_dict(ask("HGETALL", key)),
        b"list": lambda key: ask("LRANGE", key, 0, -1),
        b"set": lambda key: set(ask("SMEMBERS", key)),
        b"zset": lambda key: {m: float(s) for m, s in as_dict(ask("ZRANGE", key, 0, -1, "WITHSCORES")).items()},
        b"stream": lambda key: stream_contents(ask, key),
    }
    kinds = {key: ask("TYPE", key) for key in ask("KEYS", "*")}
    return {key: (kind, readers[kind](key), ask("TTL", key) // 3600) for key, kind in kinds.items()}


def values(client):
    return {key.decode(): value for key, (_, value, _) in contents(client).items()}


def changes_in(client):
    return client.execute_command("INFO", "persistence").split(b"rdb_changes_since_last_save:")[1].split()[0]


# --- there and back ---------------------------------------------------------------------------------------------------


def some_text(chance):
    return chance.choice(TEXTS) if chance.random() < 0.5 else chance.randbytes(chance.randrange(12))


def stream_commands(chance, key):
    count = chance.randrange(1, 30)
    ids = [f"{number}-{chance.choice([0, 2**64 - 1])}" for number in range(1, count + 1)]
    for entry_id in ids:
        yield "XADD", key, entry_id, *(some_text(chance) for _ in range(chance.choice([2, 6])))
    for group in chance.sample([b"g", b"\xff", b"other"], chance.randrange(4)):
        yield "XGROUP", "CREATE", key, group, "0"
        yield "XGROUP", "CREATECONSUMER", key, group, "idle"
        for consumer in (b"ada", b"\xfe"):
            yield "XREADGROUP", "GROUP", group, consumer, "COUNT", chance.randrange(1, 12), "STREAMS", key, ">"
        yield "XACK", key, group, chance.choice(ids)
        yield "XCLAIM", key, group, "bob", 0, chance.choice(ids), "IDLE", 9_000_000, "RETRYCOUNT", chance.randrange(9)
    if chance.random() < 0.5:
        yield "XDEL", key, *chance.choices(ids, k=3)
    if chance.random() < 0.5:
        yield "XTRIM", key, "MAXLEN", chance.choice([0, count // 2])
    if chance.random() < 0.3:
        yield "XSETID", key, "1000-5", "ENTRIESADDED", 500


def filling_commands(chance):
    for number, size in enumerate([1, 2, 5, 20, 5000]):
        name = b"%d%b" % (number, some_text(chance))
        members = [some_text(chance) + (b"%d" % each if each > 20 else b"") for each in range(size)]
        yield "RPUSH", b"list" + name, *members
        yield "SADD", b"set" + name, *members
        yield "HSET", b"hash" + name, *(part for member in members for part in (member, some_text(chance)))
        yield "ZADD", b"zset" + name, *(part for member in members for part in (chance.choice(SCORES), member))
        yield "PFADD", b"log" + name, *members
        yield "SETBIT", b"bits" + name, 97 * size, 1
        yield "EXPIRE", chance.choice([b"list", b"set", b"hash", b"zset", b"log"]) + name, 1800 + 3600 * size
    for key in TEXTS:
        yield "SET", key, some_text(chance), *chance.choice([(), ("EX", 5400)])
    for number in range(15):
        yield from stream_commands(chance, b"stream\xff%d" % number)
    yield "EXPIRE", b"stream\xff0", 5400
    yield "XGROUP", "CREATE", "unused", "g", "$", "MKSTREAM"
    yield "MSET", "counter", 41, "real", "1.5", "session", "x", "retyped", "x"
    yield "RPUSH", "jobs", "first", "second"


CHANGES = (
    "INCR counter",
    "INCRBYFLOAT real 0.25",
    "HINCRBY totals a 5",
    "HINCRBYFLOAT totals b 2.5",
    "ZINCRBY board 7 ada",
    "DEL session retyped",
    "SADD retyped 1 2",
    "LPOP jobs",
    "EXPIRE jobs 5400",
    "SETBIT flags 9 1",
    "XADD orders 1-1 a 1 a 2",
    "XADD orders 2-1 b 1",
    "XADD orders 3-1 c 1",
    "XADD orders 4-1 d 1",
    "XGROUP CREATE orders billing 0 ENTRIESREAD 0",
    "XREADGROUP GROUP billing ada COUNT 3 STREAMS orders >",
    "XREADGROUP GROUP billing ada COUNT 1 STREAMS orders 0",
    "XDEL orders 2-1",
)


@pytest.mark.parametrize(
    "seed",
    [pytest.param(0, marks=pytest.mark.every_commit), *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 6))],
)
def test_way_there_and_back_changes_no_value(kv, run, start, target, export, seed):
    old = start()
    model = start()
    for command in filling_commands(random.Random(seed)):
        old.execute_command(*command)
        model.execute_command(*command)
    run("client", "import", url_of(old), "--namespace", "redis")
    with gateway_in_thread(kv.manager) as gateway, raw_client(gateway.port) as through:
        for command in CHANGES:
            through.execute_command(*command.split())
            model.execute_command(*command.split())
        through.execute_command("SCRIPT", "LOAD", "return 1")
        through.execute_command("PUBLISH", "news", "hello")
        export("--namespace", "redis")
    expected = contents(model)
    assert contents(target) == expected
    run("client", "export", url_of(old), "--namespace", "redis", "--other-keys", "delete", "--yes")
    assert contents(old) == expected


def test_values_of_python_arrive_as_a_gateway_shows_them(kv, target, export):
    kv.put("int", -(2**70))
    kv.put("float", 1e22)
    kv.put(b"bytes", b"\xff", ttl_s=5400)
    kv.hash("hash").update({1: 2.0, b"b": "x"})
    kv.sorted_set("board").update({1.5: 2**53})
    kv.stream("events").add_many(["text", 5, {"a": 1}], ids=["1-0", "2-0", "3-0"])
    kv.stream("events").group("g").take()
    with kv.lock("busy"):
        assert json.loads(export("--json").stdout)["keys"] == 6
    entries = [[b"1-0", [b"value", b"text"]], [b"2-0", [b"value", b"5"]], [b"3-0", [b"a", b"1"]]]
    assert contents(target) == {
        b"int": (b"string", b"-1180591620717411303424", -1),
        b"float": (b"string", b"10000000000000000000000", -1),
        b"bytes": (b"string", b"\xff", 1),
        b"hash": (b"hash", {b"1": b"2", b"b": b"x"}, -1),
        b"board": (b"zset", {b"1.5": 2.0**53}, -1),
        b"events": (
            b"stream",
            ([3, b"3-0", 3, b"0-0"], entries, {b"g": (b"1-0", 1, [b"zkv"], [(b"1-0", b"zkv", 0, 1)])}),
            -1,
        ),
    }


def test_export_writes_one_namespace_to_the_database_of_its_url(kv, cluster, run, target, export):
    with cluster.client(namespace="redis.3") as third:
        third.put("a", "third")
    target.set("old", "kept")
    assert "--namespace" in export("--other-keys", "delete", "--yes", status=2).stderr
    run("client", "export", f"{url_of(target)}/3", "--namespace", "redis.3")
    with raw_client(target.port, db=3) as database:
        assert (values(target), values(database)) == ({"old": b"kept"}, {"a": b"third"})


# --- refusals ---------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_small_batches")
def test_keys_that_redis_cannot_hold_are_named_before_the_first_write(kv, target, export):
    target.execute_command("CONFIG", "SET", "proto-max-bulk-len", "1mb")
    kv.put("good", 1)
    for key, value in {"dict": {}, "none": None, "bool": True, ("t", 1): 1, "twin": 1, b"twin": 2}.items():
        kv.put(key, value)
    kv.put("large", b"x" * (2**20 + 1))
    kv.queue("mail").put("job")
    kv.deque("late").extend([*range(200), None, *range(200)])
    kv.set("members").update([*range(200), "7"])
    kv.sorted_set("scores").update({"a": 2**53 + 1})
    kv.stream("empty entry").add({})
    kv.stream("aging", max_age_s=3600).add("x")
    refused = export("--yes", "--json", status=2)
    assert sorted(json.loads(refused.stdout)["unfit"].values()) == [1, 1, 1, 1, 1, 1, 1, 2, 4]
    names = "'dict' 'none' 'bool' ('t', b'twin' 'large' 'mail' 'late' 'members' 'scores' entry' 'aging' --skip-unfit"
    assert [name for name in names.split() if name not in refused.stderr] == []
    assert changes_in(target) == b"0"
    export("--skip-unfit")
    assert values(target) == {"good": b"1"}


def test_older_redis_is_refused_only_the_streams_that_need_7(kv, target, export, monkeypatch):
    info = RedisTarget._info
    monkeypatch.setattr(RedisTarget, "_info", lambda self: info(self) | {"redis_version": "6.2.14"})
    kv.stream("plain").add("x")
    kv.stream("read").add("x")
    kv.stream("read").group("g").take()
    assert "need Redis 7: 1 ('read')" in export(status=2).stderr


def test_replica_cluster_and_gateway_are_refused(kv, run, start, target):
    kv.put("a", 1)
    (bus,) = free_ports(1)
    replica = start("--replicaof", "127.0.0.1", str(target.port), "--replica-read-only", "no")
    node = start("--cluster-enabled", "yes", "--cluster-port", str(bus))
    with gateway_in_thread(kv.manager) as gateway:
        for server, word in ((replica, "replica"), (node, "Redis Cluster"), (gateway, "gateway of zkv")):
            assert word in run("client", "export", url_of(server), "--yes", status=2).stderr


@pytest.mark.parametrize("lack", ["", "-zadd", "-multi", "-renamenx", "-info", "resetkeys ~app:a*", "resetkeys %R~*"])
def test_user_needs_the_documented_rights_and_is_refused_beforehand_without_them(kv, run, target, lack):
    kv.put("app:a", 1)
    kv.sorted_set("app:z").update({"m": 1})
    target.execute_command("ACL", "SETUSER", "writer", *WRITER, "~app:*", *lack.split())
    result = run("client", "export", url_of(target, "writer"), "--json", status=3 if lack else 0)
    assert "secret" not in result.stdout + result.stderr
    if lack:
        assert ("+@write" in result.stderr, changes_in(target)) == (True, b"0")
    else:
        assert values(target) == {"app:a": b"1", "app:z": {b"m": 1}}


def test_export_works_over_tls_and_shows_no_wrong_password(kv, run, start, tmp_path):
    key, certificate, (port,) = tmp_path / "key.pem", tmp_path / "certificate.pem", free_ports(1)
    subject = "-subj /CN=redis -addext subjectAltName=IP:127.0.0.1"
    request = f"openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 {subject}"
    subprocess.run([*request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    files = "--tls-cert-file", str(certificate), "--tls-key-file", str(key), "--tls-auth-clients", "no"
    server = start("--tls-port", str(port), *files)
    kv.put("a", 1)
    place = f"127.0.0.1:{port}?ssl_ca_certs={certificate}"
    refused = run("client", "export", f"rediss://nobody:hunter2@{place}", "--json", status=3)
    assert "hunter2" not in refused.stdout + refused.stderr
    run("client", "export", f"rediss://{place}")
    assert values(server) == {"a": b"1"}


def test_options_for_redis_are_refused_for_a_file(run, tmp_path):
    run("client", "export", str(tmp_path / "keys.jsonl"), "--dry-run", status=2)
    assert not (tmp_path / "keys.jsonl").exists()


# --- the keys that Redis has ------------------------------------------------------------------------------------------


def test_existing_keys_are_overwritten_only_if_asked(kv, target, export):
    kv.put("a", "new")
    kv.deque("b").append("new")
    kv.put("c", "new")
    target.set("a", "old", ex=5400)
    target.set("b", "old", ex=5400)
    assert "overwrite 2 keys" in export(status=2).stderr
    preview = json.loads(export("--dry-run", "--json").stdout)
    assert (preview["keys"], preview["existing"], values(target)) == (3, 2, {"a": b"old", "b": b"old"})
    export("--if-absent")
    assert values(target) == {"a": b"old", "b": b"old", "c": b"new"}
    export("--yes")
    assert (values(target), target.ttl("a"), target.ttl("b")) == ({"a": b"new", "b": [b"new"], "c": b"new"}, -1, -1)


def test_keys_that_appear_after_the_question_are_neither_overwritten_nor_deleted(kv, target, export, monkeypatch):
    for key in ("asked", "string"):
        kv.put(key, "new")
    kv.deque("list").append("new")
    target.mset({"asked": "old", "stale": "old"})
    late = dict.fromkeys(("string", "list", "other"), b"late")
    monkeypatch.setattr(export_steps, "confirm_loss", lambda *_, **__: target.mset(late))
    export("--other-keys", "delete", status=5)
    assert values(target) == {"asked": b"new", **late}


def test_keys_that_zkv_lacks_need_a_decision_and_only_within_the_prefix(kv, target, export):
    kv.put("s[1]*:live", 1)
    target.mset({"s[1]*:deleted": 1, "s1:foreign": 1})
    assert "1 ('s[1]*:deleted')" in export("--prefix", "s[1]", "--yes", status=2).stderr
    assert "delete 1 other key" in export("--prefix", "s[1]", "--other-keys", "delete", status=2).stderr
    export("--prefix", "s[1]", "--other-keys", "keep")
    assert len(values(target)) == 3
    assert json.loads(export("--prefix", "s[1]", "--other-keys", "delete", "--yes", "--json").stdout)["deleted"] == 1
    assert sorted(values(target)) == ["s1:foreign", "s[1]*:live"]


def test_keys_that_no_import_can_copy_are_not_deleted(kv, target, export, monkeypatch):
    monkeypatch.delitem(reader._TYPES, b"set")  # the real ones need modules
    kv.put("live", 1)
    target.mset({"live": 0, "stale": 1, "k" * 5000: 1, "zkv:lock:a": 1})
    target.sadd("of a module", 1)
    target.rpush("stale list", 1)
    target.hset("long field", "f" * 70_000, 1)
    assert "does not delete: 4" in export("--other-keys", "delete", "--yes").stdout
    assert sorted(values(target)) == ["k" * 5000, "live", "long field", "of a module", "zkv:lock:a"]


def test_database_without_any_of_the_keys_is_not_emptied(kv, target, export):
    kv.put("greeting", "hello")
    target.mset({"a": 1, "b": 2})
    assert "would lose 2 keys" in export("--other-keys", "delete", "--yes", status=2).stderr
    assert values(target) == {"a": b"1", "b": b"2"}


def test_key_that_expires_during_the_export_takes_its_old_value_along(kv, target, export, monkeypatch):
    kv.put("short", "new", ttl_s=1800)
    kv.deque("list").append("new")
    kv.touch("list", ttl_s=1800)
    kv.put("long", "new", ttl_s=9000)
    target.mset({"short": "old", "list": "old"})
    now_ms = export_steps.ClusterTime.now_ms
    monkeypatch.setattr(export_steps.ClusterTime, "now_ms", lambda clock: now_ms(clock) + 3_600_000)
    assert json.loads(export("--yes", "--json").stdout)["expired"] == 2
    assert contents(target) == {b"long": (b"string", b"new", 1)}


def test_ttl_does_not_depend_on_the_date_of_the_exporting_machine(kv, target, export, monkeypatch):
    kv.put("a", 1, ttl_s=5400)
    monkeypatch.setattr("zkv.cli.common.dump_context.wall_us", lambda: 10**15)
    export()
    assert contents(target) == {b"a": (b"string", b"1", 1)}


# --- failures ---------------------------------------------------------------------------------------------------------

ITEMS = [b"%d" % number for number in range(300)]


@pytest.mark.usefixtures("_small_batches")
@pytest.mark.parametrize("fault", ["signal", "kill", "eviction", "lost right"])
def test_stopped_export_keeps_the_old_value_and_can_be_repeated(kv, target, export, monkeypatch, fault):
    kv.deque("list").extend(ITEMS)
    target.mset({"list": "old", "stale": "old"})
    faults = {
        "signal": lambda: os.kill(os.getpid(), signal.SIGINT),
        "kill": lambda: os.kill(os.getpid(), signal.SIGINT),
        "eviction": lambda: target.delete(*target.keys("list:*")),
        "lost right": lambda: target.execute_command("ACL", "SETUSER", "default", "-rpush"),
    }

    def strike_while_building():
        if target.keys("list:*"):
            faults[fault]()

    with monkeypatch.context() as patch:
        after_call(patch, RedisTarget, "transact", strike_while_building)
        if fault == "kill":
            patch.setattr(writer.RedisWriter, "_remove_asides", lambda _: None)
        export("--yes", "--other-keys", "delete", status=130 if fault in ("signal", "kill") else 3)
    leftovers = target.keys("list:*")
    assert [target.ttl(name) > 0 for name in leftovers] == ([True] if fault == "kill" else [])
    assert target.mget("list", "stale") == [b"old", b"old"]
    target.execute_command("ACL", "SETUSER", "default", "+rpush")
    target.delete("stale")
    export("--yes")
    assert contents(target) == {b"list": (b"list", ITEMS, -1)}


@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru"])
def test_full_redis_is_refused_beforehand_or_stops_the_export_without_evicting(kv, target, export, monkeypatch, policy):
    for number in range(80):
        kv.put(f"k{number}", b"x" * 100_000)
    target.set("bystander", 1)
    target.execute_command("CONFIG", "SET", "maxmemory", "6mb", "maxmemory-policy", policy)
    assert "maxmemory" in export("--other-keys", "keep", status=2).stderr
    assert target.dbsize() == 1
    monkeypatch.setattr(ExportPlan, "needed_bytes", 0)
    stopped = json.loads(export("--other-keys", "keep", "--json", status=3).stdout)
    assert (stopped["done"] > 0, stopped["unknown"], target.dbsize()) == (True, 0, stopped["done"] + 1)
    assert b"evicted_keys:0\r" in target.execute_command("INFO", "stats")


def test_small_keys_share_their_round_trips(kv, export, monkeypatch):
    with kv.pipeline() as pipeline:
        for number in range(300):
            pipeline.put(f"s{number}", 1)
            pipeline.deque(f"d{number}").append(1)
        pipeline.execute()
    trips = []
    after_call(monkeypatch, RedisTarget, "_replies", lambda: trips.append(1))
    assert json.loads(export("--json").stdout)["keys"] == 600
    assert len(trips) <= 20
