"""Clusters with a secret: access by role, errors for rejected peers, and rotation of the secret."""

from __future__ import annotations

import asyncio
import io
import json
import pickle
import resource
import shutil
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.process.support import NO_FAILOVER, STEADY, WAIT_S, eventually, run, succeed
from tests.support.wording import check_wording, raises
from zkv import AccessDenied, AsyncClient, Client, LocalCluster, SecretText, SettingError, __version__
from zkv.core.protocol.messages import ClientHello, Welcome
from zkv.core.settings import split_endpoint
from zkv.data.dumping.cluster import dump
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport import sockets
from zkv.runtime.transport.diagnose import FULL, diagnose
from zkv.runtime.transport.secret import CLIENT, MEMBER, Keyring, read_secrets

pytestmark = [pytest.mark.process, pytest.mark.lowest("pyzmq")]


def create_secret(file: Path, *how: str) -> str:
    """Create a file with `zkv admin secret`, check its mode, and return its path."""
    succeed("admin", "secret", *how, str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    return str(file)


@contextmanager
def denied() -> Iterator[pytest.ExceptionInfo[AccessDenied]]:
    """Expect AccessDenied, and check its wording without the details of the attempt, which depend on timing."""
    with pytest.raises(AccessDenied) as caught:
        yield caught
    check_wording(str(caught.value).partition(" (shard ")[0])


def test_each_secret_role_grants_only_its_access(tmp_path: Path) -> None:
    with LocalCluster(2, shards=8, secure=True, **NO_FAILOVER) as cluster:
        writer = create_secret(tmp_path / "writer", "client", "--secret", cluster.secret)
        reader = create_secret(tmp_path / "reader", "client", "--secret", cluster.secret, "--read-only")
        with cluster.client(secret=writer) as kv, cluster.client(secret=reader) as view, view.watch() as events:
            kv.put("key", bytes(3_000_000))
            assert (next(events).key, len(view.get("key")), view.count()) == ("key", 3_000_000, 1)
            for write in (
                lambda: view.put("key", bytes(3_000_000)),
                lambda: view.delete("key"),
                view.lock("l").acquire,
            ):
                with denied() as refused:
                    write()
                assert not refused.value.outcome_unknown
            assert dump(view, io.BytesIO()).keys == 1
            with pickle.loads(pickle.dumps(view)) as copy:
                assert copy.exists("key")
            assert run("admin", "map", "--manager", cluster.manager, "--secret", reader).returncode == 0
            done = run("admin", "drain", "server1", "--manager", cluster.manager, "--secret", writer)
            assert done.returncode == 77
            check_wording(done.stderr)
            with AdminLink(cluster.manager, WAIT_S, secret=writer) as link:
                heartbeats = link._request(ClientHello(__version__), Welcome).heartbeat_endpoint
            check_wording(diagnose(heartbeats, Keyring(writer, CLIENT)).why)
            cluster.kill(kv.locate("key"))
            cluster.restart_manager()
            assert kv.delete("key").existed


@pytest.mark.parametrize(
    ("cluster_has_secret", "client_has_secret"),
    [(True, False), (True, True), (False, True)],
    ids=["missing", "wrong", "unexpected"],
)
def test_wrong_or_missing_secret_is_diagnosed(
    tmp_path: Path, cluster_has_secret: bool, client_has_secret: bool
) -> None:
    secret = create_secret(tmp_path / "other", "new") if client_has_secret else ""

    async def get(manager: str) -> None:
        async with AsyncClient(manager, WAIT_S, secret=secret) as kv:
            await kv.get("key")

    with LocalCluster(1, shards=4, secure=cluster_has_secret) as cluster:
        with Client(cluster.manager, WAIT_S, secret=secret) as kv:
            for _ in range(2):
                with denied():
                    kv.get("key")
        with denied():
            asyncio.run(get(cluster.manager))
        for command in (("client", "get", "key"), ("admin", "status"), ("node", "--name", "other")):
            done = run(*command, "--manager", cluster.manager, ZKV_SECRET_FILE=secret, HOME=str(tmp_path))
            assert done.returncode == 77, done.stderr
            check_wording(done.stderr.splitlines()[-1])


@pytest.mark.parametrize(
    "command", [("manager", "--in-memory"), ("node", "--name", "one", "--advertise", "tcp://127.0.0.1:9")]
)
def test_server_without_secret_refuses_non_loopback_address(command: tuple[str, ...]) -> None:
    done = run(*command, "--bind", "tcp://0.0.0.0:0")
    assert (done.returncode, "--secret" in done.stderr, "--insecure" in done.stderr) == (2, True, True)


def test_secret_rotation_under_load_locks_out_only_old_secret(tmp_path: Path) -> None:
    def count(kv: Client) -> int:
        done = 0
        while not stop.wait(0.002):
            done += 1
            kv.incr(f"counter{done % 8}")
        return done

    def is_reloaded() -> bool:
        health = cluster.health()
        return {process["secrets"] for process in (health, *health["nodes"])} == {
            Keyring(cluster.secret, MEMBER).fingerprint()
        }

    stop = threading.Event()
    with LocalCluster(2, shards=8, secure=True, **STEADY) as cluster, ThreadPoolExecutor() as pool:
        ours = create_secret(tmp_path / "ours", "client", "--secret", cluster.secret)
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
                    create_secret(tmp_path / "ours", "client", "--secret", cluster.secret)
                    eventually(is_reloaded, step)
            finally:
                stop.set()
            assert counted.result() == sum(entry.value for entry in kv.scan("counter"))
            with denied():
                thief.get("key")
            cluster.add()
            log = cluster.run_dir / "server1.log"
            before = len(log.read_text())
            Path(cluster.secret).write_text("half of")
            warnings = eventually(
                lambda: [line for line in log.read_text()[before:].splitlines() if cluster.secret in line],
                "the node logs the damaged file",
            )
            check_wording(warnings[0].partition(cluster.secret)[2])
            kv.put("key", "value")


def test_member_secret_opens_the_data_after_shared_secrets_are_turned_off(tmp_path: Path) -> None:
    with LocalCluster(2, shards=4, secure=True, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as running:
        shared = create_secret(tmp_path / "shared", "client", "--secret", cluster.secret)
        running.mput({f"key{number}": number for number in range(20)})
        with cluster._users() as users:
            users.set_shared_secrets(on=False)
        assert running.count() == 20
        with cluster.client(timeout_s=WAIT_S, subscribe=False) as new:
            assert dump(new, io.BytesIO()).keys == 20
        with cluster.client(timeout_s=WAIT_S, secret=shared) as refused, pytest.raises(AccessDenied):
            refused.count()


def test_secret_as_text_works_and_appears_in_no_output(monkeypatch: pytest.MonkeyPatch) -> None:
    async def get(secret: SecretText) -> object:
        async with AsyncClient(url, WAIT_S, secret=secret) as kv:
            return await kv.get("key")

    with LocalCluster(1, shards=4, secure=True, **STEADY) as cluster:
        file, url = cluster.add_user("shop", write="shop"), f"{cluster.manager}/shop"
        line = run("admin", "secret", "text", file).stdout.strip()
        stored = run("client", "put", "key", "value", "--manager", url, ZKV_SECRET=json.dumps(Path(file).read_text()))
        assert stored.returncode == 0
        assert asyncio.run(get(SecretText(line))) == "value"
        assert run("admin", "status", "--manager", cluster.manager, ZKV_SECRET=line).returncode == 77
        member = Path(cluster.secret).read_text()
        assert run("admin", "status", "--manager", cluster.manager, ZKV_SECRET=member).returncode == 0
        assert run("client", "get", "key", "--manager", url, "--secret", file, ZKV_SECRET="unused").returncode == 0
        listing = ("sh", "-c", "cat /proc/$$/cmdline /proc/$PPID/cmdline; echo $ZKV_MANAGER")
        locked = run("client", "lock", "name", "--manager", url, "--", *listing, ZKV_SECRET=line)
        assert locked.returncode == 0
        monkeypatch.setenv("ZKV_SECRET", line)
        with Client(url, WAIT_S) as found, Client(url, WAIT_S, secret=SecretText(line)) as given:
            for kv in (found, given):
                assert kv.get("key") == "value"
                with pickle.loads(pickle.dumps(kv)) as copy:
                    assert copy.get("key") == "value"
            cluster.remove_user("shop")
            with pytest.raises(AccessDenied) as refused:
                found.get("key")
        removed = run("client", "get", "key", "--manager", url, ZKV_SECRET=line)
        assert (removed.returncode, "ZKV_SECRET" in removed.stderr) == (77, True)
        logs = [log.read_text() for log in cluster.run_dir.glob("*.log")]
        output = [stored.stdout, locked.stdout, locked.stderr, removed.stderr, repr(refused.value), *logs]
        assert not [text for text in output if read_secrets(file)[0].content.hex()[:16] in text]


def test_restarted_cluster_keeps_its_secret(tmp_path: Path) -> None:
    with LocalCluster(1, shards=4, data_dir=tmp_path, secure=True) as cluster:
        before = read_secrets(cluster.secret)
    with LocalCluster(data_dir=tmp_path) as cluster:
        assert read_secrets(cluster.secret) == before
        assert cluster.health()["secrets"]


def test_invalid_secret_file_is_refused_and_not_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    text = Path(create_secret(file, "new")).read_text()
    for again in (("new",), ("client", "--secret", str(file)), ("switch",), ("retire",)):
        assert run("admin", "secret", *again, str(file)).returncode == 2
    assert file.read_text() == text
    assert text.split()[3] not in Path(create_secret(tmp_path / "client", "client", "--secret", str(file))).read_text()
    for given in (text, tmp_path, tmp_path / "no"):
        with raises(SettingError) as refused:
            Client(secret=given)
        assert text.split()[3] not in str(refused.value)
    with raises(SettingError):
        LocalCluster(secret=tmp_path / "client")
    file.chmod(0o644)
    with pytest.raises(SettingError, match="chmod 600"):
        Client(secret=file)
    file.write_text(text[:-3])
    with raises(SettingError):
        Client(secret=file)


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs Linux's prlimit")
def test_connection_limit_admits_members_first_and_unauthenticated_peers_last() -> None:
    with LocalCluster(1, shards=4, secure=True, **STEADY) as cluster, ExitStack() as stack:
        resource.prlimit(cluster.status()["manager"]["pid"], resource.RLIMIT_NOFILE, (160, 160))
        keyring = Keyring(cluster.secret, CLIENT)
        for _ in range(70):
            stack.enter_context(socket.create_connection(split_endpoint(cluster.manager)))
        eventually(lambda: cluster.health()["rejected"].get("handshake"), "unauthenticated connections are closed")

        def is_full() -> bool:
            dealer = stack.enter_context(sockets.dealer(sockets.process_context()))
            sockets.connect(dealer, cluster.manager, keyring.candidates()[0])
            return diagnose(cluster.manager, keyring).why == FULL

        eventually(is_full, "a client is refused because the manager is full")
        eventually(lambda: cluster.health()["rejected"].get("connection"), "a member still gets in")


def test_rotation_steps_out_of_order_do_not_restore_old_secret(tmp_path: Path) -> None:
    file = create_secret(tmp_path / "secret", "new")
    (old,) = read_secrets(file)
    for step, status in (("add", 0), ("add", 2), ("retire", 2), ("switch", 0), ("switch", 0), ("retire", 0)):
        assert run("admin", "secret", step, file).returncode == status
    assert old not in read_secrets(file)


def test_client_with_discovered_secret_never_falls_back_to_plaintext(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZKV_RUN_DIR", str(tmp_path / "run"))
    with (
        LocalCluster(1, shards=4, secure=True, run_dir=tmp_path / "run") as secured,
        Client(secured.manager, WAIT_S) as kv,
    ):
        kv.put("password", 1)
        secured.close()
        with LocalCluster(1, shards=4, port=split_endpoint(secured.manager)[1]):
            for _ in range(3):
                with denied():
                    kv.put("password", 2)


def test_client_rejected_only_by_nodes_gets_access_denied(tmp_path: Path) -> None:
    with LocalCluster(1, shards=4, secure=True, **STEADY) as cluster:
        old = create_secret(tmp_path / "old", "client", "--secret", cluster.secret)
        with cluster.client(secret=old, timeout_s=WAIT_S) as kv:
            kv.put("key", 1)
            cluster.pause("manager")
            for step in ("add", "switch"):
                succeed("admin", "secret", step, cluster.secret)
            with denied():
                eventually(lambda: not kv.get("key"), "the node switches")
            cluster.resume("manager")
