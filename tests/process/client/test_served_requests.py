"""A node serves no operation and no verb that today's clients do not send.

The test uses the client, the gateway and the commands as users do, and records the requests that leave this process. If
it fails after a new request was added, add a use of it here. If nothing sends a request any more, delete it from the
node, because the tests that still send it check a way that no user takes.
"""

from contextlib import suppress

import pytest
from click.testing import CliRunner

from tests.process.support import eventually
from tests.support.gateway import RawClient, Typed, gateway_in_thread
from zkv import Client, ConditionFailed
from zkv.cli.main import main
from zkv.core import operations
from zkv.core.client.fast_path import FirstAttempts
from zkv.core.client.sending import Sender
from zkv.core.protocol import wire
from zkv.core.protocol.collections import VERBS
from zkv.core.protocol.messages import Request
from zkv.data.dump_source.exact_copy import ExactCopy
from zkv.data.loading.writing import load
from zkv.gateway.limits import ATOMIC_ENTRIES
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.every_commit

KEYS = [f"key{number}" for number in range(8)]
WAIT_S = 0.05


@pytest.fixture
def sent(monkeypatch):
    """The names of the operations and verbs in the requests of this process."""
    names = set()
    packed_verbs = {verb: wire.pack(verb) for verb in VERBS}
    pack = Sender._pack
    pack_first_attempt = FirstAttempts.try_pack

    def record(body):
        op = Request(*wire.unpack(body)).op
        names.update(operations.TABLE[code].name for code in (op if isinstance(op, bytes) else [op]))
        names.update(verb for verb, packed in packed_verbs.items() if packed in body)

    def pack_and_record(*arguments):
        body = pack(*arguments)
        record(body)
        return body

    def pack_first_attempt_and_record(*arguments, **options):
        packed = pack_first_attempt(*arguments, **options)
        if packed is not None:
            record(packed[-1][wire.HEADER.size :])
        return packed

    monkeypatch.setattr(Sender, "_pack", pack_and_record)
    monkeypatch.setattr(FirstAttempts, "try_pack", pack_first_attempt_and_record)
    return names


def use_keys(kv, sent):
    for keep_ttl in (False, True):
        kv.put("a", 1, keep_ttl=keep_ttl)
        kv.put("a", 1, keep_ttl=keep_ttl, if_present=True)
        kv.put("a", 1, keep_ttl=keep_ttl, if_version=kv.version("a"))
    kv.get("a")
    kv.get("a", read="cached")
    for read in ("any", "stale"):  # the client chooses a replica, and sends a plain get to the primary
        eventually(lambda read=read: kv.get("a", read=read) and f"get {read}" in sent, "a backup gets the read")
    kv.exists("b", read="cached")
    kv.incr("a")
    kv.incr("a", ttl_s=60)
    kv.incr("a", if_present=True)
    kv.touch("a", ttl_s=60)
    kv.ttl("a")
    kv.kind("a")
    kv.delete("a", if_version=kv.version("a"))
    kv.put("a", "x", if_absent=True)
    kv.append("a", "y")
    kv.getset("a", "z")
    kv.delete("a")
    list(kv.range(("rows",)))
    list(kv.keys("a"))
    with kv.ephemeral("alive", 1), kv.watch("a") as watch:
        watch.poll(WAIT_S)


def use_transactions(kv, sent):
    def contended(tx, *, writes):
        tx.get(KEYS[0])
        if operations.TABLE[operations.LOCK if writes else operations.HOLD].name not in sent:
            kv.mput(dict.fromkeys(KEYS, 0))
        tx.mget(KEYS)
        if writes:
            tx.put(KEYS[1], 1)

    def read_own_writes(tx):
        for number in range(100):
            tx.hash("draft").put(number, number)
            tx.hash("draft").length()

    kv.transact(lambda tx: contended(tx, writes=False))
    kv.transact(lambda tx: contended(tx, writes=True))
    kv.transact(read_own_writes)
    kv.transact(lambda tx: tx.put("a", 1))
    for key in KEYS:
        with suppress(ConditionFailed), kv.pipeline(atomic=True) as pipeline:
            pipeline.expect(key, 1)
            pipeline.put(KEYS[0], 1)
    with kv.pipeline(atomic=True) as pipeline:
        for key in KEYS:
            pipeline.put(key, 1)
    with kv.pipeline() as pipeline:
        for field in "ab":
            pipeline.hash("written").put(field, 1)
            pipeline.hash("read").get(field)


def use_collections(kv):
    fields = kv.hash("hash")
    fields.put("a", 1, if_absent=True)
    fields.setdefault("a", 1)
    fields.incr("a")
    fields.contains("a")
    fields.pop("a")
    items = kv.deque("deque")
    items.extend("abc")
    items.count("a")
    items.index("a")
    items.insert(1, "d")
    items.popleft()
    items.pop_many(2)
    members = kv.set("set")
    members.add("a")
    members.pop()
    scores = kv.sorted_set("sorted")
    scores.update({"a": 1})
    entries = kv.stream("stream")
    entries.add("a")
    kv.wait_any([entries], timeout_s=WAIT_S)
    with entries.follow(from_start=True) as follower:
        follower.poll(WAIT_S)
    for collection in (fields, items, members, scores, entries):
        collection.length()
        collection.clear()


def use_jobs(kv):
    """Leave a queue and a group with a taken job, and a stream that has been trimmed."""
    queue = kv.queue("jobs", tries=1)
    queue.put("first")
    queue.clear()
    queue.add("cancelled", id="a")
    queue.get("a")
    queue.cancel("a")
    stream = kv.stream("orders", max_age_s=3600)
    stream.add_many(range(5))
    stream.trim(4)
    group = stream.group("billing", tries=1)
    stream.keep_unhandled()
    queue.put_many(range(4))
    for jobs in (queue, group):
        done, failed, released, _ = jobs.take_many(4)
        jobs.extend(done)
        jobs.done(done)
        jobs.release(failed, error=ValueError())
        jobs.revive(*jobs.dead())
        jobs.release(released)
        jobs.counts()
    stream.groups()


REDIS_COMMANDS = """
    INCR n; INCRBYFLOAT n 0.5; MEMORY USAGE n; INFO
    HSET h a 1 b 2; HMGET h a b; HINCRBY h a 1; HINCRBYFLOAT h a 0.5; HGETALL h; HDEL h a
    RPUSH l a b c d; LRANGE l 0 1; LPOS l c; LINSERT l BEFORE c f; LSET l 0 e; LREM l 1 b; LTRIM l 0 1; LPOP l
    SADD s a b c; SISMEMBER s a; SMEMBERS s; SPOP s; SREM s a
    ZADD z 1 a 1 b 1 c 1 d; ZADD z GT 2 d; ZINCRBY z 1 d; ZSCORE z a; ZMSCORE z a b; ZRANK z a; ZCOUNT z 0 9
    ZRANGE z 0 1; ZLEXCOUNT z - +; ZRANGEBYLEX z - +; ZPOPMAX z; ZREM z a; ZREMRANGEBYLEX z [b [b; ZREMRANGEBYRANK z 0 0
    XADD x 1 a 1; XADD x 2 a 1; XDEL x 2; XSETID x 9; XRANGE x - +; XINFO STREAM x; XGROUP CREATE x g 0
    XGROUP CREATECONSUMER x g c; XREADGROUP GROUP g c STREAMS x >; XREADGROUP GROUP g c STREAMS x 0; XINFO CONSUMERS x g
    XPENDING x g - + 9; XCLAIM x g d 0 1; XAUTOCLAIM x g c 0 0; XACK x g 1; XGROUP DELCONSUMER x g c; XGROUP SETID x g 0
    XGROUP DESTROY x g
"""


def use_gateway(cluster):
    with gateway_in_thread(cluster.manager) as gateway, RawClient(gateway.port) as ask:
        for command in REDIS_COMMANDS.strip().replace("\n", ";").split(";"):
            reply = ask(*command.split())
            assert not (isinstance(reply, Typed) and reply.kind == "-"), (command, reply)
        many = ATOMIC_ENTRIES + 1
        ask("RPUSH", "long", *"a" * many)
        assert ask("LREM", "long", 0, "a") == many


def use_commands(cluster, kv, directory):
    def run(*arguments):
        result = CliRunner().invoke(main, [*map(str, arguments), "--manager", cluster.manager])
        assert result.exit_code == 0, (arguments, result.output, result.exception)

    dump = directory / "dump.zkv"
    run("queue", "list")
    run("queue", "counts", "jobs")
    run("queue", "jobs", "jobs")
    run("queue", "show", "orders", kv.stream("orders").last_id(), "--group", "billing")
    run("get", kv.queue("jobs").key)
    run("admin", "dump", dump)
    run("admin", "backup", "--backup-dir", directory / "backups")
    kv.queue("jobs").put("later")
    run("admin", "restore", directory / "backups", "--to", "0s", "--yes")
    run("admin", "load", dump, "--yes")
    with AdminLink(cluster.manager) as link, dump.open("rb") as file:
        load(kv, ExactCopy(file, link.cluster_ms))  # as a change of the number of shards does


def test_clients_send_every_operation_and_verb_that_a_node_serves(steady_cluster, sent, tmp_path):
    cluster = steady_cluster(nodes=2, replicas=2, shards=4)
    with Client(cluster.manager, timeout_s=30) as kv:
        use_keys(kv, sent)
        use_transactions(kv, sent)
        use_collections(kv)
        use_jobs(kv)
        use_gateway(cluster)
        use_commands(cluster, kv, tmp_path)
    served = {operation.name for operation in operations.TABLE.values()} | VERBS.keys()
    assert not served - sent, f"no client has sent {sorted(served - sent)}"
