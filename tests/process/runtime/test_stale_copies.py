"""The data on any one surviving disk comes back by following the advice of `zkv status` (SAFETY 67)."""

import json
import re
import shutil
import subprocess
from itertools import product

import pytest

from tests.process.support import STEADY, WAIT_S, as_flags, command, environment, eventually, run, succeed
from tests.support.processes import free_ports
from zkv import Client, LocalCluster

NAMES = "a", "b", "c"
TIMINGS = STEADY | {"suspect_ms": 1000}
"""The manager probes the port of a suspect, which proves that a stopped node is dead."""


class Servers:
    """A manager and three nodes with a secret, started without a launcher."""

    def __init__(self, folder):
        self.folder, self.secret = folder, str(folder / "secret")
        self.manager = f"tcp://127.0.0.1:{free_ports(1)[0]}"
        self.variables = {"ZKV_MANAGER": self.manager, "ZKV_SECRET_FILE": self.secret}
        self.running = {}
        succeed("admin", "secret", "new", self.secret)

    def spawn(self, name, *words):
        with (self.folder / f"{name}.log").open("a") as log:
            self.running[name] = subprocess.Popen(
                command(*words), env=environment(**self.variables), stdout=log, stderr=log
            )

    def start(self, name):
        self.spawn(name, "node", "--name", name, "--bind", "tcp://127.0.0.1:0", "--data-dir", str(self.folder / name))

    def stop(self, name):
        self.running[name].terminate()
        self.running[name].wait(WAIT_S)
        self.await_status(lambda status: all(n["state"] == "dead" for n in status["nodes"] if n["name"] == name))

    def admin(self, *words):
        return run("admin", *words, **self.variables)

    def await_status(self, holds):
        def look():
            done = self.admin("status", "--json")
            return done.returncode == 0 and holds(json.loads(done.stdout))

        eventually(look, "the expected status")

    def follow_advice(self):
        """Run the admin commands that the status advises. Return whether all shards are served."""
        text = self.admin("status").stdout
        for advised in re.findall(r"what to do: .*`zkv admin ([^`]+)`", text):
            self.admin(*advised.split(), "--yes")
        return text.startswith(("degraded", "healthy"))

    def client(self):
        return Client(self.manager, secret=self.secret, timeout_s=WAIT_S)


@pytest.fixture
def servers(tmp_path):
    servers = Servers(tmp_path)
    try:
        options = "--nodes", "3", "--shards", "16", "--founding", "--in-memory", *as_flags(TIMINGS)
        options += ("--min-in-sync=1",)  # the tests write until the last node stops
        servers.spawn("manager", "manager", "--bind", servers.manager, *options)
        for name in NAMES:
            servers.start(name)
        servers.await_status(lambda status: status["health"] == "healthy")
        yield servers
    finally:
        for process in servers.running.values():
            process.kill()
            process.wait()


def test_adoption_protects_the_backup_that_has_the_lost_writes(servers, tmp_path):
    back_up = "backup", f"--backup-dir={tmp_path / 'backups'}", "--backup-keep=1"
    servers.stop("a")
    servers.stop("b")
    assert servers.admin(*back_up).returncode == 0
    (first,) = tmp_path.glob("backups/*.zkv")
    servers.stop("c")
    servers.start("a")
    eventually(servers.follow_advice, "all shards are served")
    assert [servers.admin(*back_up).returncode for _ in range(2)] == [0, 0]
    assert (first.exists(), len(list(tmp_path.glob("backups/*.zkv")))) == (True, 2)


@pytest.mark.parametrize(
    ("order", "survivor"),
    [
        pytest.param("".join(order), name, marks=() if (order, name) == (NAMES, "b") else pytest.mark.slow)
        for order, name in product((NAMES, NAMES[::-1]), NAMES)  # the nodes differ only in their names
    ],
)
def test_all_data_on_the_surviving_disk_comes_back(servers, order, survivor):
    with servers.client() as kv:
        for name in order:
            kv.mput({f"key:{name}:{number}": number for number in range(200)})
            kv.delete(f"key:{name}:0")
            kv.append("log", name * 2000)
            kv.hash("hash")[name] = 1
            kv.queue("jobs").put(name)
            kv.put("session", name, ttl_s=3600)
            servers.stop(name)
    for name in set(NAMES) - {survivor}:
        shutil.rmtree(servers.folder / name)
    servers.start(survivor)
    eventually(servers.follow_advice, "all shards are served")

    rounds = list(order[: order.index(survivor) + 1])
    with servers.client() as kv:
        assert {key: kv.get(key) for key in kv.keys("key:")} == {
            f"key:{name}:{n}": n for name in rounds for n in range(1, 200)
        }
        assert kv.get("log") == "".join(name * 2000 for name in rounds)
        assert dict(kv.hash("hash").items()) == dict.fromkeys(rounds, 1)
        assert [job.value for job in iter(lambda: kv.queue("jobs").take(timeout_s=0), None)] == rounds
        assert (kv.get("session"), kv.ttl("session") > 0) == (survivor, True)


@pytest.mark.slow
def test_full_node_without_wal_keeps_the_last_copy_of_a_shard(tmp_path):
    layout = tmp_path / "map.json"
    layout.write_text(
        json.dumps({"nodes": ["server1", "server2"], "shards": {"0": ["server2", "server1"], "1": ["server1"]}})
    )
    value, keys = bytes(50_000), [f"key{number}" for number in range(200)]
    options = {"shard_map": layout, "memory_limit": "1MiB", "suspect_ms": 1000, "dead_ms": 3000}
    with LocalCluster(**options) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        shared = [key for key in keys if kv.locate(key) == "server2"][:10]
        own = [key for key in keys if kv.locate(key) == "server1"]
        kv.mput(dict.fromkeys(shared, value))
        cluster.pause("server1")
        kv.put(shared[0], value)  # returns when server1 is out of sync
        cluster.kill("server2")
        cluster.resume("server1")
        for key in own[:15]:  # together with the stale copy, these exceed the limit
            kv.put(key, value)
        eventually(lambda: "adopt" in run("admin", "status", "--manager", cluster.manager).stdout, "a copy is offered")
        succeed("admin", "adopt-shards", "--all-lost", "--yes", "--manager", cluster.manager)
        assert kv.mget(shared) == [value] * len(shared)
