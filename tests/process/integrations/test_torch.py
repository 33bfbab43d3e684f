"""Tests of torch on a real cluster: the recipes, the store compared with torch's own, and the rendezvous."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import pytest

from tests.process.support import own_network

pytest.importorskip("torch")

import torch.distributed as dist
from torch.distributed.elastic import rendezvous

from tests.process.jobs import python, wait_for_output, write_recipe
from tests.process.support import WAIT_S, cluster_of_module, eventually
from zkv import Client, LocalCluster, UsageError
from zkv.integrations.torch import RendezvousBackend, Store
from zkv.integrations.torchrun import create_handler

pytestmark = pytest.mark.process

CALLS: Final[list[tuple[Any, ...]]] = [
    ("set", "a", "7"),
    ("add", "a", 2),
    ("append", "a", "1"),
    ("add", "a", -1),
    ("compare_set", "a", "wrong", "x"),
    ("compare_set", "a", "90", b"\xff"),
    ("compare_set", "b", "wrong", "x"),
    ("check", ["a", "b"]),
    ("compare_set", "b", "", "x"),
    ("append", "c", b"\0\xff"),
    ("multi_set", ["d", "e"], ["", b"\xfe"]),
    ("add", "f", 0),
    ("multi_get", [*"abcdef"]),
    ("wait", ["d", "f"], timedelta(milliseconds=1)),
    ("check", []),
    ("delete_key", "a"),
    ("delete_key", "a"),
    ("num_keys",),
    ("barrier", "alone", 1),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_of_module(tmp_path_factory, nodes=1, shards=16, secure=True) as made:
        yield made


@pytest.fixture
def kv(cluster: LocalCluster) -> Iterator[Client]:
    with cluster.client(timeout_s=WAIT_S) as client:
        client.flush("t:")
        yield client


@pytest.mark.parametrize("from_cpp", [False, True])
def test_store_returns_same_results_as_hash_store(kv: Client, from_cpp: bool) -> None:
    ours = dist.PrefixStore("p", Store(kv, "t:")) if from_cpp else Store(kv, "t:")
    theirs = dist.HashStore()
    for name, *arguments in CALLS:
        assert getattr(ours, name)(*arguments) == getattr(theirs, name)(*arguments), (name, arguments)
    assert ours.clone().get("b") == b"x"


def test_store_passes_torch_python_store_test(kv: Client) -> None:
    dist._test_python_store(Store(kv, "t:"))


def test_concurrent_add_and_compare_set_are_atomic(kv: Client) -> None:
    store = Store(kv, "t:", timedelta(0))
    store.set("count", "0")
    with ThreadPoolExecutor(5) as pool:
        awaited = pool.submit(store.get, "winner")
        counts = sorted(pool.map(store.add, ["count"] * 40, [1] * 40))
        assert {*pool.map(store.compare_set, ["winner"] * 4, [""] * 4, "abcd")} == {awaited.result(WAIT_S)}
    assert (counts, sorted(store.list_keys())) == ([*range(1, 41)], ["count", "winner"])


def test_errors_are_converted_to_torch_types(kv: Client) -> None:
    store = dist.PrefixStore("p", Store(kv, "t:"))
    store.set_timeout(timedelta(milliseconds=20))
    with pytest.raises(dist.DistStoreError, match="timeout"):
        store.get("never")
    kv.put("t:state", 7)
    with pytest.raises(rendezvous.RendezvousStateError):
        RendezvousBackend(kv, "t:state").get_state()
    with Client("tcp://127.0.0.1:1", 0.1) as nobody, pytest.raises(rendezvous.RendezvousConnectionError):
        RendezvousBackend(nobody, "t:state").set_state(b"")


def test_set_state_succeeds_only_with_newest_token(kv: Client) -> None:
    backend = RendezvousBackend(kv, "t:state")
    assert (backend.get_state(), backend.set_state(b"none", 7)) == (None, None)
    first = backend.set_state(b"first")
    assert first
    second = backend.set_state(b"second", first[1])
    assert second
    assert (first[2], second[2]) == (True, True)
    for token in (None, first[1], "nonsense"):
        assert backend.set_state(b"late", token) == (b"second", second[1], False)


def test_rendezvous_is_registered_and_uses_managers_and_secret(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "0")
    managers = f"127.0.0.1:1,{cluster.manager}"
    parameters = rendezvous.RendezvousParameters("zkv", managers, "job", 1, 1, "127.0.0.1", secret=cluster.secret)
    with ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr("atexit.register", stack.callback)  # close its client after the test
            handler = rendezvous.registry.get_rendezvous_handler(parameters)
        assert (handler.next_rendezvous().world_size, handler.use_agent_store, handler.shutdown()) == (1, False, True)
        with pytest.raises(rendezvous.RendezvousClosedError):
            handler.next_rendezvous()


@pytest.mark.slow
def test_ranks_rendezvous_despite_node_crash(local_cluster: Callable[..., LocalCluster], tmp_path: Path) -> None:
    cluster = local_cluster(3, replicas=2, shards=16)
    write_recipe("ranks.py", tmp_path)
    variables = {"ZKV_MANAGER": cluster.manager, "GLOO_SOCKET_IFNAME": "lo"}
    with cluster.client() as kv, python(tmp_path, "ranks.py", "0", **variables) as first:
        cluster.kill(kv.locate(eventually(lambda: kv.keys("run7:"), "rank 0 waits")[0]))
        with python(tmp_path, "ranks.py", "1", **variables) as second:
            assert wait_for_output(first) == wait_for_output(second) == "b'200'\n"


@pytest.mark.slow
def test_job_survives_crash_of_rank_0_and_a_node(
    local_cluster: Callable[..., LocalCluster], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if "ZKVTEST_ISOLATED" not in os.environ:  # torch's workers listen on all interfaces
        if not (isolated := own_network()):
            pytest.skip("needs a network namespace")
        again = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-m",
            "slow",
            f"--basetemp={tmp_path / 'again'}",
            request.node.nodeid,
        ]
        subprocess.run([*isolated, *again], env=os.environ | {"ZKVTEST_ISOLATED": "1"}, check=True)
        return
    cluster = local_cluster(3, replicas=2, shards=16)
    _, *arguments = write_recipe("train.py", tmp_path).split()
    here = ["--local-addr=127.0.0.1", "--rdzv-conf=keep_alive_interval=2,last_call_timeout=10"]
    command = ["-m", "torch.distributed.run", *here, *arguments]
    variables = {"ZKV_MANAGER": cluster.manager, "GLOO_SOCKET_IFNAME": "lo"}
    with cluster.client(timeout_s=3 * WAIT_S) as kv, ExitStack() as stack:
        agents = [stack.enter_context(python(tmp_path, *command, **variables)) for _ in range(3)]
        kv.wait("steps done")
        first, *others = sorted(agents, key=lambda agent: agent.pid)  # as torch ranks them
        worker = int(Path(f"/proc/{first.pid}/task/{first.pid}/children").read_text())
        assert {b"RANK=0", b"WORLD_SIZE=3"} <= {*Path(f"/proc/{worker}/environ").read_bytes().split(b"\0")}
        first.kill()
        os.kill(worker, signal.SIGKILL)
        cluster.kill(kv.locate("torchrun:job42:state"))
        assert [*map(wait_for_output, others)] == ["rank 0 of 2 is done\n", "rank 1 of 2 is done\n"]
        assert kv.get("steps done") == 500


@pytest.mark.parametrize(
    ("endpoint", "settings"), [("zkv://{}/team", {}), ("tcp://{}/team", {}), ("{}", {"namespace": "team"})]
)
def test_rendezvous_with_a_namespace_keeps_its_state_there(cluster, monkeypatch, endpoint, settings):
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    endpoint = endpoint.format(cluster.manager.removeprefix("tcp://"))
    parameters = rendezvous.RendezvousParameters("zkv", endpoint, "apart", 1, 1, secret=cluster.secret, **settings)
    with ExitStack() as stack, cluster.client() as kv, cluster.client(namespace="team") as team:
        monkeypatch.setattr("atexit.register", stack.callback)
        create_handler(parameters).set_closed()
        assert (kv.count("torchrun:apart:"), team.flush("torchrun:apart:")) == (0, 1)


def test_rendezvous_with_a_setting_of_another_backend_is_refused(cluster):
    with pytest.raises(UsageError):
        create_handler(rendezvous.RendezvousParameters("zkv", cluster.manager, "job", 1, 1, etcd_prefix="team"))
