"""Collections between this release and earlier ones, whichever runs the clients, the commands or the nodes."""

import ast
import json
import os
import re
import subprocess
import sys
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest

from tests.compat.releases import RELEASES, ROOT, is_available, source_of
from tests.compat.support import server
from tests.compat.test_upgrade import launch
from tests.process.support import (
    BRIEFLY_STEADY,
    STEADY,
    WAIT_S,
    as_flags,
    cluster_of_module,
    command,
    environment,
    eventually,
    run,
    succeed,
)
from tests.support.collections import contents
from zkv import Client, CollectionInfo, TooLarge, Unsupported
from zkv.client.collections.base import CollectionOperations
from zkv.core import features
from zkv.core.protocol.collections import DEQUE, KIND_NAMES, MAX_ITEMS, QUEUE, VERBS
from zkv.transfer.exporting import scan_records

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not all(map(is_available, ("af4916d", "e55a988b"))), reason="needs git history and click 8.4"),
]

CREATE = {
    "hash": lambda kv: kv.hash("hash").put("field", 1),
    "deque": lambda kv: kv.deque("deque").append(1),
    "sorted set": lambda kv: kv.sorted_set("sorted set").add("member", 1),
    "set": lambda kv: kv.set("set").add("member"),
    "stream": lambda kv: kv.stream("stream").add(1),
    "queue": lambda kv: kv.queue("queue").put(1),
}
PLAIN = {"tuple": ("hash", 1), "text": "text"}
PROGRAM = """
import sys, zkv
assert zkv.__file__.startswith(sys.argv[2])
with zkv.Client(sys.argv[1], timeout_s=60) as kv, kv.watch("") as events:
    print("watching", flush=True)
    watched = [next(events).value for _ in range(int(sys.argv[3]))]
    scanned = [entry.value for entry in kv.scan() if entry.value != 0]
    print([sorted(map(repr, values)) for values in (watched, scanned)])
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=1) as cluster:
        yield cluster


@pytest.fixture(params=[0, 3000], ids=["one request", "pages"])
def kv(cluster, request):
    with cluster.client(timeout_s=60) as kv:
        kv._flush_all()
        kv.mput({f"filler{number}": 0 for number in range(request.param)})
        yield kv


def fill(kv):
    assert set(CREATE) == set(KIND_NAMES.values()), "add the new kind to this test"
    kv.mput(PLAIN)
    for create in CREATE.values():
        create(kv)


def seen_by(commit, cluster, kv):
    """Fill the cluster, and return the `repr` of the values that a watch and a scan of a release show."""
    source = str(source_of(commit))
    command = [sys.executable, "-P", "-c", PROGRAM, cluster.manager, source, str(len(PLAIN) + len(CREATE))]
    with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": source}, stdout=subprocess.PIPE, text=True) as old:
        try:
            assert old.stdout.readline() == "watching\n"
            fill(kv)
            return ast.literal_eval(old.communicate(timeout=WAIT_S)[0])
        finally:
            old.kill()


def shown_as(make):
    return sorted(map(repr, [*PLAIN.values(), *(make((kind, 1)) for kind in CREATE)]))


def test_release_0_1_sees_tuples_once_the_operator_has_named_it(cluster, kv):
    succeed("admin", "set", "--oldest-client", "0.1", "--manager", cluster.manager)
    assert seen_by("af4916d", cluster, kv) == [shown_as(tuple)] * 2


def test_release_0_2_sees_collections_by_default(cluster, kv):
    succeed("admin", "set", "--oldest-client", "0.2", "--manager", cluster.manager)
    expected = sorted(re.sub("'set'|'stream'", "'collection'", text) for text in shown_as(CollectionInfo._make))
    assert seen_by("e55a988b", cluster, kv) == [expected] * 2


@pytest.mark.parametrize("kv", [0], indirect=True)
@pytest.mark.parametrize("commit", RELEASES[1:])
def test_dump_of_a_release_has_an_inline_hash_whole_or_fails(cluster, kv, commit, tmp_path):
    fields, file = {"user": "ada", "visits": 3}, str(tmp_path / "dump")
    kv.hash("session").update(fields)
    env, words = environment(PYTHONPATH=str(source_of(commit))), ("admin", "dump", file, "--manager", cluster.manager)
    dumped = subprocess.run(command(*words), env=env, capture_output=True, text=True, timeout=WAIT_S)
    assert bool(dumped.returncode) == (commit == "af4916d"), dumped.stderr
    if not dumped.returncode:
        kv.delete("session")
        succeed("admin", "load", file, "--yes", "--manager", cluster.manager)
        assert dict(kv.hash("session").items()) == fields


def test_this_release_sees_collections_beside_release_0_1(cluster, kv):
    succeed("admin", "set", "--oldest-client", "0.1", "--manager", cluster.manager)
    with kv.watch("") as events:
        fill(kv)
        watched = [next(events).value for _ in range(len(PLAIN) + len(CREATE))]
    for values in (watched, [entry.value for entry in kv.scan() if entry.value != 0]):
        assert sorted(map(repr, values)) == shown_as(CollectionInfo._make)
    assert [record.value.kind for record in scan_records(kv, "deque")] == [DEQUE]


# --- the commands of release 0.2 on a cluster of this release ---------------------------------------------------------


def run_old(*arguments):
    env = environment(PYTHONPATH=str(source_of("e55a988b")))
    return subprocess.run(command(*map(str, arguments)), env=env, capture_output=True, text=True, timeout=WAIT_S)


@pytest.mark.parametrize("kv", [0], indirect=True)
@pytest.mark.parametrize("kind", ["set", "stream"])
def test_release_0_2_dumps_a_new_kind_and_refuses_to_export_or_read_it(kind, cluster, kv, tmp_path):
    at = "--manager", cluster.manager, "--timeout=30"
    succeed("admin", "set", "--oldest-client", "0.2", *at)
    fill(kv)
    kv.stream("stream").trim(0)
    kv.delete("stream" if kind == "set" else "set")
    before, old_dump, dump, export = contents(kv), *(str(tmp_path / name) for name in ("old", "dump", "export"))
    refused = run_old("client", "export", export, *at)
    assert (refused.returncode, "holds a set" in refused.stderr, os.path.exists(export)) == (2, True, False)
    assert run_old("admin", "dump", old_dump, *at).returncode == 0
    succeed("admin", "dump", dump, *at)
    succeed("client", "export", export, *at)
    kv._flush_all()
    loaded, imported = run_old("admin", "load", dump, *at), run_old("client", "import", export, *at)
    for refused, cause in (loaded, "a newer zkv"), (imported, "a newer zkv" if kind == "set" else "last_id"):
        assert (refused.returncode, cause in refused.stderr, contents(kv)) == (2, True, {})
    succeed("admin", "load", old_dump, *at)
    assert contents(kv) == before


# --- this release on nodes of release 0.2 -----------------------------------------------------------------------------

LONG = range(2 * MAX_ITEMS + 1)
NEEDS_NEW_NODES = """
kv.hash("h").mget(["a"])
kv.hash("h").put("new", 1, if_absent=True)
kv.hash("h").incr("a", as_integer=True)
kv.deque("d").index(1)
kv.deque("d").count(1)
kv.deque("d").insert(1, 1)
kv.deque("d").remove(1)
kv.deque("d").discard(1)
kv.deque("d").trim(1)
kv.deque("d").pop_many(2)
kv.deque("d").popleft_many(2, timeout_s=1)
kv.set("s").add(1)
kv.set("s").update([1])
kv.set("s").discard(1)
kv.set("s").remove(1)
kv.set("s").contains(1)
kv.set("s").contains_many([1])
kv.set("s").pop()
kv.set("s").pop_many(2)
kv.set("s").copy()
kv.set("s").length()
kv.set("s").clear()
kv.stream("log").add(1)
kv.stream("log").add_many([1])
kv.stream("log").read()
kv.stream("log").last_id()
kv.stream("log").trim(1)
kv.stream("log").length()
kv.stream("log").clear()
kv.sorted_set("z").add("new", 1, if_absent=True)
kv.sorted_set("z").update({"a": 5}, if_greater=True)
kv.sorted_set("z").update({"a": 5}, count_changed=True)
kv.sorted_set("z").pop_min()
kv.sorted_set("z").pop_max(timeout_s=1)
kv.sorted_set("z").range_by_member()
kv.sorted_set("z").count_by_member()
kv.sorted_set("z").remove_by_member()
kv.hash("h", ttl_s=60).put("a", 5)
kv.hash("h", ttl_s=60).incr("a")
kv.deque("d", ttl_s=60).append(5)
kv.deque("d", ttl_s=60).pop()
kv.sorted_set("z", ttl_s=60).add("a", 5)
""".strip().splitlines()


@pytest.fixture(scope="module")
def old_manager(tmp_path_factory):
    old, run_dir = source_of("e55a988b"), f"--run-dir={tmp_path_factory.mktemp('old') / 'run'}"
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=4", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        yield json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
    finally:
        launch(old, "stop", "--yes", run_dir)


@pytest.fixture
def old_kv(old_manager):
    with Client(old_manager, WAIT_S) as kv:
        kv._flush_all()
        yield kv


def test_new_operations_are_refused_by_old_nodes_and_change_nothing(old_kv):
    def in_transaction(call):
        old_kv.transact(lambda tx: (tx.put("other", 1), call(tx)))

    def in_pipeline(call, **options):
        with old_kv.pipeline(**options) as pipeline:
            pipeline.put("other", 1)
            call(pipeline)

    old_kv.hash("h").put("a", 1), old_kv.deque("d").extend([0, 1, 2]), old_kv.sorted_set("z").add("a", 1)
    before = contents(old_kv)
    calls = {line: eval(f"lambda kv: {line}") for line in NEEDS_NEW_NODES}
    attempts = {(line, "alone"): partial(call, old_kv) for line, call in calls.items()}
    attempts |= {(line, "transaction"): partial(in_transaction, call) for line, call in calls.items()}
    for line in ('kv.hash("h").get("a")', 'kv.deque("d").append(1)', 'kv.set("s").add(1)'):
        attempts |= {
            (line, atomic): partial(in_pipeline, eval(f"lambda kv: {line}"), atomic=atomic) for atomic in (False, True)
        }
    attempts["incr"] = partial(old_kv.incr, "count", as_integer=True)
    attempts["follow"] = old_kv.stream("e").follow
    attempts["resume"] = partial(old_kv.stream("e").follow("1-0").poll, WAIT_S)
    with ThreadPoolExecutor(len(attempts)) as pool:  # each waits for the manager to confirm its features
        futures = {name: pool.submit(attempt) for name, attempt in attempts.items()}
    for name, future in futures.items():
        assert isinstance(future.exception(), Unsupported), name
        assert not future.exception().outcome_unknown, name
    with pytest.raises(TooLarge):
        old_kv.hash("h").put("x" * 5000, 1)
    assert contents(old_kv) == before


def test_list_of_new_operations_reaches_every_new_verb(cluster, monkeypatch):
    used = set()
    with cluster.client(timeout_s=WAIT_S, namespace="verbs") as kv:
        for method in (CollectionOperations._call, CollectionOperations._plan):

            def record(self, verb, *arguments, original=method, **options):
                used.add(f"{self._PREFIX}.{verb}")
                return original(self, verb, *arguments, **options)

            monkeypatch.setattr(CollectionOperations, method.__name__, record)
        for line in NEEDS_NEW_NODES:
            kv.deque("d").extend([0, 1]), kv.set("s").add(1), kv.sorted_set("z").add("a")
            eval(line, {"kv": kv})
    new = {name for name, verb in VERBS.items() if verb.feature == features.FULL_COLLECTIONS and verb.kind != QUEUE}
    assert new - used == {"deque.scan"}  # iteration falls back to `deque.page`


def test_existing_operations_work_on_old_nodes_and_return_no_counts(old_kv):
    fields, items, scores = old_kv.hash("h"), old_kv.deque("d"), old_kv.sorted_set("z")
    pairs = {number: -number for number in LONG}
    assert {fields.update(pairs), items.extend(LONG), scores.update(pairs)} == {None}
    assert (fields.copy(), list(fields), list(scores)) == (pairs, list(LONG), list(LONG)[::-1])
    assert (list(items), list(reversed(items)), items[1:]) == (list(LONG), list(LONG)[::-1], list(LONG)[1:])
    assert [len(items) for _, items in contents(old_kv).values()] == [len(LONG)] * 3
    assert scores.range_by_score(-2, 0, exclude_low=True, exclude_high=True) == [(1, -1)]
    assert {fields.put("a", 1), items.append("a"), items.appendleft("b"), scores.add("a", 1)} == {None}
    assert (fields.incr("a"), fields.pop("a"), fields.setdefault("a", 5), fields.delete("a")) == (2, 2, 5, 1)
    assert (items.pop(), items.popleft(), items[-1], scores.incr("a"), scores.remove("a")) == ("a", "b", LONG[-1], 2, 1)
    assert scores.remove_by_rank(1) == len(LONG) - 1


def test_old_nodes_count_the_stops_of_a_job(old_kv):
    jobs, attempts = old_kv.queue("stopped", tries=2), []
    jobs.put(1)
    while len(attempts) < 20 and (job := jobs.take(0)):
        attempts.append(job.tries)
        with pytest.raises(SystemExit), job:
            sys.exit()
    assert (attempts, jobs.counts()["dead"]) == ([1, 1, 1, 1, 1, 1, 2], 1)


@pytest.mark.parametrize("kv", [0], indirect=True)
def test_copy_into_old_nodes_is_complete_or_changes_nothing(kv, old_kv, tmp_path):
    dump, export = str(tmp_path / "dump"), str(tmp_path / "export")
    kv.put("plain", 1)
    kv.deque("gaps").extend("abcd"), kv.deque("gaps").insert(1, "x"), kv.deque("gaps").remove("c")

    def save():
        succeed("admin", "dump", dump, "--manager", kv.manager)
        succeed("client", "export", export, "--manager", kv.manager)
        return ("admin", "load", dump, "--manager", old_kv.manager), (
            "client",
            "import",
            export,
            "--manager",
            old_kv.manager,
        )

    for line in save():
        assert (run_old(*line).returncode, contents(old_kv)) == (0, contents(kv))
        old_kv._flush_all()
    for add in (
        lambda: kv.hash("new").put("x" * 5000, 1),
        lambda: kv.set("new").add(1),
        lambda: kv.stream("new", maxlen=0).add(1),
    ):
        kv.delete("new")
        add()
        for line in save():
            refused = run(*line)
            assert refused.returncode, refused
            assert ("upgrade all" in refused.stderr, "nothing was changed" in refused.stderr) == (True, True)
            assert contents(old_kv) == {}
    assert run("admin", "load", dump, "--prefix", "plain", "--manager", old_kv.manager).returncode == 0


WAITS = """
import sys, zkv
from concurrent.futures import ThreadPoolExecutor, wait
assert zkv.__file__.startswith(sys.argv[2])
with zkv.Client(sys.argv[1], timeout_s=60) as kv, kv.watch("key") as events, ThreadPoolExecutor(4) as pool:
    calls = (
        lambda: next(events).value,
        lambda: kv.wait("key", timeout_s=60),
        lambda: kv.deque("deque").popleft(timeout_s=60),
        lambda: kv.queue("queue").take(60).value,
    )
    waits = list(map(pool.submit, calls))
    print(len(wait(waits, 0.3).done), flush=True)
    print([future.result() for future in waits])
"""


@pytest.mark.parametrize("kv", [0], indirect=True)
@pytest.mark.parametrize("is_client_old", [True, False])
def test_watches_and_waits_work_between_the_releases(is_client_old, kv, old_kv):
    writer, source = (kv, str(source_of("e55a988b"))) if is_client_old else (old_kv, str(ROOT))
    line = [sys.executable, "-P", "-c", WAITS, writer.manager, source]
    with subprocess.Popen(line, env=os.environ | {"PYTHONPATH": source}, stdout=subprocess.PIPE, text=True) as waiter:
        try:
            assert waiter.stdout.readline() == "0\n"
            writer.put("key", 1), writer.deque("deque").append(2), writer.queue("queue").put(3)
            assert waiter.communicate(timeout=WAIT_S)[0] == "[1, None, 2, 3]\n"
        finally:
            waiter.kill()


def test_deques_stay_correct_when_old_and_new_nodes_take_turns_as_primary(tmp_path):
    flags = (
        "--bind=tcp://127.0.0.1:0",
        "--nodes=2",
        "--replicas=2",
        "--shards=1",
        "--founding",
        *as_flags(BRIEFLY_STEADY),
    )
    sources, model = {"server1": ROOT, "server2": source_of("e55a988b")}, deque()
    with (
        server("manager", f"--state-dir={tmp_path}", *flags) as manager,
        ExitStack() as stack,
        Client(manager, WAIT_S) as kv,
    ):

        def start(name):
            line = command("node", f"--name={name}", "--manager", manager)
            env = environment(PYTHONPATH=str(sources[name]))
            node = stack.enter_context(subprocess.Popen(line, env=env, stderr=subprocess.DEVNULL))
            stack.callback(node.kill)
            return node

        nodes, stored = {name: start(name) for name in sources}, kv.deque("d")
        for turn, name in enumerate(["server2", "server1", "server2"]):
            for ready in sources:
                eventually(lambda ready=ready: not run("admin", "ready", ready, "--manager", manager).returncode, ready)
            nodes[name].terminate()
            nodes[name].wait(WAIT_S)
            assert kv.put("primary", turn).server != name
            assert list(stored) == list(model)
            for items in (stored, model):
                items.extend(range(10 * turn, 10 * turn + 6))
                items.extendleft("abc")
                items.popleft(), items.pop()
                items[1] = items[-2]
            for maxlen, method in ((7, "append"), (6, "appendleft"), (3, "extend"), (2, "extendleft"), (9, "extend")):
                model = deque(list(model)[:maxlen] if "left" in method else model, maxlen)
                for items in (kv.deque("d", maxlen), model):
                    getattr(items, method)("wxyz")
                assert [stored[index] for index in range(len(stored))] == list(model)
            model = deque(model)
            for items in (stored, model):
                items.popleft(), items.appendleft(turn), items.popleft()
            nodes[name] = start(name)
        assert list(stored) == list(model)
