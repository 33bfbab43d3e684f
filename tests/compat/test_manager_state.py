"""Manager state of the releases opens or is migrated, and state of an unknown format is refused and left as it is."""

import json
import signal
import subprocess
import sys
import zlib
from base64 import b64decode
from contextlib import ExitStack

import msgpack
import pytest

from tests.compat import contents
from tests.compat.cases import last_is_essential
from tests.compat.manager_files import ANY_PORT, check_refused, files_in, pages_in, sql
from tests.compat.support import WAIT_S, cli, cli_json, copy_of, etcd_call, read_json, server, versions_with
from tests.process.support import succeed
from tests.support.processes import Children
from tests.support.services import missing, start_etcd, until
from zkv import Client
from zkv.core.manager.effects import Persist
from zkv.core.manager.state.election import head_of
from zkv.core.manager.state.pages import StatePages
from zkv.core.protocol.wire import pack_u64
from zkv.core.shardmap import DEAD, Shard

pytestmark = [pytest.mark.process, pytest.mark.every_commit]
needs_etcd = pytest.mark.skipif(bool(missing("etcd")), reason=str(missing("etcd")))
SQLITE_FIXTURES = [
    *last_is_essential(versions_with("manager"), ["manager"]),
    *last_is_essential(versions_with("run/data/manager"), ["run/data/manager"]),
]


@pytest.fixture
def format4(tmp_path):
    return copy_of("6c4b3b7", "manager", tmp_path)


def etcd_pages(version):
    keys = read_json(version, "etcd.json")["keys"]
    return {key.removeprefix("/zkv/test:"): b64decode(value) for key, value in keys.items()}


def with_format(page, number):
    return zlib.compress(msgpack.packb(msgpack.unpackb(zlib.decompress(page)) | {"format": number}))


def check_stored(stored, view):
    """Compare the state with what the release's own commands reported."""
    (status,), (shard_map,) = view["status"], view["map"]
    assert (f"{stored.cluster:016x}", stored.map.version) == (shard_map["cluster"], shard_map["map_version"])
    assert (stored.settings.shards, stored.settings.replicas) == (contents.SHARDS, 2)
    assert [(shard.epoch, list(map(stored.map.name_of, shard.replicas))) for shard in stored.map.shards] == [
        (shard["epoch"], shard["replicas"]) for shard in shard_map["shards"]
    ]
    assert {f"{boot:016x}": member[1:5] for boot, member in stored.map.members.items()} == {
        node["boot"]: (node["name"], node["endpoint"], node["zone"], node["weight"]) for node in status["nodes"]
    }
    events = [
        {"number": event.number, "time_ms": event.time_ms, "kind": event.kind, "text": event.text, **event.data}
        for event in stored.events
    ]
    assert view["events"]
    assert events[: len(view["events"])] == view["events"]


def check_manager(endpoint, view):
    shard_map = json.loads(succeed("admin", "map", "--json", "--manager", endpoint, f"--timeout={WAIT_S}"))
    assert (shard_map["cluster"], shard_map["shards"]) == (view["map"][0]["cluster"], view["map"][0]["shards"])


@pytest.mark.parametrize(("version", "name"), SQLITE_FIXTURES)
def test_sqlite_state_of_a_release_opens_exactly_and_again(version, name, tmp_path):
    directory = copy_of(version, name, tmp_path)
    pages = pages_in(directory)
    stored = StatePages(pages).stored
    check_stored(stored, read_json(version, "facts.json")["manager"])
    assert stored.settings.tombstone_ms == 70_000
    assert pages_in(directory) == pages
    assert list(files_in(directory)) == ["manager.sqlite"]


@pytest.mark.parametrize(
    ("release", "version"), [("9dc49daa", 0), ("e55a988b", 0), ("e4306bde", 0), ("94eaf29e", 0), ("f7ad89cb", 8)]
)
def test_state_of_a_release_keeps_its_cluster_version_and_is_rewritten_in_format_8(release, version):
    pages = StatePages(etcd_pages(release))
    assert pages.stored.cluster_version == version
    page = msgpack.unpackb(zlib.decompress(pages.write([Persist(None)])["cluster"]))
    assert (page["format"], page["cluster_version"]) == (8, version)


def test_manager_on_format_4_keeps_its_cluster(format4):
    with server("manager", "--state-dir", format4, ANY_PORT) as manager:
        check_manager(manager, read_json("6c4b3b7", "facts.json")["manager"])


@pytest.mark.slow
def test_cluster_of_format_4_serves_again_with_new_nodes(format4):
    view = read_json("6c4b3b7", "facts.json")["manager"]
    names = [node["name"] for node in view["status"][0]["nodes"]]
    with server("manager", "--state-dir", format4, ANY_PORT) as manager, ExitStack() as nodes:

        def is_accepted(*arguments):
            return cli("admin", *arguments, "--yes", "--manager", manager, status=None).returncode == 0

        # The nodes of that release kept their keys in memory only, so the shards are lost with them.
        for name in names:
            nodes.enter_context(server("node", "--name", name, "--manager", manager))
        boots = [node["boot"] for node in view["status"][0]["nodes"]]
        until(lambda: is_accepted("declare-dead", *boots), "the old nodes are declared dead")
        until(lambda: is_accepted("reset-shards", f"0-{contents.SHARDS - 1}"), "the lost shards are reset")
        with Client(manager, timeout_s=WAIT_S) as kv:
            kv.put("key", 1)
            assert kv.get("key") == 1
        assert cli_json("admin", "status", "--manager", manager)[0]["cluster"] == view["status"][0]["cluster"]


def test_migration_keeps_every_column_of_format_4(format4):
    (first,), (second,), (third,) = sql(format4, "SELECT boot FROM members ORDER BY boot")
    sql(format4, "UPDATE members SET state = ?, draining = 1 WHERE boot = ?", DEAD, third)
    boots = pack_u64([first]), pack_u64([second]), pack_u64([third])
    sql(format4, "REPLACE INTO shards VALUES (5, 9, 7, ?, ?, ?, 4, 0)", *boots)
    sql(format4, "UPDATE shards SET withheld = 1 WHERE number = 6")
    sql(format4, "INSERT INTO filled VALUES (5, ?)", second)
    meta = {"layout": '{"shards": []}', "resets": "3", "factors": '{"server2": 0.5}', "ports": "4001 4002"}
    for item in meta.items():
        sql(format4, "REPLACE INTO meta VALUES (?, ?)", *item)

    pages = pages_in(format4)

    stored = StatePages(pages).stored
    assert stored.map.shards[5] == Shard(9, 7, (first,), (second,), (third,), created_epoch=4, withheld=False)
    assert stored.map.shards[6].withheld is True
    assert (stored.map.members[third].state, stored.map.members[third].draining) == (DEAD, True)
    assert (stored.layout, stored.resets, stored.factors) == (meta["layout"], 3, {"server2": 0.5})
    assert stored.backfilled == {5: {second}}
    assert pages["ports"] == b"4001 4002"


def test_migration_of_format_4_without_a_cluster_gives_empty_state(format4):
    sql(format4, "DELETE FROM meta WHERE key != 'format'")
    assert pages_in(format4) == {}


def test_migration_of_format_4_before_formation_keeps_the_settings(format4):
    for statement in ("DELETE FROM shards", "DELETE FROM members", "REPLACE INTO meta VALUES ('version', '0')"):
        sql(format4, statement)
    stored = StatePages(pages_in(format4)).stored
    assert (stored.map.version, stored.map.shards, stored.settings.tombstone_ms) == (0, (), 70_000)


def test_format_4_beside_a_later_cluster_does_not_replace_that_cluster(format4):
    later = etcd_pages("af4916d")
    sql(format4, "CREATE TABLE pages (name TEXT PRIMARY KEY, version INTEGER, body BLOB)")
    for page in later.items():
        sql(format4, "INSERT INTO pages VALUES (?, 5, ?)", *page)
    assert pages_in(format4) == later
    assert len(sql(format4, "SELECT * FROM shards")) == contents.SHARDS


def test_format_4_with_a_missing_shard_is_set_aside_with_its_tables(format4):
    sql(format4, "DELETE FROM shards WHERE number = 3")
    damaged = files_in(format4)["manager.sqlite"]
    assert pages_in(format4) == {}
    assert files_in(format4)["manager.sqlite.damaged1"] == damaged


KILLED_AT_STATEMENT = """
import os, signal, sqlite3, sys
from zkv.runtime.manager.stores.sqlite import Sqlite

def connect(*arguments, real=sqlite3.connect, **options):
    db = real(*arguments, **options)
    db.set_trace_callback(lambda text: text.startswith(sys.argv[2]) and os.kill(os.getpid(), signal.SIGKILL))
    return db

sqlite3.connect = connect
Sqlite(sys.argv[1])
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize("statement", ["REPLACE", "DROP TABLE meta", "DROP TABLE events", "COMMIT", "after the last"])
def test_migration_killed_at_any_statement_leaves_one_whole_format(format4, statement):
    process = subprocess.run([sys.executable, "-c", KILLED_AT_STATEMENT, format4, statement], timeout=WAIT_S)
    assert process.returncode == -signal.SIGKILL
    tables = {name for (name,) in sql(format4, "SELECT name FROM sqlite_master WHERE type = 'table'")}
    assert tables == ({"pages"} if statement == "after the last" else {"meta", "members", "shards", "filled", "events"})
    check_stored(StatePages(pages_in(format4)).stored, read_json("6c4b3b7", "facts.json")["manager"])


@pytest.mark.parametrize("number", [3, 99])
def test_tables_of_another_format_are_refused_by_name_and_unchanged(format4, number):
    sql(format4, "REPLACE INTO meta VALUES ('format', ?)", number)
    check_refused(format4, f"format {number}")


def test_unknown_tables_are_refused_by_name_and_unchanged(tmp_path):
    (directory := tmp_path / "manager").mkdir()
    sql(directory, "CREATE TABLE future (body BLOB)")
    check_refused(directory, "future")


def test_pages_of_a_newer_format_are_refused_by_name_and_unchanged(tmp_path):
    directory = copy_of("af4916d", "run/data/manager", tmp_path)
    newer = with_format(pages_in(directory)["cluster"], 99)
    sql(directory, "UPDATE pages SET body = ? WHERE name = 'cluster'", newer)
    sql(directory, "UPDATE pages SET body = 'unreadable' WHERE name != 'cluster'")
    check_refused(directory, "format 99")


def test_start_on_newer_manager_state_is_refused_by_name_and_keeps_it(tmp_path):
    run_dir = copy_of("af4916d", "run", tmp_path)
    directory = run_dir / "data" / "manager"
    sql(directory, "UPDATE pages SET body = ? WHERE name = 'cluster'", with_format(pages_in(directory)["cluster"], 99))
    before = files_in(directory)
    assert "format 99" in cli("launch", "start", "--run-dir", run_dir, "--port", 0, "--detach", status=2).stderr
    assert files_in(directory) == before


@pytest.mark.parametrize("version", versions_with("etcd.json"))
def test_etcd_keys_of_a_release_read_exactly(version):
    pages = etcd_pages(version)
    check_stored(StatePages(pages).stored, read_json(version, "etcd.json")["manager"])
    assert len(head_of(pages).managers) == 1


@needs_etcd
@pytest.mark.parametrize("version", versions_with("etcd.json"))
def test_manager_on_etcd_keys_of_a_release_keeps_the_cluster(version):
    fixture = read_json(version, "etcd.json")
    with Children() as children:
        url, _ = start_etcd(children, 1)
        for key, value in fixture["keys"].items():
            etcd_call(url, "put", key=key.encode(), value=b64decode(value))
        with server("manager", "--state", url, ANY_PORT) as manager:
            check_manager(manager, fixture["manager"])


@needs_etcd
@pytest.mark.parametrize("head", [None, b"a newer head"], ids=["same head", "unreadable head"])
def test_etcd_keys_of_a_newer_format_are_refused_by_name_and_unchanged(head):
    pages = etcd_pages("af4916d")
    pages |= {"cluster": with_format(pages["cluster"], 99), "head": head or pages["head"]}
    with Children() as children:
        url, _ = start_etcd(children, 1)
        for name, body in pages.items():
            etcd_call(url, "put", key=f"/zkv/test:{name}".encode(), value=body)
        before = etcd_call(url, "range", key=b"\0", range_end=b"\0")["kvs"]
        assert "format 99" in cli("manager", "--state", url, ANY_PORT, "--founding", status=2).stderr
        assert etcd_call(url, "range", key=b"\0", range_end=b"\0")["kvs"] == before
