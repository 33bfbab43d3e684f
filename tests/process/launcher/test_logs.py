"""The options for logs reach every process, and whatever reads the logs understands them."""

import asyncio
import json
import logging
import socket
import subprocess
from urllib.parse import urlsplit

import pytest

from tests.process.support import STEADY, WAIT_S, command, environment, eventually, run
from zkv import AsyncClient, LocalCluster
from zkv.errors import LaunchError, SettingError
from zkv.launcher.files.logfile import last_line
from zkv.runtime.parent_process import DRAINED, WITHOUT_DATA

pytestmark = pytest.mark.process


def records(text):
    return [json.loads(line) for line in text.splitlines()]


def test_every_process_of_a_cluster_logs_json(tmp_path):
    services = {"web": True, "gateway": True, "backup_dir": tmp_path / "backups", "secure": True}
    logs = [tmp_path / "run" / f"{name}.log" for name in ("launcher", "manager", "server1", "web", "gateway", "backup")]
    with LocalCluster(
        1, run_dir=tmp_path / "run", log_level="debug", log_format="json", **services, **STEADY
    ) as cluster:
        page = urlsplit(cluster.dashboard)
        for request in (f"GET /?{page.query} HTTP/1.0\r\n\r\n", "not HTTP\r\n\r\n"):
            with socket.create_connection((page.hostname, page.port), 3 * WAIT_S) as connection:
                connection.sendall(request.encode())
                connection.recv(1)
        eventually(lambda: all(log.read_text() for log in logs), "every process has logged")
    found = {log.stem: records(log.read_text()) for log in logs}
    assert "uvicorn.error" in {record["logger"] for record in found["web"]}
    assert page.query not in str(found)
    assert {record["level"] for record in found["manager"][:3]} == {"INFO"}


def test_launcher_finds_its_lines_in_json_at_level_error(tmp_path):
    places = {"run_dir": tmp_path / "run", "data_dir": tmp_path / "data"}
    with LocalCluster(2, 2, log_level="error", log_format="json", shards=4, **places, **STEADY) as cluster:
        cluster.add()
        cluster.drain("server3")
        eventually(lambda: DRAINED in last_line(tmp_path / "run/server3.log"), "the node has left")
        assert [record["logger"] for record in records((tmp_path / "run/server3.log").read_text())] == [
            "zkv.lifecycle"
        ] * 2
        cluster.wait_healthy()
    (tmp_path / "data/server2").rename(tmp_path / "original")
    subprocess.run(["cp", "-r", tmp_path / "original", tmp_path / "data/server2"], check=True)
    with pytest.warns(RuntimeWarning, match=f"^server2: /.*{WITHOUT_DATA}[^}}]*$"):
        LocalCluster(**places).close()
    assert records((tmp_path / "run/server2.log").read_text())


def test_failed_start_gives_the_reason_as_text(tmp_path):
    (tmp_path / "server1").write_text("not a directory")
    with pytest.raises(LaunchError) as failure:
        LocalCluster(1, data_dir=tmp_path, run_dir=tmp_path / "run", log_level="error", log_format="json")
    assert f"({records((tmp_path / 'run/server1.log').read_text())[-1]['message']})" in str(failure.value)


def test_launcher_in_the_foreground_prints_only_json(tmp_path):
    start = command(
        "launch", "start", "--nodes=1", "--shards=1024", "--port=0", f"--run-dir={tmp_path}/run", "--log-format=json"
    )
    with subprocess.Popen(start, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE) as launcher:
        ready = launcher.stdout.readline()
        launcher.terminate()
        rest, log = launcher.communicate(timeout=WAIT_S)
    assert len(records(ready + rest)) == 1, log
    assert [record for record in records(log) if record["logger"] == "zkv.launcher"] == records(
        (tmp_path / "run/launcher.log").read_text()
    )


@pytest.mark.parametrize("server", ["node", "manager", "gateway", "web", "admin backup", "launch start"])
def test_usage_error_of_a_server_is_json(server):
    done = run(*server.split(), "--no-such-flag", "--log-format", "json")
    assert (done.returncode, [record["level"] for record in records(done.stderr)]) == (2, ["ERROR"])


@pytest.mark.parametrize("options", [{"log_level": "loud"}, {"log_level": 10}, {"log_format": "xml"}])
def test_local_cluster_refuses_unknown_values(options):
    with pytest.raises(SettingError):
        LocalCluster(1, **options)


def test_both_clients_log_a_failover_without_keys_or_values(caplog):
    caplog.set_level(logging.DEBUG, "zkv.client")
    data = {f"private{number}": "private" for number in range(50)}

    async def fail_over(cluster, kv):
        async with AsyncClient(cluster.manager, WAIT_S) as other:
            await other.mput(data)
            kv.mput(data)
            cluster.kill("server1")
            kv.mput(data)
            assert "shards of server1 fail over" in caplog.text
            earlier = len(caplog.messages)
            await other.mput(data)
            assert "shards of server1 fail over" in str(caplog.messages[earlier:])

    with LocalCluster(2, 2, shards=4, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        asyncio.run(fail_over(cluster, kv))
    assert "private" not in caplog.text
    assert {record.levelno for record in caplog.records if record.name == "zkv.client"} == {logging.DEBUG}
