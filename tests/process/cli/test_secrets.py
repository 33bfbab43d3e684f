"""Clusters that are closed by a secret: who gets in, what the others are told, and how it is exchanged."""

from __future__ import annotations

import asyncio
import pickle
import resource
import shutil
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, eventually, run, succeed
from zkv import AccessDenied, AsyncClient, Client, LocalCluster, SettingError
from zkv.core.protocol.messages import Hello, Welcome
from zkv.core.settings import split_endpoint
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport import sockets
from zkv.runtime.transport.diagnose import FULL, diagnose
from zkv.runtime.transport.secret import CLIENT, MEMBER, Keyring, read_secrets

pytestmark = pytest.mark.process


def made(file: Path, *how: str) -> str:
    """A file that `zkv-admin secret` has made."""
    succeed("admin", "secret", *how, str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    return str(file)


def test_each_secret_opens_what_it_is_for(tmp_path: Path) -> None:
    with LocalCluster(2, shards=8, secure=True) as cluster:
        writer = made(tmp_path / "writer", "client", "--secret", cluster.secret)
        reader = made(tmp_path / "reader", "client", "--secret", cluster.secret, "--read-only")
        with cluster.client(secret=writer) as kv, cluster.client(secret=reader) as view, view.watch() as events:
            kv.put("key", bytes(3_000_000))
            assert (next(events).key, len(view.get("key")), view.count()) == ("key", 3_000_000, 1)
            for write in (
                lambda: view.put("key", bytes(3_000_000)),
                lambda: view.delete("key"),
                view.lock("l").acquire,
            ):
                with pytest.raises(AccessDenied, match="read-only") as refused:
                    write()
                assert not refused.value.outcome_unknown
            with pickle.loads(pickle.dumps(view)) as copy:
                assert copy.exists("key")
            done = run("admin", "drain", "server1", "--manager", cluster.manager, "--secret", writer)
            assert (done.returncode, "nothing but data" in done.stderr) == (77, True)
            with AdminLink(cluster.manager, WAIT_S, secret=writer) as link:
                heartbeats = link._request(Hello(0), Welcome).heartbeat_endpoint
            assert "does not take" in str(diagnose(heartbeats, Keyring(writer, CLIENT)).why)
            cluster.kill(kv.locate("key"))
            cluster.restart_manager()
            assert kv.delete("key").existed


def test_a_wrong_or_missing_secret_is_named(tmp_path: Path) -> None:
    other = made(tmp_path / "other", "new")

    async def get(manager: str, secret: str) -> None:
        async with AsyncClient(manager, WAIT_S, secret=secret) as kv:
            await kv.get("key")

    with LocalCluster(1, shards=4, secure=True) as closed, LocalCluster(1, shards=4) as plain:
        for cluster, secret, why in (
            (closed, "", "wants a secret"),
            (closed, other, "does not take"),
            (plain, other, "has no secret"),
        ):
            with Client(cluster.manager, WAIT_S, secret=secret) as kv:
                for _ in range(2):
                    with pytest.raises(AccessDenied, match=why):
                        kv.get("key")
            with pytest.raises(AccessDenied, match=why):
                asyncio.run(get(cluster.manager, secret))
            for command in (("client", "get", "key"), ("admin", "status"), ("node", "--name", "other")):
                done = run(*command, "--manager", cluster.manager, ZKV_SECRET_FILE=secret)
                assert (done.returncode, why in done.stderr) == (77, True), done.stderr


@pytest.mark.parametrize(
    "command", [("manager", "--in-memory"), ("node", "--name", "one", "--advertise", "tcp://127.0.0.1:9")]
)
def test_without_a_secret_only_loopback_is_listened_on(command: tuple[str, ...]) -> None:
    done = run(*command, "--bind", "tcp://0.0.0.0:0")
    assert (done.returncode, "--secret" in done.stderr, "--insecure" in done.stderr) == (2, True, True)


def test_a_secret_is_exchanged_under_load(tmp_path: Path) -> None:
    def count(kv: Client) -> int:
        done = 0
        while not over.is_set():
            done += 1
            kv.incr(f"counter{done % 8}")
        return done

    def all_have_it() -> bool:
        health = cluster.health()
        return {one["secrets"] for one in (health, *health["nodes"])} == {Keyring(cluster.secret, MEMBER).fingerprint()}

    over = threading.Event()
    with LocalCluster(3, shards=8, secure=True) as cluster, ThreadPoolExecutor() as pool:
        ours = made(tmp_path / "ours", "client", "--secret", cluster.secret)
        stolen = shutil.copy(ours, tmp_path / "stolen")
        with (
            cluster.client(secret=ours, timeout_s=WAIT_S) as kv,
            cluster.client(secret=stolen, timeout_s=WAIT_S) as thief,
        ):
            counted = pool.submit(count, kv)
            try:
                for step in ("add", "switch", "retire"):
                    if step != "retire":
                        thief.get("key")
                    succeed("admin", "secret", step, cluster.secret)
                    made(tmp_path / "ours", "client", "--secret", cluster.secret)
                    eventually(all_have_it, step)
            finally:
                over.set()
            assert counted.result() == sum(entry.value for entry in kv.scan("counter"))
            with pytest.raises(AccessDenied, match="was exchanged"):
                thief.get("key")
            cluster.add()
            Path(cluster.secret).write_text("half of")
            eventually(lambda: "goes on with" in (cluster.run_dir / "server1.log").read_text(), "it is noticed")
            kv.put("key", "value")


def test_a_closed_cluster_is_closed_after_a_stop(tmp_path: Path) -> None:
    with LocalCluster(1, shards=4, data_dir=tmp_path, secure=True) as cluster:
        had = read_secrets(cluster.secret)
    with LocalCluster(data_dir=tmp_path) as cluster:
        assert read_secrets(cluster.secret) == had
        assert cluster.health()["secrets"]


def test_files_that_are_no_good_are_refused_and_none_is_lost(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    text = Path(made(file, "new")).read_text()
    for again in (("new",), ("client", "--secret", str(file)), ("switch",), ("retire",)):
        assert run("admin", "secret", *again, str(file)).returncode == 2
    assert file.read_text() == text
    assert text.split()[3] not in Path(made(tmp_path / "client", "client", "--secret", str(file))).read_text()
    for given, why in ((text, "name of its file"), (tmp_path, "no regular file"), (tmp_path / "no", "cannot be read")):
        with pytest.raises(SettingError, match=why) as refused:
            Client(secret=given)
        assert text.split()[3] not in str(refused.value)
    with pytest.raises(SettingError, match="a client's secret"):
        LocalCluster(secret=tmp_path / "client")
    file.chmod(0o644)
    with pytest.raises(SettingError, match="chmod 600"):
        Client(secret=file)
    file.write_text(text[:-3])
    with pytest.raises(SettingError, match="damaged"):
        Client(secret=file)


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="limits of another process are Linux' own")
def test_where_connections_are_scarce_members_come_first_and_strangers_last() -> None:
    with LocalCluster(1, shards=4, secure=True) as cluster, ExitStack() as stack:
        resource.prlimit(cluster.status()["manager"]["pid"], resource.RLIMIT_NOFILE, (160, 160))
        keyring = Keyring(cluster.secret, CLIENT)
        for _ in range(70):
            stack.enter_context(socket.create_connection(split_endpoint(cluster.manager)))
        eventually(lambda: cluster.health()["rejected"].get("handshake"), "strangers are ended")

        def is_full() -> bool:
            dealer = stack.enter_context(sockets.dealer(sockets.process_context()))
            sockets.connect(dealer, cluster.manager, keyring.candidates()[0])
            return diagnose(cluster.manager, keyring).why == FULL

        eventually(is_full, "a client is told to come back")
        eventually(lambda: cluster.health()["rejected"].get("connection"), "a member still gets in")


def test_no_order_of_steps_brings_the_old_secret_back(tmp_path: Path) -> None:
    file = made(tmp_path / "secret", "new")
    (old,) = read_secrets(file)
    for step, status in (("add", 0), ("add", 2), ("retire", 2), ("switch", 0), ("switch", 0), ("retire", 0)):
        assert run("admin", "secret", step, file).returncode == status
    assert old not in read_secrets(file)


def test_a_client_that_has_found_a_secret_never_goes_on_without(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZKV_RUN_DIR", str(tmp_path / "run"))
    with (
        LocalCluster(1, shards=4, secure=True, run_dir=tmp_path / "run") as closed,
        Client(closed.manager, WAIT_S) as kv,
    ):
        kv.put("password", 1)
        closed.close()
        with LocalCluster(1, shards=4, port=split_endpoint(closed.manager)[1]):
            for _ in range(3):
                with pytest.raises(AccessDenied, match="has no secret"):
                    kv.put("password", 2)


def test_a_client_that_only_nodes_lock_out_is_told_so(tmp_path: Path) -> None:
    with LocalCluster(1, shards=4, secure=True) as cluster:
        old = made(tmp_path / "old", "client", "--secret", cluster.secret)
        with cluster.client(secret=old, timeout_s=WAIT_S) as kv:
            kv.put("key", 1)
            cluster.pause("manager")
            for step in ("add", "switch"):
                succeed("admin", "secret", step, cluster.secret)
            with pytest.raises(AccessDenied, match="was exchanged"):
                eventually(lambda: not kv.get("key"), "the node switches")
            cluster.resume("manager")
