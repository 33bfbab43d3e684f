"""Every feature and adapter works for a user that has only its own namespace, while the shared secrets are off."""

import asyncio
import json
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import pytest
from celery import chord
from dogpile.cache import make_region
from kombu import Connection, Exchange, Queue

from tests.process.client.conftest import nothing_is_left  # noqa: F401  # after the module, not after each test
from tests.process.integrations.support import django_site, flask_cache, log_in, passes, visit, with_async_client
from tests.process.support import STEADY, WAIT_S, eventually, run
from tests.support.celery_workers import Deployment
from zkv import AccessDenied, AsyncClient, Client, LocalCluster, Map, SecretText
from zkv.integrations.clients import close_all
from zkv.integrations.starlette import rate_limit

pytestmark = pytest.mark.process

HOUR = 3600
MANY = {f"key{number}": number for number in range(40)}
"""Enough keys to span all shards."""


class Tenant(NamedTuple):
    """A namespace, and the secret files of its two users."""

    manager: str
    namespace: str
    writer: str
    reader: str

    def url(self, secret):
        return f"{self.manager.replace('tcp', 'zkv')}/{self.namespace}?secret={secret}&timeout_s={WAIT_S}"

    def command(self, secret, program, *arguments, is_scoped=True):
        """Run a command with the secret in the environment, and return its output."""
        scope = ["--namespace", self.namespace] if is_scoped and (self.namespace or program == "admin") else []
        done = run(program, *arguments, *scope, "--manager", self.manager, ZKV_SECRET=Path(secret).read_text())
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture(scope="module")
def cluster(nothing_is_left):  # noqa: F811
    """A cluster in which another application has keys of each kind, which no test may see or change."""
    with LocalCluster(2, replicas=2, shards=8, secure=True, **STEADY) as cluster:
        with cluster._users() as users:
            users.set_shared_secrets(on=False)
        secret = cluster.add_user("other", write="other")
        with cluster.client(secret=secret, namespace="other", timeout_s=WAIT_S) as other:
            other.mput({**MANY, b"key": 0, ("events", 0): 0})
            other.queue("jobs").put("foreign")
            with other.ephemeral("alive", 1, ttl_s=HOUR):
                before = [other.keys(prefix) for prefix in ("", b"", ())]
                yield cluster
                assert [other.keys(prefix) for prefix in ("", b"", ())] == before
        close_all()


@pytest.fixture(scope="module", params=["shop", pytest.param("", marks=pytest.mark.slow)], ids=["named", "unnamed"])
def tenant(cluster, request):
    writer = cluster.add_user(f"writer-{request.param}", write=request.param)
    reader = cluster.add_user(f"reader-{request.param}", read=request.param)
    return Tenant(cluster.manager, request.param, writer, reader)


@pytest.fixture
def url(tenant):
    return tenant.url(tenant.writer)


@pytest.fixture(autouse=True)
def kv(url):
    with Client(url) as client:
        for prefix in ("", b"", ()):
            client.flush(prefix)
        yield client


@pytest.fixture
def reader(tenant):
    with Client(tenant.url(tenant.reader)) as client:
        yield client


# --- a user who may write ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("key", ["key", b"key", ("part", 1)], ids=["str", "bytes", "tuple"])
def test_operations_on_one_key(kv, key):
    first = kv.put(key, 1, if_absent=True)
    assert kv.cas(key, 2, version=first.version)
    assert kv.put(key, 3, if_present=True, keep_ttl=True)
    assert (kv.incr(key), kv.incr(key, ttl_s=HOUR), kv.incr(key, if_present=True)) == (4, 5, 6)
    assert (kv.getset(key, "a"), kv.append(key, "b"), kv.update(key, str.upper)) == (6, 2, "AB")
    assert kv.touch(key, HOUR)
    assert kv.ttl(key) > 0
    assert kv.persist(key)
    assert kv.put(key, "AB", ack="primary")
    kv.put(key, "AB")
    assert (kv.get(key), kv.get(key, read="any"), kv.exists(key), kv.kind(key)) == ("AB", "AB", True, "value")
    assert kv.entry(key).server == kv.locate(key)
    assert kv.delete(key, if_version=kv.entry(key).version).existed
    kv.put(key, bytes(3_000_000))
    assert len(kv.get(key)) == 3_000_000
    assert kv.delete(key).existed


@pytest.mark.parametrize("atomic", [False, True])
def test_batches_and_pipelines(kv, atomic):
    kv.mput(MANY, atomic=atomic)
    assert kv.mget([*MANY, "absent"], atomic=atomic) == [*MANY.values(), None]
    with kv.pipeline(atomic=atomic) as pipeline:
        handles = [pipeline.incr("key1"), pipeline.get("key2"), pipeline.hash("hash").incr("field")]
        pipeline.delete("key3")
    assert [handle.result() for handle in handles] == [2, 2, 1]
    assert sum(result.existed for result in kv.mdelete(MANY)) == len(MANY) - 1


def test_scans_ranges_and_flush_see_only_the_namespace(kv):
    kv.mput({"a": 1, "b:1": 2, b"c": 3, ("events", 1): 4, ("events", 2): 5})
    assert (sorted(kv.keys()), kv.keys(b""), kv.count(), kv.count(())) == (["a", "b:1"], [b"c"], 2, 2)
    assert {entry.key: entry.value for entry in kv.scan()} == {"a": 1, "b:1": 2}
    assert [entry.value for entry in kv.scan(("events",))] == [4, 5]
    assert [entry.value for entry in kv.range(("events",), reverse=True)] == [5, 4]
    assert dict(Map(kv, "b:")) == {"1": 2}
    assert (kv.flush("b:"), kv.flush(""), kv.flush(()), kv.flush(b"")) == (1, 1, 2, 1)


def test_contended_transactions_across_shards(kv):
    def transfer(tx):
        for key in list(MANY)[:8]:
            tx.put(key, tx.get(key, 0) + 1)
        tx.put(("log", len(tx.range(("log",)))), tx.get("absent"))
        tx.hash("totals").incr("transfers")
        tx.stream("audit").add("transfer")
        tx.queue("mail").put("receipt")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: kv.transact(transfer), range(12)))
    assert kv.mget(list(MANY)[:8]) == [12] * 8
    assert kv.count(("log",)) == kv.hash("totals").get("transfers") == kv.stream("audit").length() == 12
    job = kv.queue("mail").take(WAIT_S)
    kv.transact(lambda tx: (tx.queue("mail").done(job), tx.put("sent", 1)))
    assert kv.queue("mail").counts()["ready"] == 11


def test_collections(kv):
    fields, items, members, scores = kv.hash("hash", ttl_s=HOUR), kv.deque("deque"), kv.set("set"), kv.sorted_set("top")
    large = {f"field{number}": number for number in range(3000)}
    fields.update(large), items.extend(large), members.update(large), scores.update(large)
    assert (fields.copy(), list(items), members.copy()) == (large, list(large), set(large))
    assert (fields.pop("field1"), items.popleft(), members.discard("field1")) == (1, "field0", 1)
    assert (scores.rank("field5"), scores.pop_max(), scores.count(0, 9)) == (5, [("field2999", 2999)], 10)
    assert kv.count() == kv.flush("") == 4


def test_waits(kv):
    version = kv.put("changing", 0).version
    waits = [
        lambda: kv.wait(["one", "two"], timeout_s=WAIT_S),
        lambda: kv.wait_for_change("changing", version, timeout_s=WAIT_S),
        lambda: kv.deque("deque").popleft(timeout_s=WAIT_S),
        lambda: kv.sorted_set("top").pop_min(timeout_s=WAIT_S),
        lambda: kv.stream("stream").read(timeout_s=WAIT_S)[0].value,
        lambda: kv.queue("jobs").take(WAIT_S).value,
        lambda: kv.wait_any([kv.deque("empty"), kv.deque("filled")], timeout_s=WAIT_S).name,
    ]
    with ThreadPoolExecutor(len(waits)) as pool:
        futures = [pool.submit(wait) for wait in waits]
        assert not kv.wait_for_change("changing", version, timeout_s=0.1)
        kv.mput({"one": 1, "two": 2, "changing": 1})
        kv.deque("deque").append("item"), kv.sorted_set("top").add("member", 1), kv.stream("stream").add("entry")
        kv.queue("jobs").put("job"), kv.deque("filled").append(1)
        assert [future.result() for future in futures] == [
            None,
            True,
            "item",
            [("member", 1)],
            "entry",
            "job",
            "filled",
        ]


def test_work_queue(kv):
    jobs = kv.queue("jobs", tries=1)
    assert jobs.add("named", id="first", priority=1)
    assert jobs.put_many(["second", "third"])
    first, second = jobs.take_many(2, WAIT_S)
    assert (jobs.get("first").value, jobs.extend(first), jobs.done(first), jobs.release(second)) == ("named", 1, 1, 1)
    assert jobs.revive(*eventually(jobs.dead, "the released job is dead")) == 1
    assert jobs.cancel(jobs.put("later", delay_s=HOUR))
    assert jobs.clear() == 2


def test_locks_ephemeral_keys_and_cached_functions(kv):
    calls = []
    with kv.lock("lock", ttl_s=HOUR) as lock, kv.ephemeral("present", 1, ttl_s=HOUR):
        lock.renew()
        token = lock.token
        assert kv.get("present") == 1
    with kv.lock("lock", ttl_s=HOUR) as lock:
        assert lock.token > token
        assert not kv.exists("present")
    square = kv.cached(HOUR, name="square")(lambda number: calls.append(number) or number**2)
    assert (square(3), square(3), calls) == (9, 9, [3])


def test_asyncio(tenant, kv):
    async def move(tx):
        await tx.mget(list(MANY))
        for key in list(MANY)[:8]:
            await tx.incr(key)

    async def main():
        secret = SecretText(Path(tenant.writer).read_text())
        async with AsyncClient(tenant.manager, WAIT_S, namespace=tenant.namespace or None, secret=secret) as client:
            await asyncio.gather(*(client.put(key, value) for key, value in MANY.items()))
            await asyncio.gather(client.transact(move), client.transact(move))
            assert await client.get("key0") == 2
            assert len([entry async for entry in client.scan()]) == await client.count() == len(MANY)
            async with client.watch("") as watch, client.mirror("key") as mirror, client.lock("lock", ttl_s=HOUR):
                await mirror.wait_for((await client.put("key0", "new")).version, "0", timeout_s=WAIT_S)
                assert mirror["0"] == "new"
                assert await watch.poll(WAIT_S)
            jobs, stream = client.queue("jobs"), client.stream("stream")
            job, _ = await asyncio.gather(jobs.take(WAIT_S), jobs.put("job"))
            assert await jobs.done(job) == 1
            entries, _ = await asyncio.gather(stream.read(timeout_s=WAIT_S), stream.add("entry"))
            assert entries[0].value == "entry"

    asyncio.run(main())


def test_one_user_works_in_two_namespaces_at_once(cluster, tenant, kv):
    """A refusal in one namespace must not fail the calls that are sent at the same time for another."""
    secret = cluster.add_user(f"both-{tenant.namespace}", read=tenant.namespace, write="second")

    async def main():
        async with (
            AsyncClient(tenant.url(secret)) as read_only,
            AsyncClient(tenant.manager, WAIT_S, namespace="second", secret=secret) as writable,
        ):
            calls = [call for key in MANY for call in (read_only.put(key, 1), read_only.get(key), writable.put(key, 1))]
            return await asyncio.gather(*calls, return_exceptions=True)

    kv.mput(MANY)
    results = asyncio.run(main())
    assert {type(result) for result in results[0::3]} == {AccessDenied}
    assert results[1::3] == list(MANY.values())
    assert not [result for result in results[2::3] if isinstance(result, Exception)]


def test_dump_load_export_and_import(tenant, kv, tmp_path):
    def content():
        collections = kv.hash("hash").copy(), kv.set("set").copy(), kv.stream("stream").read()
        return kv.mget([*MANY, b"bytes", ("events", 1)]), collections, kv.queue("jobs").counts()

    kv.mput({**MANY, b"bytes": 1, ("events", 1): 2}, ttl_s=HOUR)
    kv.hash("hash").put("field", 1), kv.set("set").add(1), kv.stream("stream").add(1), kv.queue("jobs").put("job")
    expected, dump, export = content(), str(tmp_path / "dump.zkv"), str(tmp_path / "export.jsonl")
    for secret, is_scoped in ((tenant.reader, True), (tenant.writer, False)):
        tenant.command(secret, "admin", "dump", dump, "--yes")
        tenant.command(secret, "client", "export", export, "--yes")
        for restore in (("admin", "load", dump, "--yes"), ("client", "import", export)):
            for prefix in ("", b"", ()):
                kv.flush(prefix)
            tenant.command(tenant.writer, *restore, is_scoped=is_scoped or "import" in restore)  # a dump names it too
            assert content() == expected, restore


def test_commands(tenant, kv):
    tenant.command(tenant.writer, "client", "put", "cart:1", "lamp")
    kv.queue("jobs").put("job")
    assert json.loads(tenant.command(tenant.reader, "client", "get", "cart:1", "--json"))["value"] == "lamp"
    assert tenant.command(tenant.reader, "client", "keys", "cart").split() == ["cart:1"]
    for is_scoped in (True, False):
        queues = tenant.command(tenant.reader, "client", "queue", "list", "--json", is_scoped=is_scoped)
        assert [json.loads(line)["namespace"] for line in queues.splitlines()] == [tenant.namespace or None]
    tenant.command(tenant.writer, "client", "flush", "cart", "--yes")
    assert not kv.exists("cart:1")


# --- a user who may only read -----------------------------------------------------------------------------------------


def test_reader_reads(kv, reader):
    kv.mput({**MANY, ("events", 1): 1})
    kv.hash("hash").put("field", 1), kv.deque("deque").append(1), kv.set("set").add(1), kv.sorted_set("top").add("a", 1)
    job = kv.queue("jobs").put("job")
    assert [reader.get("key1", read=mode) for mode in ("primary", "any")] == [1, 1]
    assert reader.mget(MANY) == list(MANY.values())
    assert reader.count("key") == len(list(reader.scan("key"))) == 40
    assert (reader.hash("hash").copy(), list(reader.deque("deque")), reader.set("set").copy()) == (
        {"field": 1},
        [1],
        {1},
    )
    assert (reader.sorted_set("top").top(1), reader.range(("events",))[0].value) == ([("a", 1)], 1)
    assert (reader.queue("jobs").counts()["ready"], reader.queue("jobs").get(job).value) == (1, "job")
    with reader.pipeline() as pipeline:
        handles = [pipeline.get("key2"), pipeline.exists("absent"), pipeline.hash("hash").get("field")]
    assert [handle.result() for handle in handles] == [2, False, 1]
    with pickle.loads(pickle.dumps(reader)) as copy:
        assert copy.exists("key1")


def test_reader_runs_transactions_that_only_read(kv, reader):
    kv.mput({**MANY, ("events", 1): 1})
    kv.hash("hash").put("field", 1)
    assert reader.mget(MANY, atomic=True) == reader.transact(lambda tx: tx.mget(MANY)) == list(MANY.values())
    assert reader.transact(lambda tx: (tx.get("key1"), tx.get("key2"), tx.hash("hash").get("field"))) == (1, 2, 1)
    assert reader.transact(lambda tx: tx.get("absent")) is None
    assert len(reader.transact(lambda tx: tx.range(("events",)))) == 1
    with pytest.raises(AccessDenied) as refused:
        reader.transact(lambda tx: [tx.put(key, 0) for key in MANY])
    assert not refused.value.outcome_unknown


@pytest.mark.parametrize(("prefix", "key"), [("", "key0"), (b"", b"key"), ((), ("events", 0))], ids=str)
def test_reader_watches(cluster, kv, reader, prefix, key):
    with reader.watch(prefix) as watch, cluster.client(namespace="other", timeout_s=WAIT_S) as other:
        other.put(key, "foreign")
        kv.put(key, "own")
        assert watch.poll(WAIT_S)[:3] == ("put", key, "own")
        position = watch.position
    kv.delete(key)
    with reader.watch(prefix, since=position) as watch:
        assert watch.poll(WAIT_S).kind == "delete"


def test_reader_mirrors_follows_and_waits(kv, reader):
    first = kv.stream("stream").add("first")
    with reader.mirror("flags:") as mirror, reader.stream("stream").follow(first) as follower:
        mirror.wait_for(kv.put("flags:dark", True).version, "dark", timeout_s=WAIT_S)
        assert list(mirror.values()) == [True]
        with ThreadPoolExecutor(2) as pool:
            entry, waited = pool.submit(follower.poll, WAIT_S), pool.submit(reader.wait, ["ready"], timeout_s=WAIT_S)
            assert not reader.wait_for_change("flags:dark", timeout_s=0.1)
            kv.stream("stream").add("second"), kv.put("ready", 1)
            assert (entry.result().value, waited.result()) == ("second", None)


# --- a user who loses a right -----------------------------------------------------------------------------------------


@pytest.fixture
def visitor(cluster, tenant):
    """A client of the user `visitor`, who may read the tenant's namespace, and the users of the cluster."""
    secret = cluster.add_user("visitor", read=tenant.namespace, write="visits")
    with Client(tenant.url(secret)) as client, cluster._users() as users:
        yield client, users
    cluster.remove_user("visitor")


def test_watch_raises_while_it_lacks_the_right_and_then_misses_nothing(tenant, kv, visitor):
    (client, users), grant = visitor, {tenant.namespace: False}
    with client.watch("key") as watch:
        assert watch.poll(0.05) is None
        users.revoke("visitor", grant)
        kv.mput(MANY)
        for _ in range(2):
            with pytest.raises(AccessDenied, match="visitor may not read"):
                watch.poll(WAIT_S)
        users.grant("visitor", grant)
        assert sorted(watch.poll(WAIT_S).key for _ in MANY) == sorted(MANY)


def test_watch_of_a_removed_user_raises_and_continues_with_a_new_file(cluster, tenant, kv):
    secret = cluster.add_user("leaver", read=tenant.namespace)
    with Client(tenant.url(secret)) as client, client.watch("") as watch:
        assert watch.poll(0.05) is None
        cluster.remove_user("leaver")
        kv.put("key", "missed")
        with pytest.raises(AccessDenied, match="leaver"):
            watch.poll(WAIT_S)
        Path(cluster.add_user("leaver", read=tenant.namespace)).replace(secret)

        def next_event():
            with suppress(AccessDenied):  # a probe with the old file may still be running
                return watch.poll(WAIT_S)

        assert eventually(next_event, "the watch continues").value == "missed"
    cluster.remove_user("leaver")


def test_mirror_says_that_it_lacks_the_right_and_then_catches_up(tenant, kv, visitor):
    (client, users), grant = visitor, {tenant.namespace: False}
    with client.mirror("flags:") as mirror:
        users.revoke("visitor", grant)
        version = kv.put("flags:dark", True).version
        eventually(lambda: mirror._denial, "the mirror is denied")
        with pytest.raises(AccessDenied, match="visitor may not read"):
            mirror.wait_for(version, timeout_s=0.3)
        for read in (dict, len, lambda mirror: mirror.get("dark")):
            with pytest.raises(AccessDenied, match="visitor may not read"):
                read(mirror)
        users.grant("visitor", grant)
        mirror.wait_for(version, timeout_s=WAIT_S)
        assert mirror["dark"]


def test_reader_that_writes_elsewhere_reads_missing_keys_atomically(kv, visitor):
    kv.mput(MANY)
    assert visitor[0].mget([*MANY, "absent"], atomic=True) == [*MANY.values(), None]


# --- adapters ---------------------------------------------------------------------------------------------------------


def test_django(url):
    with django_site(url) as cache:
        cache.set_many({"a": 1, "b": [2]})
        assert (cache.add("a", 5), cache.incr("a"), cache.touch("b", HOUR)) == (False, 2, True)
        assert cache.get_many(["a", "b"]) == {"a": 2, "b": [2]}
        cache.clear()
        assert cache.get("a") is None


def test_cachelib(url):
    cache = flask_cache(url).cache
    assert cache.set_many({"a": 1, "b": [2]})
    assert cache.inc("a") == 2
    assert cache.get_many("a", "b") == [2, [2]]
    assert cache.clear()
    assert not cache.has("a")


def test_dogpile(tenant):
    options = {"namespace": tenant.namespace or None, "secret": SecretText(Path(tenant.writer).read_text())}
    region = make_region().configure("zkv", arguments={"manager": tenant.manager, "lock_ttl_s": HOUR, **options})
    assert [region.get_or_create("page", lambda number=number: number) for number in (1, 2)] == [1, 1]
    region.delete("page")


def test_starlette(url):
    _, token = visit(url, view=log_in)
    assert visit(url, token)[0] == {"user": "ada"}

    async def request_twice(client):
        limit = rate_limit(client, "api", 1, HOUR)
        return await passes(limit), await passes(limit)

    assert with_async_client(url, request_twice) == (True, False)


def test_kombu(url):
    news = Queue("subscriber", Exchange("news", "fanout"))
    with Connection(url) as connection, connection.SimpleQueue("jobs") as jobs, connection.SimpleQueue(news) as feed:
        jobs.put("job"), feed.put("news")
        jobs.get(timeout=WAIT_S).requeue()
        for queue, payload in ((jobs, "job"), (feed, "news")):
            message = queue.get(timeout=WAIT_S)
            message.ack()
            assert message.payload == payload


def test_celery(url):
    with Deployment(url) as shop:
        shop.start_worker("shop", "--concurrency=1", "--without-mingle", "--task-events")
        echo = shop.tasks["echo"]
        assert chord([echo.s(1), echo.s(2)], echo.s())().get(timeout=WAIT_S) == [1, 2]
        assert shop.app.control.ping(timeout=WAIT_S, limit=1)


def test_optuna(kv):
    optuna = pytest.importorskip("optuna")
    from zkv.integrations.optuna import JournalBackend

    study = optuna.create_study(storage=optuna.storages.JournalStorage(JournalBackend(kv)))
    study.optimize(lambda trial: trial.suggest_float("x", 0, 1), n_trials=3)
    assert len(study.trials) == 3


@pytest.mark.slow
def test_torch(tenant, kv, monkeypatch):
    rendezvous = pytest.importorskip("torch.distributed.elastic.rendezvous")
    from zkv.integrations.torch import Store
    from zkv.integrations.torchrun import create_handler

    store = Store(kv, "store:")
    assert (store.add("count", 2), store.compare_set("key", "", "x"), store.num_keys()) == (2, b"x", 2)
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    monkeypatch.setenv("ZKV_SECRET", Path(tenant.writer).read_text())
    endpoint = f"{tenant.manager}/{tenant.namespace}"
    with ExitStack() as stack:
        monkeypatch.setattr("atexit.register", stack.callback)
        handler = create_handler(rendezvous.RendezvousParameters("zkv", endpoint, "job", 1, 1, "127.0.0.1"))
        assert (handler.next_rendezvous().world_size, handler.shutdown()) == (1, True)
