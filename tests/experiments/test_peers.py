"""The comparison with etcd and Redis: etcd's calls, the imitated sync, and the sentences that follow the figures."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack

import click
import pytest

from experiments import benchmarks_page
from experiments.shared import etcd_servers
from experiments.shared.record import ROOT
from experiments.speed import peers
from experiments.speed.everyday.workloads import ACCOUNTS, ETCD_CALLS, VALUE, finish, finish_async, key
from zkv.runtime.manager.stores.etcd_grpc import decode

SYNC_OF_A_PIPE = """
import subprocess, sys
from experiments.shared import slow_sync

CHILD = "import os; _, pipe = os.pipe(); os.fsync(pipe); os.fdatasync(pipe)"
print(subprocess.run([sys.executable, "-c", CHILD], stderr=subprocess.DEVNULL).returncode)
try:
    with slow_sync.imitated(0.001):
        print(subprocess.run([sys.executable, "-c", CHILD]).returncode)
except OSError:
    print("unsupported")
"""


@pytest.mark.process
def test_imitation_answers_the_syncs_of_a_child_process():
    """The kernel refuses to sync a pipe, so a success comes from the helper."""
    before, within = subprocess.check_output([sys.executable, "-c", SYNC_OF_A_PIPE], cwd=ROOT, text=True).split()
    if within == "unsupported":
        pytest.skip("this system has no seccomp notifications")
    assert (before, within) == ("1", "0")


def test_run_fails_if_a_store_writes_faster_than_the_imitated_syncs_allow():
    peers.check_slow_sync({"zkv": [900], "etcd": [400]})
    with pytest.raises(click.ClickException, match="etcd"):
        peers.check_slow_sync({"zkv": [900], "etcd": [400, 1100]})


@pytest.mark.process
def test_calls_take_effect_on_etcd_with_both_clients():
    if missing := etcd_servers.missing():
        pytest.skip(f"needs {missing}")
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner())
        etcd, for_tasks = etcd_servers.start_etcd(stack, runner)

        async def call_in_task(call):
            await finish_async(call(for_tasks, 0))

        for call in ETCD_CALLS.values():
            finish(call(etcd, 0))
            runner.run(call_in_task(call))
        replies = [decode(etcd.get(name), etcd_servers.RANGE) for name in (key(0), key(99), *ACCOUNTS[0])]
    assert [reply["kvs"][0]["value"] for reply in replies] == [VALUE.decode(), VALUE.decode(), "-2", "2"]


def test_page_names_each_case_in_which_a_peer_is_faster(monkeypatch):
    rates = {
        (call, kind): {"secret": [100], "Redis": [100], "etcd": [50]}
        for call in benchmarks_page.COMPARED
        for kind in benchmarks_page.KINDS
    }
    for case in (("get", "one"), ("put", "one"), *(("job", kind) for kind in benchmarks_page.KINDS)):
        rates[case] = {"secret": [100], "Redis": [102]}
    monkeypatch.setattr(benchmarks_page, "peer_rates", lambda _: rates)
    cases = benchmarks_page.COMPARED, benchmarks_page.KINDS
    assert benchmarks_page.where_faster("etcd", False, *cases) == "etcd is faster in none of these cases."
    assert benchmarks_page.where_faster("Redis", False, *cases) == (
        "Redis is faster at `get` and `put` with 1 thread; at job with any number of callers."
    )
