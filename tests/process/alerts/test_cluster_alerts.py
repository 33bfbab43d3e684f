"""The alerts about nodes, shards and managers."""

import json
import shutil
from urllib.request import urlopen

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, as_flags, command, eventually, run, succeed
from tests.support.alerts import Alerts
from tests.support.processes import Children, free_ports
from tests.support.services import QUICK_ETCD, missing, start_etcd
from zkv import Client
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process


def restart(cluster, name):
    succeed("launch", "restart", name, f"--run-dir={cluster.run_dir}")


class Servers(Children):
    """A cluster without a launcher."""

    def __init__(self):
        super().__init__()
        manager_port, self._web_port = free_ports(2)
        self.endpoint = f"tcp://127.0.0.1:{manager_port}"

    def manager(self, *options):
        options += (f"--bind={self.endpoint}", "--shards=4", *as_flags(NO_FAILOVER))
        self.start_ready("manager", command("manager", *options))

    def node(self, name):
        self.start(name, command("node", f"--name={name}", f"--data-dir={name}", f"--manager={self.endpoint}"))

    def web(self):
        return self.start_ready("web", command("web", f"--port={self._web_port}", f"--manager={self.endpoint}"))[1]

    def kill(self, *names):
        for name in names:
            self._processes[name].kill()
            self._processes[name].wait()

    def write(self, count=1):
        with AdminLink(self.endpoint, WAIT_S) as link:
            eventually(lambda: not link.status()["inactive_shards"], "all shards are served")
        with Client(self.endpoint, WAIT_S) as kv:
            for number in range(count):
                kv.put(f"key{number}", number)


@pytest.fixture
def servers():
    with Servers() as started:
        yield started


def test_dead_nodes_raise_alerts_that_outlast_an_outage_of_the_manager(watched, tmp_path):
    cluster, alerts = watched(3, 2, min_in_sync=2, data_dir=tmp_path / "data", manager_restart=False)
    cluster.kill("server3")
    alerts.expect("ZkvNodeDown")
    cluster.kill("manager")
    alerts.expect("ZkvNodeDown", "ZkvNoManager")
    cluster.restart_manager()
    alerts.expect("ZkvNodeDown")
    cluster.kill("server2")
    alerts.expect("ZkvNodeDown", "ZkvCopiesMissing", "ZkvWritesRefused")
    cluster.kill("server1")
    alerts.expect("ZkvNodeDown", "ZkvShardsLost")
    for name in cluster.names:
        restart(cluster, name)
    alerts.expect()


def test_repeated_failures_and_an_unfinished_upgrade_raise_warnings(watched, faults):
    cluster, alerts = watched(2, 2)

    def crash():
        cluster.kill("server2")
        restart(cluster, "server2")
        cluster.wait_healthy(WAIT_S)

    (faults / "other_version").touch()
    crash()
    alerts.wait_for('zkv_problem{kind="mixed_versions"}')
    alerts.wait_for("zkv_takeovers_total")
    alerts.expect("ZkvUpgradeUnfinished", repeating="zkv_takeovers_total")  # as if each time another node restarted
    (faults / "other_version").unlink()
    crash()
    alerts.expect("ZkvFlapping", repeating=("zkv_takeovers_total", "zkv_node_joins_total"))
    alerts.expect(within=16)


def test_date_that_differs_from_cluster_time_raises_a_warning(watched, faults):
    cluster, alerts = watched(1)
    (faults / "wrong_date").touch()
    alerts.expect("ZkvTimeDiffersFromDate")
    assert "AHEAD" in succeed("admin", "status", "--manager", cluster.manager)
    with urlopen(alerts.url + "metrics", timeout=WAIT_S) as reply:
        offset_s = float(reply.read().partition(b"\nzkv_time_offset_seconds ")[2].split()[0])
    assert offset_s == pytest.approx(7200, rel=0.1)
    (faults / "wrong_date").unlink()
    alerts.expect()


def test_stall_is_critical_only_if_it_blocks_shards(watched):
    cluster, alerts = watched(2, 2, suspect_ms=60_000, dead_ms=120_000)
    cluster.pause("server2")
    alerts.expect("ZkvShardsStalled")
    cluster.resume("server2")
    alerts.expect()
    cluster.kill("server2")
    cluster.partition("server2", apart_from="server1")
    restart(cluster, "server2")
    alerts.expect("ZkvCallsStalled", "ZkvCopiesMissing")
    cluster.reconnect()
    alerts.expect()


def test_node_that_its_peers_cannot_reach_is_not_called_down(watched):
    cluster, alerts = watched(3, 2, shards=12, dead_ms=3000)
    cluster.partition("server3", apart_from=["server1", "server2"])
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput({f"key{number}": number for number in range(100)})  # idle nodes send each other nothing
    alerts.expect("ZkvNodeUnreachable")
    cluster.kill("server3")
    cluster.reconnect()
    restart(cluster, "server3")
    alerts.expect()


def test_mistakes_in_a_placement_file_raise_alerts(watched, tmp_path):
    file, spread = tmp_path / "placement.json", ["server1", "server2"]

    def place(last):
        layout = {"nodes": [*spread, "server3"], "shards": {"0-2": spread, "3": last}}
        (tmp_path / "new").write_text(json.dumps(layout))
        (tmp_path / "new").replace(file)

    place(spread)
    _, alerts = watched(shard_map=file, zones=["a", "b"])
    place(["unknown"])
    alerts.expect("ZkvPlacementIgnored")
    place([])
    alerts.expect("ZkvShardsWithheld")
    place(["server1", "server3"])
    alerts.expect("ZkvCopiesNotSpread")
    place(spread)
    alerts.expect()


def test_alerts_of_a_cluster_that_starts_and_recovers(servers, faults):
    servers.manager("--state-dir=manager", "--nodes=1", "--replicas=1", "--founding")
    alerts = Alerts(servers.web())
    alerts.expect("ZkvNotFormed")
    servers.kill("web")
    alerts.expect("ZkvNotFormed", "ZkvNotWatched")
    servers.node("a")
    servers.web()
    alerts.expect()
    servers.write(1000)

    servers.kill("a")
    (faults / "slow_replay").touch()
    servers.node("a")
    alerts.expect("ZkvSlowStart")
    (faults / "slow_replay").unlink()
    alerts.expect()

    servers.kill("manager", "a")
    servers.manager("--in-memory", "--nodes=1", "--replicas=1", "--founding")
    servers.node("b")
    servers.write()
    servers.node("a")
    alerts.expect("ZkvForeignNodes")
    servers.kill("a")
    alerts.expect()


def test_manager_with_an_old_state_raises_an_alert_about_diverged_nodes(servers):
    servers.manager("--state-dir=manager", "--nodes=2", "--replicas=2", "--founding")
    servers.node("a")
    servers.node("b")
    alerts = Alerts(servers.web())
    servers.write(20)
    shutil.copytree(servers.directory / "manager", servers.directory / "old")
    servers.kill("b")
    servers.write(20)
    servers.kill("manager", "a")
    servers.manager("--state-dir=old")
    servers.node("b")
    declare = "admin", "declare-dead", "a", "--yes", f"--manager={servers.endpoint}"
    eventually(lambda: not run(*declare).returncode, "the absent node is declared dead")
    servers.write(20)
    servers.node("a")
    alerts.expect("ZkvMapDiverged", "ZkvCopiesMissing")
    servers.kill("a")
    shutil.rmtree(servers.directory / "a")
    servers.node("a")
    alerts.expect()


def test_restarted_manager_that_hears_no_node_raises_an_alert(watched):
    cluster, alerts = watched(1)
    cluster.partition("manager")
    cluster.restart_manager()
    alerts.expect("ZkvManagerWaiting")
    cluster.reconnect()
    alerts.expect()


@pytest.mark.skipif(bool(missing("etcd")), reason=str(missing("etcd")))
def test_manager_on_etcd_needs_a_standby(servers):
    options = f"--state={start_etcd(servers, 1, flags=QUICK_ETCD)[0]}", "--nodes=1", "--replicas=1"
    standby = command("manager", *options, f"--bind=tcp://127.0.0.1:{free_ports(1)[0]}")
    servers.manager(*options, "--founding")
    servers.node("a")
    alerts = Alerts(servers.web())
    alerts.expect("ZkvNoStandby")
    servers.start_ready("standby", standby)
    alerts.expect()
    servers.kill("standby")
    alerts.expect("ZkvNoStandby")
