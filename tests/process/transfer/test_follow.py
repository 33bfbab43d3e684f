"""`zkv import --follow` makes the cluster equal to a live Redis, and exits with 0 only if it is."""

import random
import signal
import threading
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest
import redis

from tests.process.support import WAIT_S
from tests.process.transfer.following import Follow, RestartableRedis
from tests.process.transfer.support import READER, needs_redis, start_redis, url_of
from tests.support.processes import Children, free_ports
from tests.support.redis_contents import contents_of
from tests.support.services import until
from zkv import LocalCluster
from zkv.client.operations.raw_ops import raw_plan
from zkv.core import operations
from zkv.data.following import tracking
from zkv.data.following.scope import Scope
from zkv.data.following.source import Origin, connected
from zkv.data.following.target import Target
from zkv.data.redis.cutover import record_way_back
from zkv.data.redis.reader import WHOLE_ITEMS

pytestmark = [pytest.mark.process, needs_redis]


@pytest.fixture
def follow(kv, tmp_path):
    runs = []

    def follow(url, *options, target=kv, wait=True, json_=True):
        runs.append(Follow(target, url, options, tmp_path / f"run{len(runs)}.out", json_=json_))
        if wait:
            runs[-1].reaches("following")
        return runs[-1]

    yield follow
    for run in runs:
        run.process.kill()
        run.process.wait()


@pytest.fixture
def restartable(tmp_path):
    server = RestartableRedis(tmp_path)
    yield server
    server.stop()


@contextmanager
def repeating(action):
    stop = threading.Event()

    def repeat():
        while not stop.wait(0.005):
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def origin_of(source):
    return Origin(url_of(source), WAIT_S, Scope(), None, int)


def version_of(kv, key):
    return kv._run(raw_plan(kv, operations.EXISTS, [key]))[0].version


def strings(kv):
    return {entry.key: entry.value for entry in kv.scan()}


def exported(run):
    """Return what an empty Redis holds after an export."""
    (port,) = free_ports(1)
    with Children() as children, redis.Redis("127.0.0.1", port, protocol=2) as back:
        start_redis(children, port)
        run("client", "export", f"redis://127.0.0.1:{port}")
        return contents_of(back)


@pytest.mark.every_commit
def test_popped_job_and_deleted_session_leave_the_copy(source, kv, follow):
    source.rpush("jobs", "resize", "mail")
    source.rpush("last job", "backup")
    source.mset({"session:ada": "1", "session:alan": "2", "session:grace": "3"})
    following = follow(url_of(source))
    assert list(kv.deque("jobs")) == ["resize", "mail"]
    source.lpop("jobs")
    source.lpop("last job")
    source.delete("session:ada")
    source.expire("session:alan", 3600)
    source.pexpire("session:grace", 1)
    following.until(lambda: sorted(kv.keys()) == ["jobs", "session:alan"], "the deletions arrive")
    source.rpush("jobs", "print")
    assert following.finish() | {"source": ""} == {
        "event": "end",
        "source": "",
        "ok": True,
        "keys": 2,
        "different": 0,
        "examples": [],
        "outcome_unknown": False,
        "caught_up": True,
    }
    assert list(kv.deque("jobs")) == ["mail", "print"]
    assert 3000 < kv.ttl("session:alan") < 3610
    assert [event["event"] for event in following.events() if event["event"] != "progress"] == ["caught_up", "end"]


def random_command(chance):
    key = f"k{chance.randrange(12)}"
    other = f"k{chance.randrange(12)}"
    stream = f"s{chance.randrange(3)}"
    word = chance.choice(["a", "b", "7", "007", "ü", "", b"\xff\0"])
    group = chance.choice(["g1", "g2"])
    consumer = chance.choice(["c1", "c2"])
    entry = f"1-{chance.randrange(1, 25)}"
    return chance.choice(
        [
            ("SET", key, word),
            ("SET", b"\xfe" + key.encode(), word, "EX", 3600),
            ("INCR", key),
            ("DEL", key),
            ("UNLINK", key, other),
            ("EXPIRE", key, 3600),
            ("PERSIST", key),
            ("RENAME", key, other),
            ("COPY", chance.choice([key, stream]), other, "REPLACE"),
            ("MOVE", key, 1),
            ("HSET", key, word, other),
            ("HDEL", key, word),
            ("RPUSH", key, word, other),
            ("LMOVE", key, other, "LEFT", "RIGHT"),
            ("SADD", key, word),
            ("SMOVE", key, other, word),
            ("ZADD", key, chance.choice([1, -0.0, 0.1, 1e300, "inf"]), word),
            ("EVAL", "redis.call('del', ARGV[1]); redis.call('hset', ARGV[1], 'f', 1)", 0, key),
            *[("XADD", stream, "1-*", "f", word)] * 3,
            ("XDEL", stream, entry),
            ("XTRIM", stream, "MAXLEN", 5),
            ("XGROUP", "CREATE", stream, group, chance.choice("0$"), "MKSTREAM"),
            ("XGROUP", "CREATECONSUMER", stream, group, word or "c"),
            ("XGROUP", "SETID", stream, group, entry),
            *[("XREADGROUP", "GROUP", group, consumer, "COUNT", 2, "STREAMS", stream, ">")] * 2,
            ("XACK", stream, group, entry),
            ("XCLAIM", stream, group, consumer, 0, entry),
        ]
    )


@pytest.mark.every_commit
def test_random_commands_change_no_value_on_the_way_there_and_back(source, kv, follow, run):
    following = follow(url_of(source))
    chance = random.Random(0)
    for number in range(12):
        pipeline = source.pipeline(transaction=False)
        for _ in range(100):
            pipeline.execute_command(*random_command(chance))
        pipeline.execute(raise_on_error=False)
        source.set(f"round {number}", "done")
        following.until(partial(kv.exists, f"round {number}"), "the round arrives")
    following.finish(number=signal.SIGTERM)
    assert exported(run) == contents_of(source)


GROUP_CHANGES = [
    ("XREADGROUP", "GROUP", "g", "c1", "COUNT", 2, "STREAMS", "s", ">"),
    ("XCLAIM", "s", "g", "c1", 0, "1-0"),
    ("XCLAIM", "s", "g", "c2", 0, "1-0", "JUSTID"),
    ("XACK", "s", "g", "2-0"),
    ("XGROUP", "CREATECONSUMER", "s", "g", "c3"),
    ("XGROUP", "SETID", "s", "g", "3-0"),
    ("XSETID", "s", "9-0"),
]


def test_changes_of_a_stream_that_redis_does_not_name_are_copied(source, kv, follow, run):
    for number in (1, 2, 3):
        source.xadd("s", {"f": number}, id=f"{number}-0")
    source.xgroup_create("s", "g", "0")
    following = follow(url_of(source))
    for change in GROUP_CHANGES:
        before = version_of(kv, "s")
        source.eval("return redis.call(unpack(ARGV))", 0, *change)
        following.until(lambda before=before: version_of(kv, "s") != before, str(change))
    source.xack("s", "g", "1-0")
    following.finish()
    assert exported(run) == contents_of(source)


def test_other_databases_are_ignored_but_swaps_and_flushes_are_followed(source, kv, follow):
    source.mset({"a": "0", "b": "0"})
    following = follow(url_of(source))
    with redis.Redis("127.0.0.1", source.port, db=1) as other:
        other.mset({"a": "1", "b": "1"})
        other.flushdb()
        other.mset({"a": "1", "c": "1"})
    source.set("done", "0")
    following.until(lambda: kv.exists("done"), "the changes arrive")
    assert strings(kv) == {"a": "0", "b": "0", "done": "0"}
    source.swapdb(0, 1)
    following.until(lambda: strings(kv) == {"a": "1", "c": "1"}, "the swap arrives")
    source.flushall()
    source.set("d", "2")
    following.finish()
    assert strings(kv) == {"d": "2"}


def test_keys_that_redis_evicts_or_restores_are_followed(source, kv, follow):
    source.set("kept", "1")
    source.set("evicted", "2", ex=3600)
    following = follow(url_of(source))
    source.restore("restored", 0, source.dump("kept"))
    source.config_set("maxmemory-policy", "volatile-random")
    source.config_set("maxmemory", 1)
    until(lambda: not source.exists("evicted"), "Redis evicts")
    following.finish()
    assert strings(kv) == {"kept": "1", "restored": "1"}


def test_changes_during_a_lost_connection_are_found_by_comparing_all_keys(source, kv, follow):
    source.mset({"a": "1", "b": "1", "c": "1"})
    following = follow(url_of(source))
    with source.pipeline() as transaction:  # the killed connection hears of none of these changes
        transaction.client_kill_filter(_type="normal").delete("a", "b").set("c", "2").set("d", "2").execute()
    following.until(lambda: strings(kv) == {"c": "2", "d": "2"}, "all keys are compared")
    following.finish()


def test_silent_redis_is_reported_and_followed_when_it_answers_again(restartable, kv, follow):
    following = follow(url_of(restartable), "--timeout", "3")
    restartable.process.send_signal(signal.SIGSTOP)
    following.reaches("reconnecting")
    assert following.events("progress")[-1]["behind_s"] >= 3
    restartable.process.send_signal(signal.SIGCONT)
    restartable.set("a", "1")
    following.until(lambda: kv.exists("a"), "it follows again")
    following.finish()


@pytest.mark.every_commit
def test_redis_that_restarts_empty_does_not_wipe_the_copy(restartable, kv, follow):
    data = {"a": "1", "b": "2", "c": "3"}
    restartable.mset(data)
    following = follow(url_of(restartable))
    restartable.restart()
    restartable.set("a", "new")
    assert not following.ends(5)["caught_up"]
    restartable.delete("a")
    follow(url_of(restartable), "--yes", wait=False).ends(2)
    assert strings(kv) == data


def test_redis_that_restarts_with_its_data_is_followed(restartable, kv, follow):
    restartable.mset({"a": "1", "b": "2", "c": "3"})
    following = follow(url_of(restartable))
    restartable.save()
    restartable.restart()
    restartable.delete("a")
    following.finish()
    assert strings(kv) == {"b": "2", "c": "3"}


def test_primary_that_becomes_the_replica_of_an_empty_server_does_not_wipe_the_copy(source, restartable, kv, follow):
    source.mset({"a": "1", "b": "2"})
    following = follow(url_of(source))
    restartable.config_set("repl-diskless-sync-delay", 0)
    source.replicaof("127.0.0.1", restartable.port)
    following.reaches("reconnecting")
    until(lambda: source.info("replication")["master_link_status"] == "up", "the replica is in sync")
    assert "is a replica" in follow(url_of(source), "--yes", wait=False).ends(3)["message"]
    source.replicaof("NO", "ONE")
    following.ends(5)
    assert strings(kv) == {"a": "1", "b": "2"}


def test_existing_keys_need_consent_and_only_the_selected_ones_are_deleted(source, kv, follow):
    source.mset({"user:1": "new", "user:2": "same", "cache:1": "x"})
    others = {"user:1": "no prefix", "old:cache:2": "no match"}
    before = {"old:user:1": "old", "old:user:2": "same", "old:user:3": "foreign", **others}
    kv.mput(before)
    version = version_of(kv, "old:user:2")
    options = "--match", "user:*", "--key-prefix", "old:"
    refusal = follow(url_of(source), *options, wait=False).ends(2)["message"]
    assert "overwrite 2 keys and delete 1 key" in refusal
    assert strings(kv) == before
    following = follow(url_of(source), *options, "--yes")
    source.set("cache:2", "y")
    following.finish()
    assert strings(kv) == {"old:user:1": "new", "old:user:2": "same", **others}
    assert version_of(kv, "old:user:2") == version


@pytest.mark.parametrize("since", [{"balance": "50"}, {}])
def test_second_run_does_not_undo_the_writes_since_a_cutover(source, kv, follow, run, since):
    source.mset({"balance": "100", "job": "1"})
    follow(url_of(source)).finish()
    kv.mdelete(["balance", "job"])
    kv.mput(since)
    assert "zkv delete --tuple zkv:cutover" in follow(url_of(source), "--yes", wait=False).ends(2)["message"]
    assert strings(kv) == since
    run("client", "delete", "--tuple", "zkv:cutover")
    follow(url_of(source), "--yes").finish()
    assert strings(kv) == {"balance": "100", "job": "1"}


def test_redis_without_any_of_the_keys_does_not_replace_them(source, kv, follow):
    source.set("of another database", "1")
    kv.put("a", "1")
    assert "would lose 1 key" in follow(url_of(source), "--yes", wait=False).ends(2)["message"]
    assert strings(kv) == {"a": "1"}


def test_way_back_after_a_partial_move_keeps_the_keys_of_other_programs(source, kv, follow, run):
    source.mset({"user:1": "1", "user:2": "2", "invoice:1": "3"})
    follow(url_of(source), "--match", "user:*").finish()
    kv.delete("user:2")
    way_back = "client", "export", url_of(source), "--other-keys", "delete", "--yes"
    assert "'user:*'" in run(*way_back, status=2).stderr
    run(*way_back, "--prefix", "user:")
    assert sorted(source.keys()) == [b"invoice:1", b"user:1"]


def test_second_export_does_not_undo_the_writes_since_the_way_back(source, kv, follow, run):
    source.mset({"user:1": "1", "user:2": "2", "job:1": "3"})
    follow(url_of(source)).finish()
    kv.mput({"user:1": "in zkv", "job:1": "in zkv"})
    export = "client", "export", url_of(source), "--other-keys", "delete", "--yes"
    run(*export, "--prefix", "user:", "--dry-run")
    run(*export, "--prefix", "user:")
    source.mset({"user:1": "newer", "user:3": "new"})
    source.delete("user:2")
    for options in [], ["--prefix", "user:"], ["--prefix", "user:1"], ["--if-absent"], ["--dry-run"]:
        assert "zkv delete --tuple zkv:way-back" in run(*export, *options, status=2).stderr
    run(*export, "--prefix", "job:")
    run(*export, "--prefix", "user:", status=2)
    assert source.mget("user:1", "user:2", "user:3", "job:1") == [b"newer", None, b"new", b"in zkv"]

    run("client", "delete", "--tuple", "zkv:cutover")
    follow(url_of(source), "--match", "job:*", "--yes").finish()
    run(*export, "--prefix", "user:", status=2)
    assert source.get("user:1") == b"newer"
    run("client", "delete", "--tuple", "zkv:way-back")
    run(*export, "--prefix", "user:")
    assert source.get("user:1") == b"in zkv"


def test_second_export_does_not_bring_back_finished_jobs(source, follow, run):
    source.rpush("jobs", "a", "b")
    follow(url_of(source)).finish()
    run("client", "export", url_of(source), "--yes")
    assert source.lpop("jobs", 2) == [b"a", b"b"]
    run("client", "export", url_of(source), status=2)
    assert source.keys() == []


def test_export_is_refused_if_another_has_finished_during_its_question(source, kv, follow, run, monkeypatch):
    def finish_another_export(*_, **__):
        record_way_back(kv, "", url_of(source))
        source.set("a", "newer")

    source.set("a", "1")
    follow(url_of(source)).finish()
    monkeypatch.setattr("zkv.cli.commands.client.export_steps.confirm_loss", finish_another_export)
    run("client", "export", url_of(source), status=2)
    assert source.get("a") == b"newer"


def test_copy_that_the_cluster_has_lost_has_not_caught_up(source, kv, follow):
    source.mset({"a": "1", "b": "2"})
    following = follow(url_of(source))
    kv.mdelete(["a", "b"])
    end = following.finish(5)
    assert (end["caught_up"], end["different"]) == (False, 2)


def test_copy_that_was_written_again_has_caught_up_once_it_is_verified(source, kv, follow):
    source.set("a", "1")
    following = follow(url_of(source))
    kv.put("a", "1")
    assert following.finish()["caught_up"]


def test_queues_tuple_keys_and_other_namespaces_are_left_alone(source, kv, cluster, follow):
    source.set("a", "1")
    kv.put("a", "outside")
    with cluster.client(namespace="redis", timeout_s=WAIT_S) as inside:
        inside.queue("mail").put("job")
        inside.put(("events", 1), "x")
        follow(url_of(source), "--namespace", "redis", "--binary").finish()
        assert inside.queue("mail").take(WAIT_S).value == "job"
        assert inside.mget([("events", 1), b"a"]) == ["x", b"1"]
    assert strings(kv) == {"a": "outside"}


@pytest.mark.parametrize("case", ["changed", "pushed", "deleted", "created"])
def test_write_of_another_program_is_kept_and_stops_the_command(source, kv, follow, run, case):
    source.set("text", "redis")
    source.rpush("list", "redis")
    following = follow(url_of(source))
    {
        "changed": lambda: kv.put("text", "zkv"),
        "pushed": lambda: kv.deque("list").append("zkv"),
        "deleted": lambda: kv.deque("list").pop(),
        "created": lambda: kv.put("new", "zkv"),
    }[case]()
    before = sorted(run("client", "export").stdout.splitlines())
    source.pipeline().delete("text").rpush("list", "later").set("new", "later").execute()
    assert not following.ends(5)["caught_up"]
    assert sorted(run("client", "export").stdout.splitlines()) == before


@pytest.mark.every_commit
def test_write_between_the_check_and_the_copy_is_kept(source, kv):
    names = [b"text", b"list", b"new text", b"new list", b"deleted"]
    source.mset({"text": "redis", "new text": "redis"})
    source.rpush("list", "redis")
    source.rpush("new list", "redis")
    kv.mput({"text": "old", "deleted": "old"})
    kv.deque("list").append("old")
    target = Target(kv, Scope(), int)
    versions = target.versions(names)
    kv.mput({"text": "zkv", "new text": "zkv", "new list": "zkv", "deleted": "zkv"})
    kv.deque("list").append("zkv")
    written = {}
    with connected(origin_of(source)) as live, live.read(names, len) as found:
        target.write(found.staged, versions, written, len)
    assert (written, target.delete({b"deleted": versions[b"deleted"]})) == ({}, [])
    assert kv.mget(["text", "new text", "new list", "deleted"]) == ["zkv"] * 4
    assert list(kv.deque("list")) == ["old", "zkv"]


def test_more_names_than_fit_in_memory_count_as_a_lost_connection(source, monkeypatch):
    monkeypatch.setattr(tracking, "NAMES_BYTES", 1000)
    with connected(origin_of(source)) as live:
        source.mset({"a": 1, "b": 2})
        assert live.tracker.collect() == ({b"a", b"b"}, False)
        source.mset(dict.fromkeys(range(100), 1))
        with pytest.raises(tracking.Disconnected):
            live.tracker.collect()


@pytest.mark.every_commit
def test_verification_names_each_kind_of_difference(source, kv, follow):
    source.mset({"value": "1", "expiry": "1", "lost": "1", "same": "1"})
    source.rpush("order", "a", "b")
    following = follow(url_of(source))
    kv.mput({"value": "2", "extra": "1"})
    kv.touch("expiry", ttl_s=3600)
    kv.delete("lost")
    kv.deque("order").appendleft(kv.deque("order").pop())
    assert sorted(following.finish(5)["examples"]) == [
        "'expiry' has another expiry",
        "'extra' is only in zkv",
        "'lost' is only in Redis",
        "'order' has another value",
        "'value' has another value",
    ]


@pytest.mark.parametrize("side", ["zkv", "Redis"])
def test_write_after_catching_up_is_never_copied_and_fails_the_verification_only_in_redis(source, kv, follow, side):
    source.eval("for n = 1, 8000 do redis.call('set', 'k' .. n, 'old') end", 0)
    following = follow(url_of(source))
    following.process.send_signal(signal.SIGINT)
    following.until(lambda: following.events("caught_up"), "it catches up")
    following.process.send_signal(signal.SIGSTOP)
    if following.events("end"):
        pytest.skip("the verification has ended before the write")
    kv.put("k1", "new") if side == "zkv" else source.set("k1", "new")
    following.process.send_signal(signal.SIGCONT)
    following.ends(0 if side == "zkv" else 5)
    assert kv.get("k1") == ("new" if side == "zkv" else "old")


def test_writer_that_keeps_running_prevents_the_cutover(source, follow):
    following = follow(url_of(source))
    with source.pipeline() as writer, repeating(lambda: writer.incr("visits").execute()):
        end = following.finish(5)
    assert not end["ok"]
    assert "'visits'" in end.get("message", "") + "".join(end.get("examples", []))


def test_second_interrupt_gives_up_and_a_second_run_completes_the_copy(source, kv, follow):
    source.mset({"a": "1", "b": "1"})
    following = follow(url_of(source))
    with repeating(lambda: source.incr("visits")):
        following.process.send_signal(signal.SIGINT)
        following.reaches("catching up")
        assert following.finish(130)["error"] == "Interrupted"
    source.delete("a")
    follow(url_of(source), "--yes").finish()
    assert strings(kv) == {"b": "1", "visits": source.get("visits").decode()}


@pytest.mark.slow
def test_large_collections_that_never_hold_still_are_followed(source, kv, follow):
    fill = "for n = 1, ARGV[1] do redis.call('rpush', 'jobs', n); redis.call('xadd', 'log', '*', 'n', n) end"
    source.eval(fill, 0, WHOLE_ITEMS + 1000)

    def change():
        source.lmove("jobs", "jobs", "LEFT", "RIGHT")
        source.xadd("log", {"n": 0}, maxlen=WHOLE_ITEMS + 1000, approximate=False)

    with repeating(change):
        following = follow(url_of(source))
        source.set("small", "1")
        following.until(lambda: kv.exists("small"), "other keys are copied")
    following.finish(wait_s=4 * WAIT_S)  # it reads 133,000 items three more times
    assert list(kv.deque("jobs")) == [job.decode() for job in source.lrange("jobs", 0, -1)]
    assert len(kv.stream("log")) == source.xlen("log")


@pytest.mark.slow
def test_outage_of_the_cluster_is_outlasted(source, follow):
    source.rpush("list", "a")
    with LocalCluster(nodes=1, shards=1) as cluster, cluster.client(timeout_s=WAIT_S) as kv, ExitStack() as stack:
        following = follow(url_of(source), "--timeout", "3", target=kv)
        with repeating(lambda: source.pipeline().incr("visits").rpush("list", "b").execute()):
            stack.callback(cluster.resume, "server1")
            cluster.pause("server1")
            following.reaches("reconnecting")
            stack.close()
        following.until(lambda: kv.mget(["visits"]) == [source.get("visits").decode()], "it follows again")
        following.finish()
        assert len(kv.deque("list")) == source.llen("list")


def test_key_that_cannot_be_copied_withholds_the_cutover(source, kv, follow):
    source.execute_command("ACL", "SETUSER", "reader", *READER, "~app:*", "~zkv:*")
    source.mset({"app:a": "1", "other": "2", "zkv:lock:a": "3"})
    following = follow(url_of(source, "reader"))
    end = following.finish(5)
    assert (end["caught_up"], end["different"], strings(kv)) == (False, 2, {"app:a": "1"})
    follow(url_of(source, "reader"), "--match", "app:*", "--yes").finish()


def test_fields_that_expire_need_consent(source, kv, follow):
    if int(source.info()["redis_version"].split(".")[0]) < 8:
        pytest.skip("the fields of this Redis cannot expire")
    source.hset("login", mapping={"otp": "1", "code": "2", "name": "Ada"})
    source.hexpire("login", 3600, "otp")
    follow(url_of(source), wait=False).ends(2)
    assert not kv.exists("login")
    following = follow(url_of(source), "--yes")
    source.hpexpire("login", 1, "code")
    following.until(lambda: "code" not in kv.hash("login"), "the field expires")
    following.finish()


def test_text_output_tells_the_progress_and_the_two_moments(source, follow):
    source.execute_command("ACL", "SETUSER", "reader", *READER, "~*")
    source.set("a", "1")
    following = follow(url_of(source, "reader"), wait=False, json_=False)
    following.until(lambda: "following: 1 key, 0 waiting" in following.errors, "it follows")
    following.process.send_signal(signal.SIGINT)
    assert following.process.wait(WAIT_S) == 0
    assert [line.split(":")[0] for line in following.output.splitlines()] == ["caught up", "verified"]
    assert "secret" not in following.output + following.errors
    assert "\x1b" not in following.errors


@pytest.mark.parametrize("option", ["--dry-run", "--if-absent", "--with-locks", "--ttl=5", "--as-dict"])
def test_option_that_contradicts_following_is_refused(source, run, option):
    refusal = run("client", "import", url_of(source), "--follow", option, status=2)
    assert option.partition("=")[0] in refusal.stderr


@pytest.mark.parametrize(
    ("options", "status", "words"),
    [
        ("--cluster-enabled yes --cluster-port {bus}", 2, "Redis Cluster"),
        ("--rename-command CLIENT hidden", 3, "does not track"),
        ("--rename-command HELLO hidden", 3, "does not track"),
        ("--user default on >secret ~* +@all -client|tracking", 3, "does not track"),
        ("--user default on >another ~* +@all", 3, "password"),
    ],
)
def test_server_that_cannot_be_followed_is_refused_without_showing_the_password(run, options, status, words):
    port, bus = free_ports(2)
    with Children() as children:
        password = [] if "--user" in options else ["--requirepass", "secret"]
        start_redis(children, port, *password, *options.format(bus=bus).split())
        if "cluster" in options:
            with redis.Redis("127.0.0.1", port, password="secret") as node:
                node.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        refusal = run("client", "import", f"redis://:secret@127.0.0.1:{port}", "--follow", status=status)
    assert words in refusal.stderr
    assert "secret" not in refusal.stderr
