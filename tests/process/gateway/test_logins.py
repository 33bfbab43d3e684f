"""Connections while the cluster or its manager is away, and after their user has lost its access."""

import asyncio
import socket
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.process.support import STEADY, cluster_of_module, eventually, succeed
from tests.support.gateway import OK, WAIT_S, RawClient, Typed, error_of, gateway_in_thread, packed
from tests.support.processes import free_ports
from zkv import LocalCluster
from zkv.errors import SettingError, Unavailable
from zkv.gateway import limits
from zkv.gateway.accounts import Accounts
from zkv.gateway.failures import reply_to
from zkv.gateway.server import Gateway
from zkv.gateway.session import Session
from zkv.runtime.transport import diagnose

pytestmark = pytest.mark.process
PONG = Typed("+", b"PONG")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=1, secure=True) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _long_login_time(monkeypatch):
    monkeypatch.setattr(limits, "LOGIN_S", 600.0)
    monkeypatch.setattr(limits, "RECHECK_S", 0.1)


@pytest.fixture
def clients():
    with ExitStack() as stack:
        yield lambda gateway: stack.enter_context(RawClient(gateway.port))


@contextmanager
def frozen_manager(cluster):
    cluster.pause("manager")
    try:
        yield
    finally:
        cluster.resume("manager")


def add_user(cluster, name, *namespaces):
    return Path(cluster.add_user(name, write=namespaces)).read_text()


def assert_is_closed(client):
    with pytest.raises((EOFError, ConnectionResetError)):
        client.read()


def test_gateway_that_starts_first_answers_and_keeps_the_selected_database(clients):
    (port,) = free_ports(1)
    with gateway_in_thread(f"tcp://127.0.0.1:{port}", hold="never") as gateway:
        plain, greeting, reset, queueing = (clients(gateway) for _ in range(4))
        assert plain.pipeline([["ping"], ["select", 1], ["echo", bytes(100_000)]]) == [PONG, OK, bytes(100_000)]
        assert error_of(greeting.pipeline([["hello", 3], ["auth", "x"]])[-1])
        assert greeting("select", 2) == OK
        assert reset.pipeline([["select", 1], ["reset"], ["select", 3]])[-1] == OK
        assert queueing.pipeline([["select", 4], ["multi"]]) == [OK, OK]
        with LocalCluster(1, shards=1, port=port) as cluster:
            eventually(lambda: plain("exists", "job") == 0, "the gateway has found the cluster")
            for number, client in enumerate((plain, greeting, reset, queueing), 1):
                client("set", "job", number)
            assert queueing("exec") == [OK]
            for number, namespace in enumerate(("redis", "redis.1", "redis.2", "redis.3", "redis.4")):
                with cluster.client(namespace=namespace) as kv:
                    assert kv.get("job") == (str(number) if number else None)


@pytest.mark.parametrize("is_exposed", [False, True])
def test_gateway_beside_a_frozen_manager_keeps_the_database_and_demands_the_password(
    cluster, namespace, clients, monkeypatch, is_exposed
):
    password = add_user(cluster, namespace, namespace, f"{namespace}.3")
    monkeypatch.setattr(limits, "FIRST_CONTACT_S", 0.01)
    monkeypatch.setattr(limits, "STARTUP_S", 600.0)
    with ExitStack() as stack:
        with frozen_manager(cluster), monkeypatch.context() as patch:
            patch.setattr(limits, "DEADLINE_S", 0.2)
            gateway = stack.enter_context(start(cluster.manager, patch, is_exposed, namespace=namespace, hold="never"))
            user, anonymous = clients(gateway), clients(gateway)
            refusal = user("hello", 2, "auth", "default", password)
            replies = user.pipeline([["select", 3], ["ping"]])
            assert (error_of(refusal).split()[0], replies) == ("TRYAGAIN", [OK, PONG])
            assert error_of(anonymous("ping")).startswith("NOAUTH") if is_exposed else anonymous("ping") == PONG
        eventually(gateway.discovery.done, "the gateway has reached the cluster")
        assert error_of(anonymous("get", "job")).startswith("NOAUTH")
        eventually(lambda: user("auth", password) == OK, "the password is accepted")
        eventually(lambda: user("set", "job", 1) == OK, "the write succeeds")
        assert user.pipeline([["select", 0], ["exists", "job"], ["select", 3], ["exists", "job"]]) == [OK, 0, OK, 1]


def test_gateway_learns_of_the_secret_without_a_connection_that_is_rejected(cluster, monkeypatch):
    async def connect(accounts, secret):
        raise AssertionError("the manager would count this connection as rejected")

    monkeypatch.setattr(Accounts, "_contact_manager", connect)
    monkeypatch.setattr(diagnose, "GREETING_S", 20.0)
    with gateway_in_thread(cluster.manager) as gateway:
        eventually(gateway.discovery.done, "the gateway has reached the cluster")
        assert gateway.accounts.has_secret


def test_held_login_continues_when_a_cluster_with_a_secret_starts(clients, tmp_path):
    (port,) = free_ports(1)
    options = {"shards": 1, "port": port, "secure": True, "data_dir": tmp_path, **STEADY}
    with LocalCluster(1, **options) as cluster:
        password = Path(cluster.secret).read_text()
    with gateway_in_thread(f"tcp://127.0.0.1:{port}", hold="always") as gateway:
        ask = clients(gateway)
        ask.send("auth", password)
        with LocalCluster(1, **options):
            reply = ask.read()
            if reply != OK:
                assert error_of(reply).startswith("TRYAGAIN")
                ask = clients(gateway)
            eventually(lambda: ask("auth", password) == OK, "the password is accepted")
            assert ask.pipeline([["select", 3], ["set", "a", 1]]) == [OK, OK]


@pytest.mark.parametrize("words", [["auth"], ["hello", 2, "auth", "default"]], ids=["auth", "hello"])
@pytest.mark.parametrize("moment", ["between attempts", "during an attempt"])
def test_login_continues_and_gets_its_full_time_when_the_gateway_discovers_the_secret(
    cluster, clients, monkeypatch, words, moment
):
    async def log_in_after_discovery(user, password):
        has_begun.set()
        if moment == "between attempts" and not gateway.discovery.done():
            raise Unavailable("away")
        await asyncio.wait([gateway.discovery])
        return await log_in(user, password)

    has_begun = threading.Event()
    with undiscovered_gateway(cluster, monkeypatch) as (gateway, discover):
        log_in = gateway.accounts.log_in
        monkeypatch.setattr(gateway.accounts, "log_in", log_in_after_discovery)
        ask = clients(gateway)
        ask.send(*words, Path(cluster.secret).read_text())
        ask.send("ping")
        eventually(has_begun.is_set, "the login has begun")
        (session,) = gateway.sessions()
        opened_s = session.login_from_s
        discover()
        assert not error_of(ask.read())
        assert ask.read() == PONG
        assert session.login_from_s > opened_s


@pytest.mark.parametrize("command", [["get", "a"], ["blpop", "jobs", 0]], ids=["get", "blpop"])
def test_command_before_a_login_ends_when_the_gateway_discovers_the_secret(cluster, clients, monkeypatch, command):
    async def refuse_after_discovery(session, plan):
        has_begun.set()
        await asyncio.wait([gateway.discovery])
        return reply_to(Unavailable("away"))

    has_begun = threading.Event()
    monkeypatch.setattr(Session, "execute", refuse_after_discovery)
    with undiscovered_gateway(cluster, monkeypatch) as (gateway, discover):
        ask = clients(gateway)
        ask.socket.sendall(packed(*command) + packed("auth", Path(cluster.secret).read_text()))
        eventually(has_begun.is_set, "the command has begun")
        discover()
        assert_is_closed(ask)


@contextmanager
def undiscovered_gateway(cluster, monkeypatch):
    """Yield a gateway that holds all commands, and a function before whose call it cannot reach the manager."""

    async def discover_if_allowed(accounts):
        if not is_allowed.is_set():
            raise Unavailable("away")
        await discover(accounts)

    is_allowed = threading.Event()
    discover = Accounts.discover
    monkeypatch.setattr(Accounts, "discover", discover_if_allowed)
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    with gateway_in_thread(cluster.manager, hold="always") as gateway:
        yield gateway, is_allowed.set


@pytest.mark.parametrize("words", [["auth"], ["hello", 2, "auth", "default"]], ids=["auth", "hello"])
def test_login_is_held_until_the_manager_can_check_it(cluster, clients, monkeypatch, words):
    async def fail_once(secret):
        monkeypatch.setattr(gateway.accounts, "_check", check)
        raise Unavailable("away")

    with gateway_in_thread(cluster.manager, hold="always") as gateway:
        eventually(gateway.discovery.done, "the gateway has reached the cluster")
        ask, check = clients(gateway), gateway.accounts._check
        monkeypatch.setattr(gateway.accounts, "_check", fail_once)
        assert error_of(ask("get", "a")).startswith("NOAUTH")
        assert not error_of(ask(*words, Path(cluster.secret).read_text()))
        assert ask("ping") == PONG


@pytest.mark.parametrize("hold", ["always", "never"])
def test_only_a_held_login_outlasts_the_time_for_logging_in(cluster, clients, monkeypatch, hold):
    async def check_later(secret):
        has_begun.set()
        await asyncio.to_thread(is_back.wait, WAIT_S)
        await check(secret)

    has_begun = threading.Event()
    is_back = threading.Event()
    with gateway_in_thread(cluster.manager, hold=hold) as gateway:
        eventually(gateway.discovery.done, "the gateway has reached the cluster")
        check = gateway.accounts._check
        monkeypatch.setattr(gateway.accounts, "_check", check_later)
        ask = clients(gateway)
        ask.socket.sendall(packed("auth", Path(cluster.secret).read_text()) + packed("ping"))
        eventually(has_begun.is_set, "the login has begun")
        (connection,) = gateway.connections
        connection.session.login_from_s -= 2 * limits.LOGIN_S
        connection.task.get_loop().call_soon_threadsafe(connection.close_if_late)
        is_back.set()
        assert ask.read() == OK
        if hold == "always":
            assert ask.read() == PONG
        else:
            assert_is_closed(ask)


def start(manager, monkeypatch, is_exposed, **options):
    """Return a gateway on loopback. If it `is_exposed`, it behaves as on another address, but without TLS."""
    if is_exposed:
        monkeypatch.setattr(Gateway, "_is_loopback", lambda _: False)
        monkeypatch.setattr("zkv.gateway.network.connection.TlsStream", lambda _: None)
    return gateway_in_thread(manager, tls=object() if is_exposed else None, **options)


def test_exposed_gateway_never_serves_a_cluster_without_a_secret(clients, monkeypatch):
    monkeypatch.setattr(limits, "STARTUP_S", 600.0)
    (port,) = free_ports(1)
    with start(f"tcp://127.0.0.1:{port}", monkeypatch, True) as gateway, LocalCluster(1, shards=1, port=port):
        eventually(gateway.discovery.done, "the gateway has reached the cluster")
        assert isinstance(gateway.discovery.exception(), SettingError)
        replies = clients(gateway).pipeline([["auth", "x"], ["set", "a", 1], ["reset"], ["get", "a"]])
        assert [error_of(reply)[:6] for reply in replies[1::2]] == ["NOAUTH"] * 2


def test_exposed_gateway_gives_up_without_a_cluster(monkeypatch):
    monkeypatch.setattr(limits, "STARTUP_S", 0.0)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        with pytest.raises(Unavailable), start("tcp://{}:{}".format(*reserved.getsockname()), monkeypatch, True):
            pass


def test_removal_closes_all_connections_of_that_user_only(cluster, gateway, namespace, clients):
    old, others = add_user(cluster, namespace, namespace), add_user(cluster, f"other-{namespace}", namespace)
    commands = [["ping"], ["multi"], ["select", 5], ["subscribe", "news"]]
    waits = [["blpop", "jobs", 0], ["xread", "block", 0, "streams", "log", 0]]
    connections, other = [clients(gateway) for _ in commands + waits], clients(gateway)
    assert [client("auth", old) for client in connections] + [other("auth", others)] == [OK] * 7
    for client, command in zip(connections, commands + waits, strict=True):
        client.send(*command)
        assert command in waits or not error_of(client.read())
    eventually(lambda: sum(session.is_blocked for session in gateway.sessions()) == 2, "the commands wait")
    cluster.remove_user(namespace)
    new = add_user(cluster, namespace, namespace)
    for client in connections:
        assert_is_closed(client)
    again = clients(gateway)
    assert error_of(again("auth", old)).startswith("WRONGPASS")
    assert again.pipeline([["auth", new], ["rpush", "jobs", "x"]]) == [OK, 1]
    assert other("lpop", "jobs") == b"x"


@pytest.mark.parametrize(
    "requests",
    [[["get", "a"]], [["set", "a", 1]] * 5, [["mget", "a", "b"]], [["eval", "return redis.call('get', 'a')", 0]]],
    ids=["single", "pipeline", "transaction", "script"],
)
def test_command_of_a_removed_user_closes_the_connection_without_an_error(
    cluster, namespace, clients, monkeypatch, requests
):
    monkeypatch.setattr(limits, "RECHECK_S", 600.0)
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    with gateway_in_thread(cluster.manager, namespace=namespace) as gateway:
        ask = clients(gateway)
        assert ask.pipeline([["auth", add_user(cluster, namespace, namespace)], ["set", "a", 1]]) == [OK, OK]
        cluster.remove_user(namespace)
        with pytest.raises((EOFError, ConnectionResetError)):
            ask.pipeline(requests)


def test_lack_of_a_grant_keeps_the_connection(cluster, gateway, namespace, ask, clients):
    password = add_user(cluster, namespace, "elsewhere")
    assert ask("auth", password) == clients(gateway)("auth", password) == OK
    assert error_of(ask("get", "a")).startswith("NOPERM")
    assert ask("ping") == PONG


@pytest.mark.parametrize("has_written", [False, True])
def test_user_of_any_database_connects_again_without_the_manager(cluster, gateway, namespace, clients, has_written):
    password = add_user(cluster, namespace, f"{namespace}.1", f"{namespace}.2")
    assert clients(gateway).pipeline([["auth", password], ["select", 1], *[["set", "a", 1]] * has_written])[-1] == OK
    with frozen_manager(cluster):
        for number in (1, 2):
            requests = [["auth", password], ["select", number], ["set", "a", 2], ["rpush", "b", 1], ["mget", "a", "c"]]
            assert clients(gateway).pipeline(requests) == [OK, OK, OK, 1, [b"2", Typed("$", b"-1")]]


def test_unused_account_is_closed_only_when_the_manager_answers(cluster, gateway, namespace, monkeypatch):
    async def could_check(secret):
        answers.append(await original(secret))
        return answers[-1]

    answers, original, password = [], gateway.accounts._could_check, add_user(cluster, namespace, namespace)
    monkeypatch.setattr(gateway.accounts, "_could_check", could_check)
    monkeypatch.setattr(limits, "UNUSED_ACCOUNT_S", 600.0)
    with RawClient(gateway.port) as ask:
        assert ask("auth", password) == OK
    with frozen_manager(cluster):
        monkeypatch.setattr(limits, "DEADLINE_S", 0.2)
        monkeypatch.setattr(limits, "UNUSED_ACCOUNT_S", 0.0)
        eventually(lambda: answers, "the gateway has tried to reach the manager")
        with RawClient(gateway.port) as ask:
            assert ask("auth", password) == OK
    eventually(lambda: not gateway.accounts._users, "the account is closed")


def test_rotation_closes_the_connections_that_have_only_the_old_secret(clients, monkeypatch, tmp_path):
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    with LocalCluster(1, shards=1, secure=True, **STEADY) as cluster, gateway_in_thread(cluster.manager) as gateway:
        old, renewed = clients(gateway), clients(gateway)
        assert old("auth", add_user(cluster, "shop", "redis")) == OK
        succeed("admin", "secret", "add", str(cluster.secret))
        location = {"ZKV_MANAGER": cluster.manager, "ZKV_SECRET_FILE": str(cluster.secret)}
        succeed("admin", "user", "export", "shop", f"--output={tmp_path}/shop", **location)
        assert renewed("auth", (tmp_path / "shop").read_text()) == OK
        succeed("admin", "secret", "switch", str(cluster.secret), **location)
        assert_is_closed(old)
        eventually(lambda: renewed("set", "a", 1) == OK, "the connection with both secrets is served")


def test_login_with_a_known_password_does_not_wait_for_a_paused_node(cluster, clients, monkeypatch):
    password = Path(cluster.secret).read_text()
    monkeypatch.setattr(limits, "RECHECK_S", 600.0)
    with gateway_in_thread(cluster.manager, hold="never") as gateway:
        first = clients(gateway)
        eventually(lambda: first.pipeline([["auth", password], ["exists", "a"]]) == [OK, 0], "the user is served")
        cluster.pause("server1")
        try:
            assert error_of(first("exists", "a")).startswith("TRYAGAIN")
            monkeypatch.setattr(limits, "DEADLINE_S", 100.0)  # longer than the client waits
            assert clients(gateway)("auth", password) == OK
        finally:
            cluster.resume("server1")
