"""Several managers on a real etcd."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import time
from contextlib import closing
from typing import Any

import pytest

from tests.process.support import WAIT_S, eventually, run, succeed
from tests.support.load import loaded
from tests.support.processes import Children
from tests.support.services import QUICK_ETCD, missing, start_etcd
from tests.support.standby_trial import FAULTS, Cluster, depose
from zkv import Client, __version__
from zkv.core.manager.state.election import HEAD
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.manager.stores import etcd_client
from zkv.runtime.manager.stores.etcd import Etcd
from zkv.runtime.manager.stores.interface import StoreUnavailable

pytestmark = [pytest.mark.process, pytest.mark.skipif(bool(missing("etcd")), reason=str(missing("etcd")))]


def test_standby_takes_over_after_each_kind_of_leader_failure(namespaces: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zkv.runtime.client.admin_link._REPLY_S", WAIT_S)
    with Cluster(shards=16) as cluster:
        standby = next(endpoint for name, endpoint in cluster.endpoints.items() if name != cluster.leader())
        status = json.loads(run("admin", "status", "--json", f"--manager={standby}").stdout)
        assert {listed["endpoint"]: listed["version"] for listed in status["standbys"]} == dict.fromkeys(
            set(cluster.endpoints.values()) - {status["leader"]}, __version__
        )
        assert status["missing_standbys"] == []
        with loaded(standby, 1, pace_s=0.01) as load:  # one address is enough
            cluster.etcd[0].kill()
            for fault in FAULTS:
                depose(cluster, fault, "server1" * (fault == "stopped"))
        assert (load.lost, load.errors) == (0, [])

        cluster.etcd[1].send_signal(signal.SIGSTOP)  # etcd has lost its quorum
        eventually(
            lambda: re.search(
                r"etcd\D+\d[\d.]+:\d+", run("admin", "status", "--timeout=1", f"--manager={standby}").stderr
            ),
            "the error names an etcd member",
        )
        cluster.strike("manager1", "killed")
        with Client(cluster.managers, timeout_s=WAIT_S) as new:
            new.put("still", "served")
        cluster.etcd[1].send_signal(signal.SIGCONT)
        cluster.settle()


def test_status_names_a_missing_standby_without_waiting_for_it(namespaces: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("zkv.runtime.client.admin_link._REPLY_S", 3600)
    with Cluster(shards=16) as cluster:
        leader = cluster.leader()
        dead, living = (name for name in cluster.endpoints if name != leader)
        cluster.strike(dead, "killed")
        cluster.processes[dead].wait()
        retired = f"{cluster.endpoints[leader]},{cluster.endpoints[living]}"
        nodes = ",".join(node["endpoint"] for node in cluster.link.status()["nodes"])
        cluster.strike("server1", "killed")
        cluster.processes["server1"].wait()
        lists = {cluster.managers: [dead], f"{cluster.endpoints[leader]},{nodes}": [dead], retired: []}
        for managers, silent in lists.items():
            with AdminLink(managers, WAIT_S) as link:
                standbys = link.standbys(link.status())
            assert standbys.running == [{"endpoint": cluster.endpoints[living], "version": __version__}]
            assert standbys.missing == [cluster.endpoints[name] for name in silent]


@pytest.mark.slow
def test_cluster_survives_wiped_etcd_and_loss_of_leader_and_most_nodes(namespaces: Any) -> None:
    with Cluster(shards=16) as cluster, Client(cluster.managers, timeout_s=WAIT_S) as kv:
        kv.put("key", 1)
        time.sleep(3)  # a standby with --founding that has not yet read the formed cluster would wait for a new one
        with closing(Etcd(cluster._state)) as store:
            store._client.call("kv/deleterange", {"key": "AA==", "range_end": "AA=="})
        eventually(
            lambda: any(event["kind"] == "manager" and "version" in event for event in cluster.link.events()[0]),
            "the map is recovered from the nodes",
        )
        cluster.settle()
        succeed("admin", "set", "--min-in-sync=1", "--yes", f"--manager={cluster.managers}")  # one node will be left
        time.sleep(1)  # the standbys must first observe a write of the leader
        for name in {cluster.leader(), *(f"server{number}" for number in (1, 2, 3, 4))} - {kv.locate("key")}:
            cluster.strike(name, "killed")
        assert kv.incr("key") == 2


@pytest.mark.slow
def test_rule_74_managers_that_restart_with_their_first_options_keep_the_replicas(namespaces: Any) -> None:
    flags = ["--amend", "--replicas=2", "--min-in-sync=2"]
    with Cluster(shards=16, manager_flags=flags) as cluster, Client(cluster.managers, timeout_s=WAIT_S) as kv:
        kv.put("key", 0)
        for replicas in (3, 1):
            succeed("admin", "set", f"--replicas={replicas}", "--min-in-sync=1", "--yes", "--manager", cluster.managers)
            for _ in range(2):  # the first takeover may interrupt the change
                depose(cluster, "killed")
            status = cluster.link.status()
            copies = sum(node["primaries"] + node["backups"] for node in status["nodes"])
            assert (status["replicas"], status["min_in_sync"], copies) == (replicas, 1, 16 * replicas)
            kv.incr("key")
        assert kv.get("key") == 2


def test_etcd_store_works_with_tls_and_password(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TIMEOUT_S", "TIMEOUT_MAX_S"):  # a manager retries after a timeout, but this test calls once
        monkeypatch.setattr(etcd_client, name, WAIT_S)
    with Children() as children:
        make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert "
        make += "-subj /O=test -addext subjectAltName=IP:127.0.0.1"
        subprocess.run(make.split(), cwd=children.directory, capture_output=True, check=True)
        monkeypatch.setenv("ETCDCTL_CACERT", str(children.directory / "cert"))
        url, _ = start_etcd(children, 1, scheme="https", flags=["--cert-file=cert", "--key-file=key", *QUICK_ETCD])
        with closing(Etcd(url)) as first_store, closing(Etcd(f"{url}/other")) as other:
            version = first_store.swap(0, {HEAD: b"1", "shards/0": b"a"})
            assert first_store.swap(0, {HEAD: b"2", "shards/0": b"b"}) is None
            assert other.swap(0, {HEAD: b"3"})
            assert first_store.read() == (version, {HEAD: b"1", "shards/0": b"a"})

            first_store._client.call("auth/user/add", {"name": "root", "password": "sesame"})
            first_store._client.call("auth/user/grant", {"user": "root", "role": "root"})
            first_store._client.call("auth/enable", {})
            with pytest.raises(StoreUnavailable, match="ETCDCTL_USER"):
                first_store.read()
            monkeypatch.setenv("ETCDCTL_USER", "root:sesame")
            assert first_store.read(whole=False) == (version, {HEAD: b"1"})
        monkeypatch.delenv("ETCDCTL_CACERT")
        with closing(Etcd(url)) as untrusting, pytest.raises(StoreUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            untrusting.read()
