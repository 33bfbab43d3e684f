"""Today's code opens the dumps, run directories and secrets that releases wrote, and finds exactly their contents."""

import re
import time
from contextlib import contextmanager

import numpy as np
import pytest

from tests.compat import contents
from tests.compat.releases import RELEASES
from tests.compat.support import FIXTURES, WAIT_S, cli, cli_json, copy_of, read_json, versions_with
from zkv import Client, LocalCluster, SettingError, TimedOut
from zkv.codecs import PickleCodec
from zkv.launcher.remote.data_locations import DataLocations
from zkv.launcher.spec import Remote
from zkv.runtime.transport.secret import read_secrets

pytestmark = pytest.mark.process


def exactly(value):
    """Return a form in which 1, 1.0 and True differ, as do time zones, dtypes and the orders of dictionary keys."""
    if isinstance(value, np.ndarray | np.generic):
        return type(value), value.dtype.str, value.shape, value.tobytes()
    return type(value), repr(value), value


def check_values(kv, facts):
    expected = contents.BASIC_VALUES | contents.EDITED_VALUES | (contents.extended_values() if "jobs" in facts else {})
    keys = {key for prefix in ("", b"") for key in kv.keys(prefix) if key[:4] != "zkv:"}
    assert {key: exactly(kv.get(key)) for key in keys} == {key: exactly(value) for key, value in expected.items()}
    assert kv.ttl("persisted") == kv.ttl("str")
    assert time.time() + kv.ttl("expiring") == pytest.approx(facts["expires_at_s"], abs=WAIT_S)


def check_lock(kv, facts):
    with pytest.raises(TimedOut):
        kv.lock("held").acquire(0)
    assert kv.delete("zkv:lock:held")
    assert kv.lock("held").acquire(0) > facts["lock_token"]


def check_cache(kv):
    function = kv.cached(60, name="function")(lambda a, b, c: "computed again")
    assert function(*contents.CACHED_ARGUMENTS) == contents.CACHED_RESULT


def check_queue(kv, ids):
    queue = kv.queue("jobs")
    assert queue.counts() == {"ready": 4, "delayed": 1, "taken": 1, "dead": 1}
    jobs = [queue.take(WAIT_S) for _ in range(4)]
    assert [(job.id, job.value, job.tries) for job in jobs] == [
        (ids["urgent"], "urgent", 1),
        (ids["ready"], {"page": 1}, 1),
        (ids["long"], contents.LONG_JOB, 1),
        (ids["abandoned"], "abandoned", 2),
    ]
    assert queue.done(*jobs) == 4
    (dead,) = queue.dead()
    assert (dead.id, dead.value, dead.tries) == (ids["dead"], "dead", 1)
    assert queue.revive(dead) == 1
    assert queue.counts() == {"ready": 1, "delayed": 1, "taken": 1, "dead": 0}


def check_everything(kv, facts):
    check_values(kv, facts)
    check_lock(kv, facts)
    if "jobs" in facts:
        check_cache(kv)
        check_queue(kv, facts["jobs"])


@contextmanager
def launched(run_dir):
    cli("launch", "start", "--run-dir", run_dir, "--port", 0, "--detach")
    try:
        yield cli_json("launch", "status", "--run-dir", run_dir)[0]["manager"]["endpoint"]
    finally:
        cli("launch", "stop", "--run-dir", run_dir, "--yes")


def test_fixtures_exist_for_every_release():
    assert set(versions_with("dump.zkv")) == set(versions_with("interface.json")) >= set(RELEASES)
    assert "6c4b3b7" in versions_with("manager/manager.sqlite")
    for name in ("run/data/secret", "etcd.json", "places.json"):
        assert "af4916d" in versions_with(name)


@pytest.mark.parametrize("version", versions_with("dump.zkv"))
def test_dump_of_a_release_loads_with_exact_contents(version):
    with LocalCluster(1, 1, shards=64) as cluster, cluster.client(codec=PickleCodec(), timeout_s=WAIT_S) as kv:
        cli("admin", "load", FIXTURES / version / "dump.zkv", "--manager", cluster.manager)
        check_everything(kv, read_json(version, "facts.json"))


@pytest.mark.parametrize("has_manager_state", [True, False])
@pytest.mark.parametrize("version", versions_with("run"))
def test_run_directory_of_a_release_starts_with_exact_contents(version, has_manager_state, tmp_path, monkeypatch):
    run_dir, facts = copy_of(version, "run", tmp_path), read_json(version, "facts.json")
    secret = run_dir / "data" / "secret"
    monkeypatch.setenv("ZKV_RUN_DIR", str(run_dir))
    if not has_manager_state:  # the WAL alone must be enough
        (run_dir / "data" / "manager" / "manager.sqlite").unlink()

    def identity(status):
        nodes = [(node["name"], node["zone"], node["weight"]) for node in status["nodes"] if node["state"] == "up"]
        return status["cluster"], status["shards"], status["replicas"], status["resets"], nodes

    with launched(run_dir) as manager, Client(manager, secret=secret, codec=PickleCodec(), timeout_s=WAIT_S) as kv:
        check_everything(kv, facts)
        assert kv.entry("overwritten").version == facts["version"]
        assert kv.put("overwritten", "third").version > facts["version"]
        assert identity(cli_json("admin", "status")[0]) == identity(facts["manager"]["status"][0])
    assert secret.read_bytes() == (FIXTURES / version / "run/data/secret").read_bytes()


@pytest.mark.parametrize("version", versions_with("client-secret"))
def test_client_secret_of_a_release_opens_a_cluster_with_its_member_secret(version, tmp_path):
    client_secret = tmp_path / "client"
    client_secret.touch(0o600)
    client_secret.write_bytes((FIXTURES / version / "client-secret").read_bytes())
    with (
        LocalCluster(1, 1, shards=8, secret=copy_of(version, "run", tmp_path) / "data" / "secret") as cluster,
        Client(cluster.manager, secret=client_secret, timeout_s=WAIT_S) as kv,
    ):
        kv.put("key", 1)
        assert kv.get("key") == 1


@pytest.mark.parametrize("version", versions_with("places.json"))
def test_places_of_a_release_read_exactly(version):
    places = DataLocations.read(FIXTURES / version)
    assert places.remote._replace(options=list(places.remote.options)) == Remote(
        "ssh:/etc/zkv/hosts", "/opt/zkv/bin/python", "", "/srv/zkv", ["-i", "key"]
    )
    assert places.directory == "/srv/zkv/0a1b2c3d"
    assert places.hosts == {"server1": "host1", "server2": "host2"}
    assert places.retired == ["/srv/zkv/99887766"]


def test_load_of_newer_dump_format_is_refused_by_name_and_stores_nothing(tmp_path):
    dump = bytearray((FIXTURES / "af4916d" / "dump.zkv").read_bytes())
    dump[8] = 99  # the format number follows the signature
    (tmp_path / "newer.zkv").write_bytes(dump)
    with LocalCluster(1, 1, shards=8) as cluster, cluster.client() as kv:
        refusal = cli("admin", "load", tmp_path / "newer.zkv", "--manager", cluster.manager, status=2)
        assert "format 99" in refusal.stderr
        assert kv.count() == 0
    assert (tmp_path / "newer.zkv").read_bytes() == dump


@pytest.mark.parametrize("lines", ["{newer}", "{current}{newer}", "{newer}{current}", "zkv2 other layout\n"])
def test_secret_with_a_line_of_newer_format_is_refused_by_name(lines, tmp_path):
    secret = copy_of("af4916d", "run", tmp_path) / "data" / "secret"
    current = secret.read_text()
    secret.write_text(lines.format(current=current, newer=current.replace("zkv1", "zkv2")))
    with pytest.raises(SettingError, match="format zkv2") as refusal:
        read_secrets(str(secret))
    assert not re.search("[0-9a-f]{64}", str(refusal.value))


def test_start_with_newer_secret_format_is_refused_and_keeps_the_secret(tmp_path):
    run_dir = copy_of("af4916d", "run", tmp_path)
    secret = run_dir / "data" / "secret"
    newer = secret.read_text().replace("zkv1", "zkv2")
    secret.write_text(newer)
    assert "format zkv2" in cli("launch", "start", "--run-dir", run_dir, "--port", 0, "--detach", status=2).stderr
    assert secret.read_text() == newer
