"""Programs and gateways keep running while the number of shards of their cluster changes."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from tests.process.support import STEADY, WAIT_S, environment, eventually
from tests.support.gateway import OK, RawClient, Typed, gateway_in_thread
from zkv import AsyncClient, Client, EntriesLost, LocalCluster, TimedOut, UsageError, WatchLost

pytestmark = pytest.mark.process
KEYS = [f"key{number}" for number in range(10_000)]
FEW = KEYS[:8]
WRITER = """
import select, sys, zkv
with zkv.Client(sys.argv[1], 60) as kv, kv.lock("held", ttl_s=1000), kv.queue("q", hide_s=1000).take():
    done = unknown = 0
    while not select.select([sys.stdin], [], [], 0.01)[0]:
        try:
            kv.transact(lambda tx: [tx.incr(key) for key in "abcd"])
            done += 1
        except zkv.ZkvError as error:
            unknown += error.outcome_unknown
print(done, unknown)
"""


class Site:
    """A cluster at a fixed address, and its clients."""

    def __init__(self, stack, port, directory, before, after):
        self.enter, self._after, self._sizes = stack.enter_context, after, count(2**20)
        self._start = partial(LocalCluster, 2, replicas=2, port=port, data_dir=directory, **STEADY)
        self.cluster = self._start(shards=before)
        stack.callback(lambda: self.cluster.close())
        self.manager = self.cluster.manager

    def client(self, **options):
        """Return a client that has the map, on a connection of its own."""
        kv = self.enter(Client(self.manager, timeout_s=WAIT_S, cache_bytes=next(self._sizes), **options))
        kv.mget(FEW)
        return kv

    def change(self):
        self.cluster.close()
        self.cluster = self._start(shards=self._after, reshard=True)


@pytest.fixture(params=[(1, 16), (16, 1)], ids=["more", "fewer"])
def site(request, port, tmp_path):
    with ExitStack() as stack:
        yield Site(stack, port, tmp_path / "data", *request.param)


def add_one(tx):
    return [tx.put(key, tx.get(key) + 1) for key in FEW]


def test_first_call_of_an_idle_client_uses_the_new_shards(site):
    kv, cached, idle = site.client(), site.client(read="cached"), [site.client() for _ in range(8)]
    kv.mput(dict.fromkeys(KEYS, 1))
    lister, late_lister = site.client(), site.client()
    _, old_cursor = lister.keys_page("key", limit=10)
    late_lister.count()
    loop, tasks = site.enter(asyncio.Runner()), AsyncClient(site.manager, timeout_s=WAIT_S)
    loop.run(tasks.mget(FEW))
    site.change()

    async def write_together():
        async with tasks:
            await asyncio.gather(*(tasks.mput({f"a{at}": 1, f"b{at}": 1}, atomic=True) for at in range(100)))

    loop.run(write_together())
    with pytest.raises(UsageError):
        lister.keys_page("key", old_cursor)
    listed, cursor = kv.keys_page("key", limit=10)
    assert cursor
    while cursor:
        page, cursor = late_lister.keys_page("key", cursor)
        listed += page
    assert set(listed) == set(idle.pop().keys("key")) == set(KEYS)
    assert idle.pop().count("key") == len(KEYS)
    with idle.pop().watch("key") as events:
        idle.pop().mput(dict.fromkeys(FEW, 2), atomic=True)
        assert {events.poll(WAIT_S).key for _ in FEW} == set(FEW)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(idle.pop().transact, [add_one] * 8))
    assert idle.pop().mget(FEW, atomic=True) == cached.mget(FEW) == [10] * len(FEW)
    assert not idle.pop().wait_for_change("missing", timeout_s=0.1)
    assert idle.pop().flush("key") == len(KEYS)


def test_program_keeps_what_it_holds_and_follows(site):
    kv, runs = site.client(), count()
    kv.mput(dict.fromkeys(FEW, 1))
    lock, jobs, stream = kv.lock("name", ttl_s=1000), kv.queue("q", hide_s=1000), kv.stream("s", maxlen=3)
    token = lock.acquire()
    stream.add_many("abcd")
    group = stream.group("g", from_start=False, hide_s=1000)
    followers = [client.stream("s").follow() for client in (kv, site.client())]
    watches = [site.enter(client.watch("key")) for client in (kv, site.client(), site.client())]
    mirror = site.enter(site.client().mirror("key"))
    jobs.put(1)
    stream.add("e")
    assert followers[0].poll(WAIT_S).value == "e"

    def across_the_change(tx):
        add_one(tx)
        if not next(runs):
            site.change()

    with jobs.take(), group.take(), kv.ephemeral("alive", 1, ttl_s=1000):
        kv.transact(across_the_change, timeout_s=WAIT_S)
        assert (kv.get("alive"), jobs.counts()["taken"], kv.mget(FEW)) == (1, 1, [2] * len(FEW))
    assert not any([kv.get("alive"), *jobs.counts().values(), *group.counts().values()])
    with pytest.raises(TimedOut):
        site.client().lock("name").acquire(0.1)
    lock.renew()
    lock.release()
    assert lock.acquire() > token
    stream.add("f")
    assert [followers[at].poll(WAIT_S).value for at in (0, 1, 1)] == ["f", "e", "f"]
    for events, wait_s in zip(watches, (WAIT_S, WAIT_S, 0), strict=True):
        with pytest.raises(WatchLost):
            eventually(partial(events.poll, wait_s), "the watch is lost")
    eventually(lambda: list(mirror.values()) == [2] * len(FEW), "the mirror follows")


def test_followers_report_a_stream_that_was_deleted_before_the_change(site):
    kv = site.client()
    stream = kv.stream("s")
    waiting = stream.follow()
    read = stream.add("read")
    running = stream.follow()
    stream.add("missed")
    stream.clear()
    site.change()
    for follower in (waiting, running, stream.follow(read)):
        with pytest.raises(EntriesLost):
            follower.poll(WAIT_S)
    stream.add("next")
    with pytest.raises(EntriesLost):
        stream.follow(read).poll(WAIT_S)


def test_busy_programs_apply_no_write_twice(site):
    kv, writers = site.client(), []
    env = environment()
    for _ in range(2):
        kv.queue("q").put(1)
        words = sys.executable, "-P", "-c", WRITER.replace("held", f"held{len(writers)}"), site.manager
        writers.append(site.enter(subprocess.Popen(words, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)))
    eventually(lambda: kv.queue("q").counts()["taken"] == 2 and kv.get("a"), "the programs write")
    site.change()
    copied = kv.get("a")
    eventually(lambda: kv.get("a") > copied + 20, "the programs continue")
    outputs = [map(int, writer.communicate(timeout=WAIT_S)[0].split()) for writer in writers]
    done, unknown = map(sum, zip(*outputs, strict=True))
    (total,) = set(kv.mget(list("abcd")))
    assert done <= total <= done + unknown
    assert not any([*kv.keys("zkv:lock:"), *kv.queue("q").counts().values()])


def test_connections_of_a_gateway_continue(site):
    gateway = site.enter(gateway_in_thread(site.manager))
    connections = [site.enter(RawClient(gateway.port)) for _ in range(5)]
    for connection in connections:
        assert connection("auth", Path(site.cluster.secret).read_text()) == OK
    client, watcher, subscriber, waiter, other = connections
    eventually(lambda: client("mset", *"a1b1c1d1") == OK, "the gateway has found the cluster")
    assert watcher("watch", "a") == other("select", 1) == other("mset", *"a1b1c1") == OK
    assert subscriber("subscribe", "news") == [b"subscribe", b"news", 1]
    client("publish", "news", "before")  # without a stream of messages, the gateway could not rule out a loss
    assert subscriber.read() == [b"message", b"news", b"before"]
    waiter.send("blpop", "list", 0)
    site.change()
    assert (other("watch", *"abc"), other("dbsize"), client("mset", *"b2c2d2")) == (OK, 3, OK)
    watcher("multi"), watcher("incr", "a")
    assert watcher("exec") == Typed("*", b"-1")
    client("rpush", "list", "x"), client("publish", "news", "after")
    assert (waiter.read(), subscriber.read()) == ([b"list", b"x"], [b"message", b"news", b"after"])
