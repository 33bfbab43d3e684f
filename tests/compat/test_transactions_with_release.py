"""Transactions stay atomic and correct between this release and 0.2, whichever of the two runs the nodes."""

import json
import subprocess
import sys

import pytest

from tests.compat import releases
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, WAIT_S, as_flags, environment
from zkv import Client, LocalCluster, Unsupported

OLD = "e55a988b"
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not releases.is_available(OLD), reason="needs git history and click 8.4"),
]

INTERRUPTED = """
import sys, zkv

def write(tx, point):
    for name in "abcd":
        tx.put(f"{name}:{point}", 1)

def interrupt(frame, event, _):
    global entered
    if event == "call" and frame.f_globals.get("__name__") == "zkv.client.transactions.commit":
        entered += 1
        if entered == point:
            raise InterruptedError

with zkv.Client(sys.argv[1], 60) as kv:
    point = entered = 0
    while entered >= point:
        point, entered = point + 1, 0
        sys.setprofile(interrupt)
        try:
            kv.transact(write, point)
        except InterruptedError:
            pass
        sys.setprofile(None)
    print(sorted({sum(kv.mget([f"{name}:{n}" for name in "abcd"], 0)) for n in range(1, point + 1)}))
"""
"""Interrupts a transaction at each point of its commit, and prints how many of their four writes took effect."""


@pytest.fixture(scope="module")
def old():
    return releases.source_of(OLD)


def writes_after_interruptions(source, manager):
    command = [sys.executable, "-P", "-c", INTERRUPTED, manager]
    done = subprocess.run(command, env=environment(PYTHONPATH=str(source)), capture_output=True, check=True)
    return json.loads(done.stdout)


def test_interrupted_old_client_commits_all_writes_or_none(old):
    with LocalCluster(nodes=2, replicas=1, shards=64, **STEADY) as cluster:
        assert writes_after_interruptions(old, cluster.manager) == [0, 4]


def test_old_cluster_keeps_interrupted_transactions_whole_and_serves_many_calls_without_drafts(old, tmp_path):
    run_dir = f"--run-dir={tmp_path / 'run'}"
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=64", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        assert writes_after_interruptions(releases.ROOT, manager) == [0, 4]
        with Client(manager, WAIT_S) as kv:
            assert kv.transact(lambda tx: [tx.hash("h").incr("n") for _ in range(50)]) == list(range(1, 51))
            touched = kv.transact(lambda tx: (tx.touch("h", 600), tx.hash("h").incr("n"), tx.append("log", "a")))
            assert (touched, kv.ttl("h") <= 600) == ((True, 51, 1), True)
            counted = kv.transact(lambda tx: (tx.getset("n", 1, ttl_s=600), tx.cas("m", 1, version=0), tx.exists("h")))
            counted += kv.transact(lambda tx: (tx.incr("n", if_present=True), tx.incr("o", ttl_s=600)))
            assert (counted, max(kv.ttl("n"), kv.ttl("o")) <= 600) == ((None, True, True, 2, 1), True)
            for call in (lambda owner: owner.kind("h"), lambda owner: owner.put("log", "b", keep_ttl=True)):
                with pytest.raises(Unsupported):
                    call(kv)
                with pytest.raises(Unsupported):
                    kv.transact(call)
    finally:
        launch(old, "stop", "--yes", run_dir)
