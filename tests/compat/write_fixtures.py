"""Writes the fixtures of one version of zkv into `fixtures/NAME`.

    python -m tests.compat.write_fixtures COMMIT               a commit; NAME is COMMIT
    python -m tests.compat.write_fixtures --working-tree NAME  the working tree

The script runs itself again with that version first on the module path, so that version writes every file. It refuses
to replace existing fixtures.
"""

import argparse
import json
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import zlib
from base64 import b64decode
from contextlib import chdir, closing
from pathlib import Path

import msgpack

from tests.compat import (
    attribute_data,
    chain_data,
    contents,
    cutover_data,
    gateway_data,
    outage_data,
    schedule_data,
    subclass_data,
    tenant_data,
    wal_contents,
    write_data_types,
)
from tests.compat.releases import ROOT, extract
from tests.compat.support import (
    FIXTURES,
    WAIT_S,
    cli,
    cli_json,
    etcd_call,
    server,
    set_last_data_dir,
    set_origin,
    write_json,
)
from tests.support.processes import Children
from tests.support.services import start_etcd
from zkv import Client, LocalCluster
from zkv.codecs import PickleCodec
from zkv.launcher.remote.data_locations import DataLocations
from zkv.launcher.spec import Remote

NO_ZEROS = {"durability": "process"}
"""Keeps the fixture of a killed cluster small, because a WAL that is synced ends with many zeros."""


def store_values(kv):
    """Store values, the results of every kind of write, and a held lock. Return the facts that differ between runs."""
    for key, value in contents.BASIC_VALUES.items():
        kv.put(key, value)
    kv.put("overwritten", "first")
    kv.put("overwritten", "second")
    kv.incr("counter", 2)
    kv.incr("counter", 3)
    kv.put("appended", "one")
    kv.append("appended", "two")
    kv.put("deleted", 1)
    kv.delete("deleted")
    kv.put("persisted", 1, ttl_s=100)
    kv.persist("persisted")
    kv.put("expiring", "later", ttl_s=contents.LONG_S)
    return {"expires_at_s": time.time() + contents.LONG_S, "lock_token": kv.lock("held", contents.LONG_S).acquire()}


def store_recipes(kv):
    """Store the extended value types, a cached result, and a queue with a job in every state. Return the job ids."""
    for key, value in contents.extended_values().items():
        kv.put(key, value)
    kv.cached(contents.LONG_S, name="function")(lambda a, b, c: contents.CACHED_RESULT)(*contents.CACHED_ARGUMENTS)

    ids = {}
    queue = kv.queue("jobs", hide_s=contents.LONG_S)
    queue.put("done")
    queue.done(queue.take())
    ids["taken"] = queue.put("taken")
    queue.take()
    single_attempt = kv.queue("jobs", tries=1)
    ids["dead"] = single_attempt.put("dead")
    single_attempt.release(single_attempt.take())
    ids["abandoned"] = queue.put("abandoned", priority=-1)
    kv.queue("jobs", hide_s=1).take()
    ids["delayed"] = queue.put("delayed", delay_s=contents.LONG_S)
    ids["ready"] = queue.put({"page": 1})
    ids["long"] = queue.put(contents.LONG_JOB)
    ids["urgent"] = queue.put("urgent", priority=5)
    return ids


def manager_view(endpoint):
    """Return the manager's state as this version's own commands report it."""
    return {name: cli_json("admin", name, "--manager", endpoint) for name in ("status", "map", "events")}


def write_cluster(target, scratch):
    """Write a dump, an export and the run directory of a cluster that has replaced a node."""
    run_dir = scratch / "run"
    options = {"secure": True, "data_dir": run_dir / "data", "shards": contents.SHARDS, "tombstone_ms": 70_000}
    options |= {"zones": ["a", "b", "c"], "weights": [1, 1, 2], **NO_ZEROS}
    with LocalCluster(3, 2, run_dir=run_dir, manager_restart=False, **options) as cluster:
        os.environ["ZKV_SECRET_FILE"] = str(run_dir / "data" / "secret")
        with cluster.client(codec=PickleCodec()) as kv:
            facts = store_values(kv)
            # These precede the move, so that the WALs have both written and backfilled collections.
            write_data_types.store_collections(kv)
            facts["sets"] = True
            write_data_types.store_sets_and_gaps(kv)
            facts["streams"] = write_data_types.store_streams(kv)
            write_data_types.store_delayed_jobs(kv)
            cluster.add()
            cluster.drain("server1")
            cluster.wait_healthy()
            facts["jobs"] = store_recipes(kv)
            write_data_types.store_suffixes(kv)
            facts["retries"] = write_data_types.store_retries(kv)
            with cluster.client(namespace=contents.NAMESPACE) as shop:
                write_data_types.store_namespace(shop)
            with gateway_data.connected(cluster.manager, cluster.secret) as ask:
                facts["gateway"] = gateway_data.store(ask)
            facts["version"] = kv.entry("overwritten").version
            kv.put("expired", "soon", ttl_s=2)
        cli("admin", "dump", target / "dump.zkv", "--manager", cluster.manager)
        facts["manager"] = manager_view(cluster.manager)
        cli("client", "export", target / "export.jsonl", "--manager", cluster.manager)
        pids = running_servers(run_dir)
        write_data_types.leave_transactions_open(cluster)
        crash(pids)  # during a stop, the nodes would resolve the transactions
    cli("admin", "secret", "client", target / "client-secret")
    del os.environ["ZKV_SECRET_FILE"]
    copy_run_directory(run_dir, target)
    found = wal_contents.open_transactions(target / "run")
    expected = wal_contents.OPEN_TRANSACTIONS, wal_contents.OPEN_TRANSACTIONS[1:]  # the home may finish an intent
    assert found in expected, f"the nodes have resolved a transaction, so try again: {found}"
    write_json(target / "facts.json", facts)


def write_users(target, scratch):
    """Write a run directory with users, a removal and no shared secrets, and the files of its clients."""
    run_dir = scratch / "users"
    target.mkdir()
    with LocalCluster(2, 2, shards=4, secure=True, run_dir=run_dir, data_dir=run_dir / "data") as cluster:
        shutil.copy(cluster.add_user("shop", write="shop"), target / "removed.secret")
        cluster.remove_user("shop")
        shutil.copy(cluster.add_user("shop", write=["shop", ""], read="catalog"), target / "shop.secret")
        with cluster.client(secret=target / "shop.secret", namespace="shop") as shop:
            shop.put("cart", "lamp")
        cli("admin", "secret", "client", target / "shared.secret", "--secret", cluster.secret)
        with cluster._users() as users:
            users.set_shared_secrets(on=False)
    copy_run_directory(run_dir, target)
    set_origin(target / "run/data/plan.json", "/srv/zkv/data", 1, "host1")


def write_tenants(target, scratch):
    """Write a run directory with quotas and a grant in braces, its dump, its export and its backups."""
    run_dir = scratch / "tenants"
    target.mkdir()
    with LocalCluster(2, 2, shards=4, secure=True, run_dir=run_dir, data_dir=run_dir / "data") as cluster:
        flags = "--manager", cluster.manager, "--secret", cluster.secret
        shutil.copy(cluster.add_user("shop", write=tenant_data.IN_BRACES), target / "shop.secret")
        for name, (quota, eviction) in tenant_data.POLICIES.items():
            cluster.set_namespace(name, quota=quota, eviction=eviction)
        tenant_data.store(cluster.client)
        cli("admin", "dump", target / "dump.zkv", *flags)
        cli("client", "export", target / "export.jsonl", *flags)

        backup = "admin", "backup", "--backup-dir=backups", "--name=host1:/srv/backups", *flags
        scheduled = "--backup-every=1d", "--once"
        with chdir(target):
            with cluster.client(namespace="lost") as lost:
                lost.mput(dict.fromkeys(map(str, range(2000)), 1))
                cli(*backup, *scheduled)  # the loss that follows protects this one
                lost.flush("")
            for options in (scheduled, scheduled, ()):
                cli(*backup, *options)
        facts = {"namespaces": cli_json("admin", "namespace", "list", *flags)}
    write_json(target / "facts.json", facts)
    copy_run_directory(run_dir, target)
    set_origin(target / "run/data/plan.json", "/srv/zkv/data", 1, "host1")


def write_outage(target, scratch):
    """Write a run directory with stale copies and missing nodes, and files with `outage_data`."""
    run_dir = scratch / "outage"
    target.mkdir()
    with LocalCluster(3, 2, shards=4, run_dir=run_dir, data_dir=run_dir / "data", **NO_ZEROS) as cluster:
        flags = "--manager", cluster.manager

        def await_status(holds):
            deadline_s = time.monotonic() + 3 * WAIT_S
            while not holds(status := cli_json("admin", "status", *flags)[0]):
                assert time.monotonic() < deadline_s, status
                time.sleep(1)
            return status

        def kill(name):
            cluster.kill(name)
            await_status(lambda status: (name, "dead") in [(node["name"], node["state"]) for node in status["nodes"]])

        with cluster.client(timeout_s=WAIT_S) as kv:
            outage_data.store(kv)
            cli("admin", "dump", target / "dump.zkv", *flags)
            cli("client", "export", target / "export.jsonl", *flags)
            with chdir(target):
                cli("admin", "backup", "--backup-dir=backups", "--name=host1:/srv/backups", *flags)
            kill("server3")  # after a minute it leaves the map, and only the list of missing nodes has it
            await_status(lambda status: len(status["nodes"]) == 2 and status["health"] == "healthy")
            kill("server1")
            kv.put("newer", 1)
        kill("server2")
        cli("launch", "restart", "server1", "--run-dir", run_dir)
        status = await_status(lambda status: "stale_copies" in status)
    write_json(target / "facts.json", {name: status[name] for name in ("missing_nodes", "stale_copies")})
    copy_run_directory(run_dir, target)
    set_origin(target / "run/data/plan.json", "/srv/zkv/data", 1, "host1")


def write_catch_up(target, scratch):
    """Write the WAL of server1, which has returned and was sent only what it had missed."""
    run_dir = scratch / "catch-up"
    places = {"run_dir": run_dir, "data_dir": run_dir / "data"}
    with LocalCluster(2, 2, shards=2, manager_restart=False, **places, **NO_ZEROS) as cluster:
        with cluster.client(timeout_s=WAIT_S) as kv:
            kv.mput(dict.fromkeys(("kept", "changed", "deleted"), "old"))
            cluster.kill("server1")
            kv.mput({"changed": "new", "added": "new"})
            kv.delete("deleted")
            cli("launch", "restart", "server1", "--run-dir", run_dir)
            cluster.wait_healthy(WAIT_S)
            kv.hash("freed").update({f"field{number}": number for number in range(600)})
            kv.delete("freed")
            time.sleep(3)  # the nodes delete its members as a range
        cluster.kill("manager", "server1", "server2")  # a stop could rewrite the WALs
    copy_run_directory(run_dir, target)
    set_origin(target / "run/data/plan.json", "/srv/zkv/data", 1, "host1")


def write_resharded(target, scratch):
    """Write a resharded directory that `last-start.json` names, and files with `attribute_data`."""
    run_dir = scratch / "resharded"
    target.mkdir()
    places = {"run_dir": run_dir, "data_dir": run_dir / "disk"}
    with (
        LocalCluster(2, 2, shards=1, secure=True, **places) as cluster,
        cluster.client(timeout_s=WAIT_S, codec=PickleCodec()) as kv,
    ):
        attribute_data.store(kv)
        lock = kv.lock("released")
        facts = {"token_before_resharding": lock.acquire()}
        lock.release()
    with LocalCluster(shards=4, reshard=True, **places) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        flags = "--manager", cluster.manager, "--secret", cluster.secret
        for _ in range(10):  # with this much history, the stop rewrites the WALs
            kv.put("deleted", bytes(100_000))
        kv.delete("deleted")
        cli("admin", "dump", target / "dump.zkv", *flags)
        cli("client", "export", target / "export.jsonl", *flags)
        facts["version"] = kv.entry("dataclass").version
        facts["cluster"] = cli_json("admin", "status", *flags)[0]["cluster"]
    write_json(target / "facts.json", facts)
    copy_run_directory(run_dir, target, "disk")
    set_origin(target / "run/disk/plan.json", "/srv/zkv/disk", 1, "host1")
    set_last_data_dir(target / "run", "/srv/zkv/disk")


def write_schedules(target, scratch):
    """Write a run directory and files with the periodic jobs of `schedule_data`."""
    run_dir = scratch / "schedules"
    target.mkdir()
    with LocalCluster(2, 2, shards=4, run_dir=run_dir, data_dir=run_dir / "data") as cluster:
        schedule_data.advance(cluster.manager)
        with cluster.client(timeout_s=WAIT_S, namespace=schedule_data.NAMESPACE) as kv:
            write_json(target / "facts.json", schedule_data.state_of(kv))
        cli("admin", "dump", target / "dump.zkv", "--manager", cluster.manager)
        cli("client", "export", target / "export.jsonl", "--manager", cluster.manager)
    copy_run_directory(run_dir, target)
    set_origin(target / "run/data/plan.json", "/srv/zkv/data", 1, "host1")


def write_default(target, scratch):
    """Write the run directory of `zkv start` without options after a crash, and its dump and export."""
    run_dir = scratch / "default"
    target.mkdir()
    cli("launch", "start", "--run-dir", run_dir, "--port=0", "--detach")
    try:
        record = json.loads((run_dir / "cluster.json").read_bytes())
        manager, secret = record["manager"]["endpoint"], run_dir / "data/secret"
        flags = f"--manager={manager}", f"--secret={secret}"
        with Client(manager, WAIT_S, secret=secret) as kv:
            subclass_data.store(kv)
        cutover_data.store(*flags)
        with Client(manager, WAIT_S, secret=secret, namespace=contents.NAMESPACE) as shop:
            shop.mput({"debit": 100, "credit": 100})
            shop.transact(lambda tx: (tx.incr("debit", -10), tx.incr("credit", 10), tx.deque("log").append(10)))
            facts = {"version": shop.put("last", "acknowledged").version}
        cli("admin", "dump", target / "dump.zkv", *flags)
        cli("client", "export", target / "export.jsonl", *flags)
        facts["cluster"] = cli_json("admin", "status", *flags)[0]["cluster"]
        crash([*running_servers(run_dir), record["supervisor"]["pid"]])  # a stop would remove the zeros of each WAL
    finally:
        cli("launch", "stop", "--run-dir", run_dir, status=None)
    write_json(target / "facts.json", facts)
    copy_run_directory(run_dir, target)
    set_origin(target / "run/data/plan.json", "/srv/zkv/data", 1, "host1")


def running_servers(run_dir):
    """Return the pids of the manager and the nodes that are up."""
    record = json.loads((run_dir / "cluster.json").read_bytes())
    return [server["pid"] for server in (record["manager"], *record["nodes"]) if server["up"]]


def crash(pids):
    """Kill processes before any of them can react to the death of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)


def write_chain(target, scratch):
    """Write a directory with the points of `chain_data`, and the undo files of a namespace and of all keys."""
    target.mkdir()
    with (
        LocalCluster(1, run_dir=scratch / "chain") as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
        cluster.client(timeout_s=WAIT_S, namespace=contents.NAMESPACE) as shop,
        chdir(target),
    ):
        flags = "--manager", cluster.manager
        schedule = "--backup-dir=backups", "--name=host1:/srv/backups", "--backup-every=1m", "--once"
        for step, expected in zip(chain_data.STEPS, chain_data.POINTS.values(), strict=True):
            step(kv, shop)
            assert [chain_data.state_of(kv), chain_data.state_of(shop)] == list(expected.values())
            cli("admin", "backup", *schedule, *flags)
        for scope in ([], ["--namespace", contents.NAMESPACE]):
            chain_data.damage(kv, shop)
            cli("admin", "restore", "backups", "--point=2", "--yes", *scope, *flags)
    assert len(list(target.glob("backups/*.zkv-increment"))) == len(chain_data.STEPS) - 1


def copy_run_directory(run_dir, target, data_name="data"):
    shutil.copytree(run_dir / data_name, target / "run" / data_name)
    for file in (run_dir / "lock", *run_dir.glob("last-start.json")):
        shutil.copy(file, target / "run")
    for lock in target.glob("run/*/server*/lock"):
        lock.unlink()  # it holds an inode number and the machine's boot id


def write_etcd(target):
    """Write the keys that a manager stores in etcd."""
    with Children() as children:
        url, _ = start_etcd(children, 1)
        flags = ["--bind=tcp://127.0.0.1:0", "--nodes=2", "--replicas=2", f"--shards={contents.SHARDS}", "--founding"]
        with (
            server("manager", "--state", url, *flags) as manager,
            server("node", "--name=server1", "--manager", manager),
            server("node", "--name=server2", "--manager", manager),
            Client(manager, timeout_s=60) as kv,
        ):
            kv.count()  # returns when every shard is served
            view = manager_view(manager)
            rows = etcd_call(url, "range", key=b"\0", range_end=b"\0")["kvs"]
    keys = {b64decode(row["key"]).decode(): row["value"] for row in rows}
    write_json(target / "etcd.json", {"keys": keys, "manager": view})


def write_places(target):
    remote = Remote("ssh:/etc/zkv/hosts", "/opt/zkv/bin/python", "", "/srv/zkv", ["-i", "key"])
    DataLocations(remote, "0a1b2c3d", {"server1": "host1", "server2": "host2"}, ["/srv/zkv/99887766"]).write(target)


def hide_backup_directory(state_dir, target):
    """Replace the path of `target` in the manager's compressed reports of backups with another of the same length."""
    path = os.fsencode(target)
    query = "SELECT name, body FROM pages WHERE name = 'cluster' OR name LIKE 'events/%'"
    with closing(sqlite3.connect(state_dir / "manager.sqlite")) as db:
        with db:
            for name, body in db.execute(query).fetchall():
                if path in (page := zlib.decompress(body)):
                    hidden = page.replace(path, b"/srv/zkv".ljust(len(path), b"_"))
                    db.execute("UPDATE pages SET body = ? WHERE name = ?", (zlib.compress(hidden), name))
        db.execute("VACUUM")


def check_anonymous(target, scratch):
    """Fail if a file names this machine or one of its directories."""
    host = socket.gethostname()  # it may be a common word, so only a whole string of JSON or MessagePack counts
    names = (*map(os.fsencode, (scratch, ROOT, sys.prefix, f'"{host}"')), msgpack.packb(host))
    for path in filter(Path.is_file, target.rglob("*")):
        for name in names:
            assert name not in path.read_bytes(), f"{path.relative_to(target)} contains {name}"


def write_all(target):
    with tempfile.TemporaryDirectory() as scratch:
        write_cluster(target, Path(scratch))
        write_default(target / "default", Path(scratch))
        write_chain(target / "chain", Path(scratch))
        write_users(target / "users", Path(scratch))
        write_tenants(target / "tenants", Path(scratch))
        write_outage(target / "outage", Path(scratch))
        write_catch_up(target / "catch-up", Path(scratch))
        write_resharded(target / "resharded", Path(scratch))
        write_schedules(target / "schedules", Path(scratch))
    write_etcd(target)
    write_places(target)
    for name in ("places.json", "run/data/plan.json"):
        set_origin(target / name, "/srv/zkv/data", 1, "host1")
    for name in ("tenants", "outage"):
        hide_backup_directory(target / name / "run/data/manager", target)
    check_anonymous(target, scratch)


def environment_for(source, home):
    """Return an environment that imports zkv from `source`, and in which no cluster of the developer is found."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZKV_")}
    environment["SLURMD_NODENAME"] = "host1"  # nodes record the name of their host, and prefer this to the real one
    return environment | {"PYTHONPATH": f"{source}{os.pathsep}{ROOT}", "HOME": str(home)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name", metavar="COMMIT|NAME")
    parser.add_argument("--working-tree", action="store_true", help="use the working tree instead of a commit")
    parser.add_argument("--into", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.into:
        write_all(arguments.into)
        return
    target = FIXTURES / arguments.name
    if target.exists():
        parser.error(f"{target} exists: choose another name")
    with tempfile.TemporaryDirectory() as scratch:
        source = ROOT if arguments.working_tree else extract(arguments.name, Path(scratch, "source"))
        written = Path(scratch, "fixtures")
        written.mkdir()
        command = [sys.executable, "-P", "-m", __spec__.name, arguments.name, "--into", written]
        subprocess.run(command, env=environment_for(source, scratch), check=True)
        shutil.copytree(written, target)


if __name__ == "__main__":
    main()
