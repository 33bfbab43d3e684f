"""Tests of what running programs keep while their cluster is restored from a file backup."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from tests.process.support import BRIEFLY_STEADY, WAIT_S, eventually, succeed
from tests.support.gateway import OK, RawClient, Typed, error_of, gateway_in_thread
from zkv import Client, EntriesLost, LocalCluster, LockLost, Unavailable, WatchLost
from zkv.gateway import limits
from zkv.runtime.wal.segments import read_extent

pytestmark = pytest.mark.process
GOOD = {"config:price": 10, "config:shipping": "on"}


@pytest.fixture
def start(port, tmp_path):
    """Starts the cluster on a directory of the test."""
    return lambda name="data", nodes=1, **options: LocalCluster(
        nodes, replicas=min(nodes, 2), shards=4, port=port, data_dir=tmp_path / name, **options
    )


@pytest.fixture
def connect(port):
    return partial(Client, f"tcp://127.0.0.1:{port}", timeout_s=WAIT_S)


def with_option(top, start):
    shutil.rmtree(top / "copy", ignore_errors=True)
    shutil.copytree(top / "backup", top / "copy")
    if not all(read_extent(node).is_closed for node in top.glob("copy/server*")):  # it was copied from a running node
        succeed("admin", "recover", "--yes", str(top / "copy"))
    return start("copy", restore=True)


def with_recover(top, start):
    shutil.copytree(top / "backup", top / "copy")
    succeed("admin", "recover", "--yes", str(top / "copy"))
    return start("copy")


def in_place(top, start):
    """Roll the files back as a file system snapshot does, which nothing can tell from the original."""
    for file in [file for file in (top / "data").rglob("*") if file.is_file()]:
        if not (top / "backup" / file.relative_to(top / "data")).exists():
            file.unlink()
    shutil.copytree(top / "backup", top / "data", dirs_exist_ok=True)
    return start()


def position_after_a_change(kv, price):
    with kv.watch("config:") as events:
        kv.put("config:price", price)
        assert events.poll(WAIT_S).value == price
        return json.loads(json.dumps(events.position))


def assert_lost(events):
    with pytest.raises(WatchLost), events:
        list(iter(partial(events.poll, WAIT_S), None))


@pytest.mark.parametrize(
    ("restore", "nodes"),
    [(with_option, 1), (with_recover, 1), (in_place, 1), pytest.param(with_option, 3, marks=pytest.mark.slow)],
)
def test_positions_from_the_undone_history_are_lost(start, connect, tmp_path, restore, nodes):
    start = partial(start, nodes=nodes, **(BRIEFLY_STEADY if nodes > 1 else {}))
    with connect() as kv, connect() as idle:
        with start():
            kv.mput(GOOD)
            shutil.copytree(tmp_path / "data", tmp_path / "backup")
            same_epoch = position_after_a_change(kv, 1)
        with start():
            config, events, unread = kv.mirror("config:"), kv.watch("config:"), idle.watch("config:")
            later_epoch = position_after_a_change(kv, 0)
            assert [events.poll(WAIT_S).value, unread.poll(WAIT_S).value] == [0, 0]
            kv.delete("config:shipping")
            eventually(lambda: dict(config) == {"price": 0}, "the mirror has the bad values")
        with restore(tmp_path, start), config:
            eventually(lambda: dict(config) == {"price": 10, "shipping": "on"}, "the mirror has reloaded")
            assert_lost(events)
            for number in range(3):
                assert_lost(kv.watch("config:", since=same_epoch))
                assert_lost(kv.watch("config:", since=later_epoch))
                kv.mput({f"other{index}": number for index in range(100)} | GOOD)
            assert_lost(unread)


def test_ordinary_restart_keeps_positions_that_are_current(start, connect):
    with connect() as kv:
        with start():
            kv.mput({f"other{index}": 0 for index in range(2)})
            events = kv.watch("config:")
            kv.put("config:price", 1)
            assert events.poll(WAIT_S).value == 1
            position = events.position
        with start(), events, kv.watch("config:", since=position) as resumed:
            kv.put("config:price", 2)
            assert [events.poll(WAIT_S).value, resumed.poll(WAIT_S).value] == [2, 2]


def test_versions_locks_and_claims_of_the_undone_history_count_for_nothing(start, connect, tmp_path):
    """The same backup is restored twice, and each history takes the same steps."""
    with connect() as kv:
        with start():
            kv.mput(GOOD)
            kv.queue("jobs").put("job")
        shutil.copytree(tmp_path / "data", tmp_path / "backup")
        undone, tokens = [], []
        for begin in (start, *[partial(with_option, tmp_path, start)] * 2):
            with begin():
                assert kv.get("config:price") == 10
                position, version = position_after_a_change(kv, 0), kv.put("account", 1).version
                lock, job = kv.lock("report", ttl_s=1000), kv.queue("jobs").take(timeout_s=WAIT_S)
                tokens.append(lock.acquire())
                for old_position, old_version, old_lock, old_job in undone:
                    assert_lost(kv.watch("config:", since=old_position))
                    assert kv.cas("account", 0, version=old_version) is None
                    with pytest.raises(LockLost):
                        kv.transact(lambda tx, old_job=old_job: tx.queue("jobs").done(old_job))
                    with pytest.raises(LockLost):
                        old_lock.renew()
                undone = [(position, version, lock, job)]
        assert tokens == sorted(set(tokens))


def test_open_transaction_and_ephemeral_key_continue_in_the_restored_cluster(start, connect, tmp_path):
    with connect() as kv:
        clusters, seen = [start()], []
        kv.put("account", 100)
        shutil.copytree(tmp_path / "data", tmp_path / "backup")
        kv.put("account", 5)

        def double(tx):
            seen.append(tx.get("account"))
            if len(seen) == 1:
                clusters.pop().close()
                clusters.append(with_option(tmp_path, start))
            tx.put("account", 2 * seen[-1])

        try:
            with kv.ephemeral("worker", "up", ttl_s=3):
                kv.transact(double, timeout_s=WAIT_S)
                assert (seen, kv.get("account")) == ([5, 100], 200)
                eventually(lambda: kv.get("worker") == "up", "the ephemeral key is written again")
        finally:
            for cluster in clusters:
                cluster.close()


def test_waiting_followers_outlast_a_restore_and_a_blocking_pop_loses_no_item(start, connect, tmp_path):
    def pop():
        with suppress(Unavailable):  # only a follower waits through a stop of the whole cluster
            return kv.deque("work").popleft(timeout_s=WAIT_S)

    with ThreadPoolExecutor(3) as pool, connect() as kv:
        with start():
            kv.stream("quiet").add("kept")
            kv.stream("busy").add("kept")
            kv.deque("work").append("restored")
            shutil.copytree(tmp_path / "data", tmp_path / "backup")
            quiet, busy = kv.stream("quiet").follow(), kv.stream("busy").follow()
            kv.stream("busy").add("undone")
            assert (busy.poll(WAIT_S).value, pop()) == ("undone", "restored")
            waits = [pool.submit(quiet.poll, WAIT_S), pool.submit(busy.poll, WAIT_S), pool.submit(pop)]
            assert not wait(waits, timeout=0.2).done
        with with_option(tmp_path, start):
            assert (waits[2].result(WAIT_S) or pop(), len(kv.deque("work"))) == ("restored", 0)
            with pytest.raises(EntriesLost) as lost:
                waits[1].result(WAIT_S)
            kv.stream("quiet").add("new")
            assert waits[0].result(WAIT_S).value == "new"
            assert kv.stream("busy").follow(lost.value.resume_after).poll(WAIT_S).value == "kept"


def test_connections_of_a_gateway_keep_nothing_of_the_undone_history(start, port, tmp_path):
    start = partial(start, secure=False)  # the gateway starts first, and its clients give no password
    with gateway_in_thread(f"tcp://127.0.0.1:{port}") as gateway:
        connect = partial(RawClient, gateway.port)
        with connect() as client, connect() as watcher, connect() as subscriber:
            with start():
                eventually(lambda: client("set", "price", "10") == OK, "the gateway has found the cluster")
            shutil.copytree(tmp_path / "data", tmp_path / "backup")
            with start():
                eventually(lambda: client("set", "price", "0") == OK, "the gateway has found the cluster")
                assert watcher("watch", "price") == OK
                assert subscriber("subscribe", "news") == [b"subscribe", b"news", 1]
                client("publish", "news", "undone")
                assert subscriber.read() == [b"message", b"news", b"undone"]
            with with_option(tmp_path, start):
                eventually(lambda: client("get", "price") == b"10", "the gateway serves the restored value")
                assert client("set", "price", "0") == OK
                watcher("multi"), watcher("incr", "price")
                assert (watcher("exec"), client("get", "price")) == (Typed("*", b"-1"), b"0")
                with pytest.raises(EOFError):
                    subscriber.read()
                assert watcher("subscribe", "news") == [b"subscribe", b"news", 1]
                client("publish", "news", "restored")
                assert watcher.read() == [b"message", b"news", b"restored"]


def test_blocked_commands_of_a_gateway_outlast_a_restart_and_a_restore(start, port, tmp_path, monkeypatch):
    """After the restart, pushes serve the commands. After the restore, the items of the backup do."""
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    start = partial(start, secure=False)  # the gateway starts first, and its clients give no password
    pops = {"blpop a 0": [b"a", b"x"], "blmove b moved left left 0": b"x", "bzpopmin z 0": [b"z", b"x", b"1"]}
    pushes = [["rpush", "a", "x"], ["rpush", "b", "x"], ["zadd", "z", 1, "x"]]

    def block():
        for client, text in zip(waiters, [*pops, "xread block 0 streams s $"], strict=True):
            client.send(*text.split())
        eventually(lambda: b"blocked_clients:4" in ask("info", "clients"), "all are blocked")

    def assert_each_is_served_once(entry_id):
        ask("xadd", "s", entry_id, "f", "x")
        assert [client.read() for client in waiters] == [*pops.values(), [[b"s", [[entry_id, [b"f", b"x"]]]]]]
        assert (ask("exists", "a", "b", "z"), ask("lpop", "moved", 2)) == (0, [b"x"])

    with gateway_in_thread(f"tcp://127.0.0.1:{port}", hold="never") as gateway, ExitStack() as clients:
        ask, *waiters = [clients.enter_context(RawClient(gateway.port)) for _ in range(5)]
        find_cluster = partial(eventually, lambda: ask("exists", "missing") == 0, "the gateway has found the cluster")
        with start():
            find_cluster()
            block()
        assert error_of(ask("xread", "block", 0, "streams", "s", "$")).startswith("TRYAGAIN")
        with start():
            find_cluster()
            ask.pipeline(pushes)
            assert_each_is_served_once(b"1-1")
            ask.pipeline(pushes)
            shutil.copytree(tmp_path / "data", tmp_path / "backup")
            assert ask("del", "a", "b", "z") == 3
            ask("xadd", "s", "2-1", "f", "undone")
            block()
        with with_option(tmp_path, start):
            find_cluster()
            assert_each_is_served_once(b"3-1")


@pytest.mark.parametrize("is_restored", [False, True])
def test_scan_survives_a_restart_but_not_a_restore(start, connect, tmp_path, is_restored):
    keys = [f"key{number}" for number in range(40_000)]
    with connect() as kv:
        with start():
            kv.mput(dict.fromkeys(keys, "old"))
        shutil.copytree(tmp_path / "data", tmp_path / "backup")
        with start():
            kv.mput(dict.fromkeys(keys, "new"))
            entries = kv.scan()
            assert next(entries).value == "new"
        if is_restored:
            with with_option(tmp_path, start), pytest.raises(Unavailable, match="restored"):
                assert all(entry.value == "new" for entry in entries)
        else:
            with start():
                assert [entry.value for entry in entries] == ["new"] * (len(keys) - 1)
