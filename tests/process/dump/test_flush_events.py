"""Every way to flush leaves an event whose time is before the first delete, and none waits for the manager."""

import asyncio
import time

import pytest

from tests.process.support import WAIT_S, cluster_of_module, eventually, run, succeed
from zkv import AsyncClient, Client, Map
from zkv.core.manager.admin.flush_limits import OF_SAME_KEYS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=2, secure=True) as cluster:
        yield cluster


def flushes_in(cluster, namespace):
    events = (event for event in cluster.events() if event["kind"] == "flush")
    return [event for event in events if event["namespace"] == namespace]


def test_each_front_end_leaves_one_event_under_its_identity(cluster):
    secret = cluster.add_user("clerk", write="shop")
    as_clerk = {"namespace": "shop", "secret": secret, "timeout_s": WAIT_S}

    async def flush_tuples():
        async with AsyncClient(cluster.manager, **as_clerk) as kv:
            await kv.flush(("cart",))

    with Client(cluster.manager, **as_clerk) as clerk, cluster.client(namespace="shop", timeout_s=WAIT_S) as kv:
        kv.mput({"<b>\n\x1b:1": 1, ("cart", 1): 2, "map:1": 3})
        assert (clerk.flush("nothing:"), clerk.flush("<b>\n\x1b:")) == (0, 1)
        asyncio.run(flush_tuples())
        Map(kv, "map:").clear()
    eventually(lambda: len(flushes_in(cluster, "shop")) >= 3, "three events")
    assert {event["text"].partition(": ")[2]: event["user"] for event in flushes_in(cluster, "shop")} == {
        r"prefix '<b>\n\x1b:'": "clerk",
        "prefix ('cart',)": "clerk",
        "prefix 'map:'": None,
    }


def test_restore_to_the_printed_time_of_a_flush_undoes_it(cluster, tmp_path):
    flags = f"--manager={cluster.manager}", f"--secret={cluster.secret}"
    back_up = "admin", "backup", f"--backup-dir={tmp_path}", "--backup-every=1m", "--once", *flags
    with cluster.client(namespace="undone", timeout_s=WAIT_S) as kv:
        kv.mput({"order:1": "paid", "bystander": "x" * 1000, "other": 1, "third": 1})  # no warning of a large loss
        succeed(*back_up)
        kv.flush("order:")
        succeed(*back_up)
        eventually(lambda: flushes_in(cluster, "undone"), "the event")
        (line,) = [line for line in succeed("admin", "events", *flags).splitlines() if "'undone'" in line]
        printed = " ".join(line.split()[1:3])
        succeed("admin", "restore", str(tmp_path), "--to", printed, "--namespace=undone", "--yes", *flags)
        assert kv.get("order:1") == "paid"


def test_loop_of_flushes_leaves_few_events_and_hides_no_other_flush(cluster):
    with cluster.client(namespace="loop", timeout_s=WAIT_S) as kv:
        for prefix in ["cache:"] * (OF_SAME_KEYS.burst + 10) + ["orders:"]:
            kv.put(prefix + "1", 1)
            kv.flush(prefix)
        eventually(lambda: any("orders:" in event["text"] for event in flushes_in(cluster, "loop")), "the last event")
    assert len(flushes_in(cluster, "loop")) == OF_SAME_KEYS.burst + 1


def test_flush_finishes_while_the_manager_is_paused_and_its_event_is_dated_back(cluster):
    with cluster.client(namespace="paused", timeout_s=WAIT_S) as kv:
        kv.mput({"a": 1, "b": 2})
        cluster.pause("manager")
        try:
            before_ms = int(1000 * time.time())
            deleted_ms = []
            assert kv.flush("a", progress=lambda _: deleted_ms.append(1000 * time.time())) == 1
            command = "flush", "b", "--yes", "--namespace", "paused"
            done = run("client", *command, ZKV_RUN_DIR=str(cluster.run_dir), ZKV_TIMEOUT=str(WAIT_S))
            assert (done.returncode, kv.count()) == (0, 0), done.stderr
        finally:
            cluster.resume("manager")
        event = eventually(lambda: flushes_in(cluster, "paused"), "the event")[0]
    assert before_ms <= event["time_ms"] <= deleted_ms[0]
