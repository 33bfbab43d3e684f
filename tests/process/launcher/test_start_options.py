"""Each option of `zkv start`, with the defaults of all others, works, is refused, or is reported to have no effect."""

import json
import time
import urllib.request
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, as_flags, eventually, gone, invoke, run, succeed
from tests.support.gateway import OK, RawClient
from tests.support.wording import check_wording
from zkv import Client, OutOfMemory, ShardUnavailable, TooLarge
from zkv.cli.commands.start import start
from zkv.launcher import detached
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport.secret import Secret, write_secrets

pytestmark = pytest.mark.process
THREE = Path(__file__).parents[3] / "launch" / "shardmaps" / "three.json"
REFUSED, INEFFECTIVE = "refused", "ineffective"


class Started:
    """A cluster that `zkv start` has started."""

    def __init__(self, run_dir):
        self.run_dir = run_dir
        record = json.loads((run_dir / "cluster.json").read_text())
        self.secret = record["secret"]
        self.kv = Client(record["manager"]["endpoint"], WAIT_S, secret=self.secret or None)
        self.link = AdminLink(record["manager"]["endpoint"], WAIT_S, secret=self.secret or None)

    def launch(self, *words):
        return succeed("launch", *words, f"--run-dir={self.run_dir}")

    def processes(self):
        return json.loads(self.launch("status", "--json"))

    def nodes(self, field):
        return [node[field] for node in self.link.status()["nodes"] if node["state"] == "up"]

    def command_line(self, process):
        return Path(f"/proc/{process['pid']}/cmdline").read_text().split("\0")


def has(**settings):
    return lambda cluster: cluster.link.settings().to_wire().items() >= settings.items()


def durable(mode):
    return lambda cluster: eventually(lambda: set(cluster.nodes("durability")) == {mode}, "the nodes report it")


def refuses(error, call):
    def check(cluster):
        with pytest.raises(error):
            call(cluster.kv)
        return True

    return check


def fill(kv):
    for number in range(100):
        kv.put(f"key{number}", bytes(100_000))


def evicts(cluster):
    """The values are small, because a node that holds only a few may be the primary of none, and then cannot evict."""
    for number in range(1000):
        cluster.kv.put(f"key{number}", bytes(10_000))
    return cluster.kv.count() < 1000


def respawns(cluster):
    cluster.launch("kill", "server1")
    return eventually(lambda: cluster.processes()["nodes"][0]["up"], "server1 is replaced")


def leaves_manager_down(cluster):
    cluster.launch("kill", "manager")
    return "restart it with" in (cluster.run_dir / "launcher.log").read_text()


def spreads_over_zones(cluster):
    shard_map = cluster.link.map()
    return all(len({shard_map.members[boot].zone for boot in shard.replicas}) == 3 for shard in shard_map.shards)


def follows_weights(cluster):
    return cluster.nodes("backups")[1] > 1.5 * cluster.nodes("backups")[0]


def limits_peers(cluster):
    pairs = {(shard.primary, backup) for shard in cluster.link.map().shards for backup in shard.replicas[1:]}
    return max(Counter(primary for primary, _ in pairs).values()) == 2


def serves_page(*flags):
    def check(cluster):
        web = cluster.processes()["web"]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        with opener.open(cluster.launch("env", "--web").strip(), timeout=WAIT_S) as page:
            return page.status == 200 and {word for word in cluster.command_line(web) if "--allow" in word} == {*flags}

    return check


def serves_redis_clients(cluster):
    url = urlsplit(cluster.launch("env", "--gateway").strip())
    with RawClient(url.port) as ask:
        return ask("AUTH", url.password) == ask("SET", "key", "value") == OK


def makes_backup(count):
    return lambda cluster: eventually(
        lambda: len(list(cluster.run_dir.parent.glob("backups/zkv-*"))) >= count, "the backups are made"
    )


def resets_lost_shards(cluster):
    """The nodes have a WAL, as they do by default."""
    shard_map = cluster.link.map()
    cluster.launch("kill", "--yes", *list({member.name for member in shard_map.members.values()})[1:])

    def is_served():
        with suppress(ShardUnavailable):
            return cluster.kv.mput({f"page{number}": "new" for number in range(100)}) or True
        time.sleep(0.2)
        return False

    return eventually(is_served, "all shards are served") and cluster.link.status()["resets"] > 0


def plain(cluster):
    return cluster.secret and "web" not in cluster.processes()


ROWS = {
    "--nodes 2": lambda cluster: has(replicas=2)(cluster) and len(cluster.nodes("name")) == 2,
    "--rep 2": lambda cluster: {len(shard.replicas) for shard in cluster.link.map().shards} == {2},
    "--rep 6 --nodes 5": REFUSED,
    "--port 0": lambda cluster: not cluster.processes()["manager"]["endpoint"].endswith(":5550"),
    "--bind 127.0.0.2": lambda cluster: all("//127.0.0.2:" in endpoint for endpoint in cluster.nodes("endpoint")),
    "--bind 0.0.0.0 --no-secure": REFUSED,
    "--bind 0.0.0.0 --gateway": REFUSED,
    "--bind 0.0.0.0 --web": REFUSED,
    "--bind 0.0.0.0:5550 --insecure": REFUSED,
    "--insecure": lambda cluster: not cluster.secret,
    "--no-secure": lambda cluster: not cluster.secret,
    "--heartbeat-port 5551 --map-port 5551": REFUSED,
    "--map-port 5562 --port-range 5560-5579": REFUSED,
    "--port-range 5560": REFUSED,
    "--web-port 8551": INEFFECTIVE,
    "--detach": lambda cluster: not gone(cluster.processes()["manager"]["pid"], 0),
    "--run-dir {tmp}/run": lambda cluster: (cluster.run_dir / "launcher.log").exists(),
    "--no-manager-restart": leaves_manager_down,
    "--respawn": respawns,
    "--zones a,b,c": spreads_over_zones,
    "--zones a,b": INEFFECTIVE,
    "--weights 1,2": follows_weights,
    "--weights 1,2 --nodes 3 --shards 1": INEFFECTIVE,
    "--autoscale 3:5 --autoscale-hold 0 --autoscale-cooldown 0": lambda cluster: eventually(
        lambda: len(cluster.nodes("name")) < 5, "an idle node is drained"
    ),
    "--autoscale 3:5": plain,
    "--autoscale 6:8 --nodes 5": REFUSED,
    "--no-autoscale": plain,
    "--autoscale-hold 1": INEFFECTIVE,
    "--autoscale-cooldown 1": INEFFECTIVE,
    f"--shard-map {THREE}": lambda cluster: cluster.link.status()["layout"] and len(cluster.nodes("name")) == 3,
    f"--weights 1,2 --zones a --scatter-width 3 --shards 7 --shard-map {THREE}": INEFFECTIVE,
    "--no-shard-map": lambda cluster: not cluster.link.status()["layout"],
    "--data-dir {tmp}/elsewhere": lambda cluster: (cluster.run_dir.parent / "elsewhere/server1/format").exists(),
    "--data-dir {tmp}/elsewhere --durability none": INEFFECTIVE,
    "--durability disk": durable("disk"),
    "--durability process": durable("process"),
    "--durability none": lambda cluster: not any(cluster.nodes("disk")),
    "--secure": lambda cluster: cluster.secret,
    "--secret {tmp}/given.secret": lambda cluster: cluster.secret.endswith("given.secret"),
    "--no-direct": lambda cluster: "--no-direct" in cluster.command_line(cluster.processes()["nodes"][0]),
    "--log-level error": lambda cluster: "map version" not in (cluster.run_dir / "server1.log").read_text(),
    "--log-format json": lambda cluster: (cluster.run_dir / "server1.log").read_text().startswith("{"),
    "--print-logs": REFUSED,
    "--fresh": plain,
    "--restore": REFUSED,
    "--web": serves_page(),
    "--allow-changes": serves_page("--allow-changes"),
    "--allow-faults": serves_page("--allow-faults"),
    "--gateway": serves_redis_clients,
    "--gateway-port 0": serves_redis_clients,
    "--no-gateway --gateway-port 0": REFUSED,
    "--gateway-namespace {{redis}}": lambda cluster: (
        serves_redis_clients(cluster) and cluster.processes()["gateway"]["namespace"] == "{redis}"
    ),
    "--gateway-namespace {{redis": REFUSED,
    "--no-gateway --gateway-namespace shop": REFUSED,
    "--gateway-hold always": lambda cluster: "--hold=always" in cluster.command_line(cluster.processes()["gateway"]),
    "--no-gateway --gateway-hold always": REFUSED,
    "--backup-dir {tmp}/backups": makes_backup(1),
    "--backup-every 100ms --backup-dir {tmp}/backups": makes_backup(3),
    "--backup-every 1h": REFUSED,
    "--backup-keep 3": REFUSED,
    "--no-backup": lambda cluster: "backup" not in cluster.processes(),
    "--no-backup --backup-dir {tmp}/backups": REFUSED,
    "--on ssh:{tmp}/no-such-file": REFUSED,
    "--python python3": REFUSED,
    "--state etcd://127.0.0.1:1/name": REFUSED,
    "--cpus 1": REFUSED,
    "--mem 1G": REFUSED,
    "--time 1:00:00": REFUSED,
    "--partition main": REFUSED,
    "--options=-v": REFUSED,
    "--shards 7": lambda cluster: len(cluster.link.map().shards) == 7,
    "--scatter-width 2": limits_peers,
    "--scatter-width 1": REFUSED,
    "--heartbeat-ms 150": has(heartbeat_ms=150),
    "--heartbeat-ms 1000": REFUSED,
    "--round-trip-ms 50": has(round_trip_ms=50),
    "--round-trip-ms 500": REFUSED,
    "--suspect-ms 600": has(suspect_ms=600),
    "--dead-ms 30000": has(dead_ms=30_000),
    "--dead-ms 500": REFUSED,
    "--lease-ms 700": has(lease_ms=700),
    "--drift-margin 0.2": has(drift_margin=0.2),
    "--session-ttl-ms 600000": has(session_ttl_ms=600_000),
    "--session-ttl-ms 1000": REFUSED,
    "--tombstone-ms 0": has(tombstone_ms=0),
    "--timeout-limit-ms 20000": has(timeout_limit_ms=20_000),
    "--timeout-limit-ms 2000": INEFFECTIVE,
    "--key-limit-bytes 100": refuses(TooLarge, lambda kv: kv.put("k" * 101, 1)),
    "--value-limit-bytes 2000": refuses(TooLarge, lambda kv: kv.put("key", bytes(2001))),
    "--ack primary": has(ack="primary"),
    "--min-in-sync 3": has(min_in_sync=3),
    "--min-in-sync 4": REFUSED,
    "--fill-bytes-per-s 1MiB": has(fill_bytes_per_s=2**20),
    "--on-loss reset --min-in-sync 1": resets_lost_shards,  # only one node is left to take the writes
    "--loss-grace 1": INEFFECTIVE,
    "--memory-limit 2MiB": refuses(OutOfMemory, fill),
    "--eviction lru": INEFFECTIVE,
    "--eviction lru --memory-limit 2MiB": evicts,
    "--overflow disk": REFUSED,
    "--overflow disk --memory-limit 2MiB": lambda cluster: fill(cluster.kv) or cluster.kv.count() == 101,
    "--watch-history 1MiB": has(history_bytes=2**20),
}
"""Options -> what must follow: a refusal, a warning, or a check of the running cluster. `has` is for the settings
whose effects the scenarios and the simulator test.
"""
DEFAULTS = {
    *("--port 0", "--detach", "--run-dir {tmp}/run", "--durability disk"),
    *("--no-autoscale", "--no-shard-map", "--no-backup"),
}
"""Rows that ask for what every test here has anyway."""


def rows(outcome):
    return [pytest.param(row, id=row.replace(str(THREE), THREE.name)) for row in ROWS if outcome(ROWS[row])]


def words(row, tmp_path):
    write_secrets(str(tmp_path / "given.secret"), [Secret.new()], replace=True)
    return ["start", "--detach", "--port=0", f"--run-dir={tmp_path}/run", *row.format(tmp=tmp_path).split()]


@pytest.fixture
def pretend(monkeypatch, tmp_path):
    """Return a function that runs the command without a launcher, and returns its result and the launcher's spec."""

    def pretend(row, **more):
        specs = []
        status = {"manager": {"endpoint": "tcp://127.0.0.1:1", "pid": 1, "up": True}, "nodes": [], **more}
        monkeypatch.setattr(
            detached, "start_in_background", lambda spec, *_: specs.append(spec) or SimpleNamespace(status=status)
        )
        return invoke("launch", *words(row, tmp_path)), *specs

    return pretend


def test_every_option_has_a_row():
    first_words = {row.split()[0].partition("=")[0] for row in ROWS}
    assert [option.name for option in start.params if first_words.isdisjoint(option.opts + option.secondary_opts)] == []


@pytest.mark.parametrize("row", rows(lambda outcome: outcome == REFUSED))
def test_option_is_refused(row, tmp_path):
    result = invoke("launch", *words(row, tmp_path))
    if result.exit_code == 0:
        run("launch", "stop", f"--run-dir={tmp_path}/run")
    assert result.exit_code == 2
    check_wording(result.stderr.splitlines()[-1])


@pytest.mark.parametrize("row", rows(lambda outcome: outcome == INEFFECTIVE))
def test_option_without_effect_is_reported(row, pretend):
    result, _ = pretend(row)
    warnings = [line for line in result.stdout.splitlines() if line.startswith("Warning")]
    assert result.exit_code == 0
    assert any(row.split()[0] in line for line in warnings)
    check_wording("\n".join(warnings))


@pytest.mark.parametrize("row", rows(callable))
def test_option_reaches_the_launcher_without_a_warning(row, pretend):
    result, spec = pretend(row)
    assert (result.exit_code, "Warning" in result.stdout) == (0, False)
    assert (spec == pretend("")[1]) == (row in DEFAULTS)


def test_detached_start_fails_if_some_shards_are_not_served(pretend):
    result, _ = pretend("", lacks_data=True)
    assert (result.exit_code, "is ready" in result.stdout) == (3, False)


def test_detached_start_fails_if_too_few_nodes_run_for_a_write(tmp_path):
    options = "start", "--detach", "--port=0", "--nodes=3", "--shards=4", "--suspect-ms=2000", "--dead-ms=4000"
    here = {"ZKV_RUN_DIR": str(tmp_path / "run")}
    try:
        succeed("launch", *options, **here)
        succeed("launch", "stop", **here)
        for name in ("server2", "server3"):
            (tmp_path / "run/data" / name / "format").write_text("zkv node log 999\n")
        started = run("launch", *options, **here)
        assert (started.returncode, "is ready" in started.stdout) == (3, False), started.stdout + started.stderr
        assert "zkv launch restart NAME" in started.stdout
    finally:
        run("launch", "stop", **here)


def check_cluster(row, check, tmp_path):
    # A stall must not remove a node, so the timeout of a failure is the one setting that does not have its default.
    first, *rest = words(row, tmp_path)
    # The checks need keys that are spread over nodes. A row's own flags override these variables.
    layout = {} if "--shard-map" in rest else {"ZKV_NODES": "5", "ZKV_SHARDS": "1024"}
    try:
        succeed("launch", first, *as_flags(NO_FAILOVER), *rest, **layout)
        cluster = Started(tmp_path / "run")
        with cluster.kv, cluster.link:
            cluster.kv.put("key", 1)
            assert check(cluster)
    finally:
        run("launch", "stop", f"--run-dir={tmp_path}/run")


@pytest.mark.slow
@pytest.mark.parametrize("row", rows(callable))
def test_option_does_what_its_help_says(row, tmp_path):
    check_cluster(row, ROWS[row], tmp_path)


def test_on_loss_reset_works_with_the_default_durability(tmp_path):
    check_cluster("--on-loss reset --loss-grace 1 --nodes 2 --rep 1 --shards 8", resets_lost_shards, tmp_path)
