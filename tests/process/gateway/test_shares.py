"""No user takes more than half of a gateway's pools, or learns what the users of other databases do."""

import asyncio
import socket
import struct
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.process.support import cluster_of_module, eventually
from tests.support.gateway import OK, RawClient, error_of, gateway_in_thread, packed
from zkv.gateway import limits
from zkv.gateway.lua.pool import Pool
from zkv.gateway.lua.store import digest_of
from zkv.runtime.transport.secret import one_line_of, read_secrets

pytestmark = pytest.mark.process
GRANTS = {"shop": ["redis"], "blog": ["redis"], "one": ["redis.1"], "two": ["redis.2"]}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=1, secure=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def secrets(cluster):
    return {name: cluster.add_user(name, write=grants) for name, grants in GRANTS.items()} | {"member": cluster.secret}


class Clients:
    """Opens connections to a gateway that knows that its cluster has several users."""

    def __init__(self, gateway, secrets, stack):
        self.gateway, self.stack = gateway, stack
        self.passwords = {name: Path(path).read_text() for name, path in secrets.items()}

    def anonymous(self):
        client = self.stack.enter_context(RawClient(self.gateway.port))
        assert error_of(client("get", "a")).startswith("NOAUTH")
        return client

    def of(self, user, database=0):
        client = self.anonymous()
        assert client.pipeline([["auth", self.passwords[user]], ["select", database]]) == [OK, OK]
        return client

    def refusal(self, password):
        with RawClient(self.gateway.port) as client:
            return error_of(client("auth", password))


@pytest.fixture(scope="module")
def shared_gateway(cluster, secrets):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "DEADLINE_S", 20.0)
        patch.setattr(limits, "LOGIN_S", 600.0)
        with gateway_in_thread(cluster.manager) as gateway:
            with RawClient(gateway.port) as client:
                assert client("auth", Path(cluster.secret).read_text()) == OK
                eventually(gateway.has_several_users, "the manager tells the gateway of its users")
            yield gateway


@pytest.fixture
def clients(shared_gateway, secrets):
    eventually(lambda: not shared_gateway.connections, "the earlier connections end")
    with ExitStack() as stack:
        yield Clients(shared_gateway, secrets, stack)


def wait_for_connections(clients, number):
    eventually(lambda: len(clients.gateway.connections) == number, f"the gateway has {number} connections")


@pytest.mark.parametrize("ending", ["quit", "reset", "auth", "hello", "abort"])
def test_user_gets_half_of_the_connections_and_gets_them_back(clients, monkeypatch, ending):
    monkeypatch.setattr(limits, "CONNECTIONS", 6)
    first, second, third = (clients.of("shop") for _ in range(3))
    refused = clients.anonymous()
    assert "the user shop has used up its share" in error_of(
        refused("hello", 3, "auth", "shop", clients.passwords["shop"])
    )
    with pytest.raises(EOFError):
        refused.read()
    assert second.pipeline([["auth", clients.passwords["shop"]], ["set", "a", 1]]) == [OK, OK]
    other = clients.of("blog")
    assert "share" in error_of(other("auth", clients.passwords["shop"]))
    assert other("acl", "whoami") == b"blog"
    if ending == "abort":
        first.send("blpop", "nothing", 0)
        first.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        first.__exit__()
    else:
        login = {"auth": [clients.passwords["blog"]], "hello": [2, "auth", "blog", clients.passwords["blog"]]}
        assert not error_of(first(ending, *login.get(ending, ())))
    eventually(lambda: other("auth", clients.passwords["shop"]) == OK, "the share is given back")
    assert third("get", "a") == b"1"


def test_editing_a_password_gives_no_further_share(clients, secrets, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS", 4)
    (secret,) = read_secrets(secrets["shop"])
    clients.of("shop"), clients.of("shop")
    junk = secret._replace(content=bytes(32) + secret.content[32:])
    for edited in ([secret._replace(user="blog")], [secret._replace(user="")], [junk, secret]):
        assert "share" in clients.refusal(one_line_of(edited))
    clients.of("blog")


def test_variants_of_one_password_take_half_of_the_accounts(clients, secrets, monkeypatch):
    (secret,) = read_secrets(secrets["two"])
    monkeypatch.setattr(limits, "ACCOUNTS", 100)
    monkeypatch.setattr("zkv.gateway.accounts.share_of", lambda accounts: accounts // 50)
    refusals = [clients.refusal(one_line_of([secret._replace(number=number)])) for number in (1, 2, 3)]
    assert ["share" in refusal for refusal in refusals] == [False, False, True]


def test_operator_gets_in_beside_users_and_connections_that_never_log_in(clients, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS", 4)
    established = [clients.of(user) for user in ("shop", "shop", "blog")]
    assert clients.refusal(clients.passwords["blog"]) == "ERR max number of clients reached"
    wait_for_connections(clients, 3)
    silent = clients.anonymous()
    assert clients.of("member")("set", "a", 1) == OK
    with pytest.raises((EOFError, ConnectionError)):
        silent.read()
    assert [client("get", "a") for client in established] == [b"1"] * 3


def test_without_several_users_one_may_take_all_connections(clients, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS", 3)
    monkeypatch.setattr(clients.gateway.connections, "_has_several_users", lambda: False)
    for _ in range(3):
        clients.of("shop")
    with RawClient(clients.gateway.port) as client:
        assert error_of(client.read()) == "ERR max number of clients reached"


def test_user_with_most_of_the_memory_loses_its_own_connections(clients, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS_BYTES", 1_000_000)
    other, request = clients.of("blog"), packed("echo", bytes(300_000))
    other.socket.sendall(request[:-2])
    hoarders = [clients.of("shop") for _ in range(8)]
    for client in hoarders:
        client.socket.sendall(packed("echo", bytes(100_000))[:-2])
    eventually(lambda: len(clients.gateway.connections) < 9, "a connection is closed")
    other.socket.sendall(request[-2:])
    assert other.read() == bytes(300_000)


def test_endless_scripts_of_one_user_leave_processes_to_the_others(clients, monkeypatch):
    monkeypatch.setattr(limits, "SCRIPT_PROCESSES", 2)
    monkeypatch.setattr(clients.gateway, "interpreters", pool := type(clients.gateway.interpreters)())
    monkeypatch.setattr("zkv.gateway.commands.scripts._Run.serve", lambda *_: gate())
    released, entered = [], []

    async def gate():
        entered.append(True)
        while not released:
            await asyncio.sleep(0.01)

    running, waiting, other = clients.of("shop"), clients.of("shop"), clients.of("blog")
    running.send("eval", "redis.log(0, 'waits') return 1", 0)
    eventually(lambda: entered, "the first script runs")
    with monkeypatch.context() as patch:
        patch.setattr(limits, "SHARE_WAIT", 0.001)
        assert "the user shop has used up its share of the gateway's Lua" in error_of(waiting("eval", "return 2", 0))
    waiting = clients.of("shop")  # the gateway closes a connection after a command that it has not served
    waiting.send("eval", "return 2", 0)
    assert other("eval", "return 3", 0) == 3
    released.append(True)
    assert (running.read(), waiting.read()) == (1, 2)
    monkeypatch.undo()
    clients.gateway.interpreters.idle += pool.idle


def test_slow_script_leaves_a_process_to_the_other_scripts_of_its_user(monkeypatch):
    monkeypatch.setattr(Pool, "_take", AsyncMock(side_effect=AsyncMock))
    monkeypatch.setattr(Pool, "_take_back", Mock())

    async def count_running():
        pool, account, running = Pool(), Mock(user="shop"), Counter()

        async def run(digest):
            async with pool.lend(digest, b"", account):
                running[digest] += 1
                await asyncio.Future()

        tasks = [asyncio.create_task(run(digest)) for digest in [b"slow"] * 8 + [b"other"] * 8]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        return running

    assert asyncio.run(count_running()) == {b"slow": 3, b"other": 1}


@pytest.mark.parametrize(
    ("command", "limit"), [("subscribe", "SUBSCRIPTIONS"), ("psubscribe", "SUBSCRIBED_PATTERN_BYTES")]
)
def test_user_gets_half_of_the_subscriptions(clients, monkeypatch, command, limit):
    monkeypatch.setattr(limits, limit, 2)
    first, second = clients.of("shop"), clients.of("shop")
    assert first(command, "a")[2] == 1
    assert "the user shop has used up its share" in error_of(second(command, "b"))
    assert clients.of("blog")(command, "c")[2] == 1
    first("reset")
    assert second(command, "b")[2] == 1


def test_script_outside_database_0_is_known_only_to_its_user(clients, monkeypatch):
    monkeypatch.setattr(limits, "CACHED_SCRIPTS_BYTES", 8 * limits.SCRIPT_OVERHEAD_BYTES)
    first, second, shop = clients.of("one", 1), clients.of("two", 2), clients.of("shop")
    own, stored = first("script", "load", "return 'planted'"), shop("script", "load", "return 'stored'")
    assert second("script", "exists", own, stored) == [0, 0]
    assert shop("script", "exists", own, stored) == [0, 1]
    assert error_of(second("evalsha", own, 0)).startswith("NOSCRIPT")
    for number in range(10):
        assert second("script", "load", source := b"return %d" % number) == digest_of(source)
    assert shop("script", "flush") == OK
    assert first("evalsha", own, 0) == b"planted"


def test_user_learns_nothing_of_other_databases_and_connections(clients):
    first, second, shop = clients.of("one", 1), clients.of("two", 2), clients.of("shop")
    assert first.pipeline([["client", "setname", "planted"], ["hset", "planted", "planted", 1]]) == [OK, 1]
    shop("subscribe", "planted")
    questions = "info everything", "client list", "pubsub channels", "keys *", "scan 0", "randomkey", "config get *"
    assert "planted" not in repr(replies := second.pipeline([question.split() for question in questions]))
    assert b"connected_clients:1\r\n" in replies[0]
    assert b"db1:" not in replies[0]
    assert b"connected_clients:4\r\n" in clients.of("member")("info", "clients")
