"""`zkv queue` and the monitor of queues on clusters of earlier releases, with the jobs that their clients have put."""

import json
import subprocess
import sys
from contextlib import nullcontext

import pytest

from tests.compat.releases import UPGRADABLE, is_available, source_of
from tests.process.support import WAIT_S, environment, invoke
from zkv import Client, Unsupported
from zkv.client.recipes.queues.inspection import QueueInspector
from zkv.core.protocol.collections import STATES
from zkv.monitor.queues import QueueMonitor

pytestmark = pytest.mark.process

OLD_APPLICATION = """
import sys
from zkv import Client, LocalCluster

with LocalCluster(nodes=1, replicas=1, shards=4, suspect_ms=10_000, dead_ms=20_000) as cluster:
    with Client(cluster.manager, timeout_s=60) as kv:
        jobs = kv.queue("a:b", hide_s=3600, tries=1)
        jobs.put_many(["dead", "taken"])
        jobs.release(jobs.take_many(2, 60)[0])
        jobs.put("ready" * 1000)
        jobs.put("delayed", delay_s=3600)
    print(cluster.manager, flush=True)
    sys.stdin.read()
"""


def check_named_jobs(jobs, version):
    """`put` with an id needs only collections. A refused call must not make the queue fall back to the old format."""
    if version not in ("0.1.0", "0.2.0"):
        assert (jobs.add(1, id="a"), jobs.add(2, id="a"), jobs.get("a").value) == (True, False, 1)
        assert jobs.cancel("a")
        return
    for call in (lambda: jobs.add(1, id="a"), lambda: jobs.get("a"), lambda: jobs.cancel("a")):
        with pytest.raises(Unsupported):
            call()
    if version == "0.2.0":
        assert (jobs.put(1, id="a"), jobs.put(2, id="a")) == ("a", "a")
        assert [(job.id, job.value) for job in jobs.take_many(2, 0)] == [("a", 1)]
    else:
        with pytest.raises(Unsupported):
            jobs.put(1, id="a")


def check_groups_and_causes(kv, version):
    """Before 0.4, groups are refused, and a job that fails is released without its cause."""
    events, jobs = kv.stream("events"), kv.queue("failing", tries=1)
    is_older = version in ("0.1.0", "0.2.0", "0.3.0")
    for call in (lambda: events.group("g"), events.groups, events.keep_unhandled, lambda: events.discard("5-0")):
        with pytest.raises(Unsupported) if is_older else nullcontext():
            call()
    jobs.put(1)
    with pytest.raises(KeyError), jobs.take(WAIT_S):
        raise KeyError
    assert [(job.value, job.error and job.error.type) for job in jobs.dead()] == [(1, None if is_older else "KeyError")]


@pytest.mark.parametrize("commit", UPGRADABLE)
def test_queues_of_an_earlier_release_are_shown_and_revived(commit):
    if not is_available(commit):
        pytest.skip("needs git history and click 8.4")
    source = source_of(commit)
    line, variables = [sys.executable, "-c", OLD_APPLICATION], environment() | {"PYTHONPATH": str(source)}
    with subprocess.Popen(line, cwd=source, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        manager = process.stdout.readline().decode().strip()

        def queue(*arguments):
            done = invoke("main", "queue", *arguments, "--json", ZKV_MANAGER=manager, ZKV_TIMEOUT=str(WAIT_S))
            assert (done.exit_code, done.stderr) == (0, "")
            return list(map(json.loads, done.stdout.splitlines()))

        for (row,) in (queue(), queue("counts", "a:b")):
            assert (row["queue"], [row[state] for state in STATES]) == ("a:b", [1, 1, 1, 1])
            assert row["oldest_ready_s"] is None if UPGRADABLE[commit] == "0.2.0" else row["oldest_ready_s"] < 600
        shown = [(row["state"], row["value"]) for row in queue("jobs", "a:b")]
        assert shown == [(state, state * (1000 if state == "ready" else 1)) for state in STATES]
        assert queue("revive", "a:b", "--all")[0]["revived"] == 1
        queue("put", "a:b", "new")
        with Client(manager, timeout_s=WAIT_S) as kv:
            monitor = QueueMonitor(kv)
            monitor.poll()
            check_named_jobs(kv.queue("named"), UPGRADABLE[commit])
            check_groups_and_causes(kv, UPGRADABLE[commit])
        assert [summary[:4] for summary in monitor.view.queues.values()] == [(3, 1, 1, 0)]


@pytest.mark.skipif(not is_available("9dc49daa"), reason="needs git history and click 8.4")
def test_queue_in_a_namespace_is_shown_without_a_scan_of_all_keys():
    source, reports = source_of("9dc49daa"), []
    line, variables = [sys.executable, "-c", OLD_APPLICATION], environment() | {"PYTHONPATH": str(source)}
    with subprocess.Popen(line, cwd=source, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        manager = process.stdout.readline().decode().strip()
        with Client(manager, timeout_s=WAIT_S, namespace="shop", on_call=reports.append) as kv:
            kv.mput(dict.fromkeys(map(str, range(40_000)), 1))
            kv.queue("mail").put(1)
            assert QueueInspector(kv, "mail").summary().ready == 1
    assert "scan" not in [report.op for report in reports]
