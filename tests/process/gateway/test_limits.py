"""The limits on what a client sends and leaves unread. A client that exceeds one must not harm the others."""

import asyncio
import logging
import socket
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.process.support import cluster_of_module, eventually
from tests.support.gateway import OK, RawClient, Typed, error_of, gateway_in_thread, packed
from zkv.core.limits import KIB, MIB
from zkv.gateway import limits
from zkv.gateway.execution.database import Database
from zkv.gateway.network import capacity

pytestmark = pytest.mark.process
PONG = Typed("+", b"PONG")


@pytest.fixture(autouse=True)
def _no_error_is_logged(caplog):
    yield
    assert [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []


@pytest.fixture
def connect(gateway):
    """Return a function that opens a connection, and returns it together with the gateway's end of it."""

    def open_connection():
        client = clients.enter_context(RawClient(gateway.port))
        client("ping")
        address = "{}:{}".format(*client.socket.getsockname())
        return client, next(connection for connection in gateway.connections if connection.address == address)

    with ExitStack() as clients:
        yield open_connection


@pytest.fixture(scope="module")
def secure_cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=1, secure=True) as cluster:
        yield cluster


@pytest.fixture
def secure_port(secure_cluster, monkeypatch):
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    monkeypatch.setattr(limits, "LOGIN_S", 600.0)
    with gateway_in_thread(secure_cluster.manager) as gateway:
        yield gateway.port


def replies_until_end(client):
    replies = []
    with suppress(EOFError, ConnectionResetError):
        while True:
            replies.append(client.read())
    return replies


def send_until_closed(client, data):
    """Repeat `data` without reading. The gateway must close the connection long before 256 MiB have been sent."""
    with pytest.raises(ConnectionError):
        client.socket.sendall(data * (256 * MIB // len(data)))


def wait_until_gone(gateway, connection):
    eventually(lambda: connection not in list(gateway.connections), "the gateway has dropped the connection")


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"*2\r\n$4\r\necho\r\n$997\r\n", "invalid bulk length"),
        (b"*3\r\n$3\r\nset\r\n$600\r\n%b\r\n$600\r\n" % bytes(600), "invalid bulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$" + b"0" * 30, "invalid bulk length"),
        (b"*21\r\n", "invalid multibulk length"),
        (b"*" + b"0" * 30, "invalid multibulk length"),
        (b"x" * 100, "too big inline request"),
        (b"echo " + b"x" * 95 + b"\n", "too big inline request"),
        (b"*1\r\n*1\r\n", "expected '$', got '*'"),
        (b"*1\r\n$1\r\nxyz", "expected CRLF"),
        (b'echo "x\n', "unbalanced quotes"),
    ],
    ids=lambda value: repr(value[:14]),
)
def test_bad_request_is_refused_before_it_is_complete(ask, connect, monkeypatch, data, problem):
    monkeypatch.setattr(limits, "REQUEST_BYTES", 1000)
    monkeypatch.setattr(limits, "REQUEST_ARGUMENTS", 20)
    monkeypatch.setattr(limits, "LINE_BYTES", 100)
    client, _ = connect()
    client.socket.sendall(packed("set", "before", 1) + data)
    earlier, refusal = replies_until_end(client)
    assert earlier == OK
    assert error_of(refusal).startswith(f"ERR Protocol error: {problem}")
    assert ask("get", "before") == b"1"


def test_request_at_the_limits_is_served(ask, monkeypatch):
    monkeypatch.setattr(limits, "REQUEST_BYTES", 1000)
    monkeypatch.setattr(limits, "REQUEST_ARGUMENTS", 20)
    monkeypatch.setattr(limits, "LINE_BYTES", 100)
    assert ask.pipeline([["echo", bytes(996)], ["exists", *range(19)]] * 2) == [bytes(996), 0] * 2
    ask.socket.sendall(b"echo " + b"x" * 94 + b"\n")
    assert ask.read() == b"x" * 94


@pytest.mark.parametrize(
    "beginning", [b"POST / HTTP/1.1\r\n", b"GET /a HTTP/1.0\r\n", b"PUT * HTTP/1.1\r\nHost: localhost\r\n\r\n"]
)
def test_commands_in_an_http_request_are_not_executed(ask, connect, beginning):
    client, _ = connect()
    client.socket.sendall(beginning + b"set a 1\r\n")
    assert all(map(error_of, replies_until_end(client)))
    assert ask("exists", "a") == 0


@pytest.mark.parametrize(
    ("limit", "allowed", "refused"),
    [
        ("COMMAND_ARGUMENTS", "del a b", "del a b c"),
        ("BLOCKING_KEYS", "blpop a b c 0.001", "blpop a b c d 0"),
        ("BLOCKING_KEYS", "xread block 1 streams a b c 0 0 0", "xread block 0 streams a b c d 0 0 0 0"),
        ("CLIENT_NAME_BYTES", "client setname abc", "client setname abcd"),
        ("CLIENT_NAME_BYTES", "client setinfo lib-ver abc", "hello 2 setname abcd"),
        ("CHANNEL_BYTES", "publish abc x", "publish abcd x"),
        ("DESCRIBED_NAMES", "command info a b c", "command docs a b c d"),
        ("DESCRIBED_NAMES", "config get a b c", "config get a b c d"),
        ("SCRIPTS_IN_EXISTS", "script exists a b c", "script exists a b c d"),
        ("SCRIPT_BYTES", "eval --a 0", "script load --ab"),
    ],
)
def test_command_beyond_a_limit_is_refused_and_keeps_its_connection(ask, monkeypatch, limit, allowed, refused):
    monkeypatch.setattr(limits, limit, 3)
    assert "at most" in error_of(ask(*refused.split()))
    assert not error_of(ask(*allowed.split()))


@pytest.mark.parametrize("code", ["return string.rep('x', 2000)", "redis.pcall('echo', string.rep('x', 2000))"])
def test_script_with_a_large_reply_or_call_writes_nothing(ask, monkeypatch, code):
    monkeypatch.setattr(limits, "SCRIPT_MESSAGE_BYTES", 1000)
    assert "larger than" in error_of(ask("eval", f"redis.call('set', 'a', 1) {code}", 0))
    assert ask("eval", "return redis.call('exists', 'a')", 0) == 0


def test_repeated_input_of_a_union_counts_each_time(ask, monkeypatch):
    monkeypatch.setattr(limits, "COMBINED_MEMBERS", 4)
    ask("zadd", "a", 1, "x", 2, "y")
    assert "at most" in error_of(ask("zunion", 3, "a", "a", "a"))
    assert ask("zunion", 2, "a", "a", "withscores") == [b"x", b"2", b"y", b"4"]


def test_pop_from_too_many_keys_is_refused_before_it_reads_them(ask, monkeypatch):
    monkeypatch.setattr("zkv.gateway.commands.pops.TRANSACTION_KEYS", 10)
    keys = range(11)
    assert "pop from at most" in error_of(ask("lmpop", len(keys), *keys, "left"))


@pytest.mark.parametrize("command", ["exists", "mget", "sunion"])
def test_command_on_too_many_keys_is_refused_before_it_reads_them(ask, command, monkeypatch):
    monkeypatch.setattr("zkv.gateway.execution.database.TRANSACTION_KEYS", 10)
    assert "this one has 11" in error_of(ask(command, *range(11)))


def test_reply_with_two_forms_counts_once_and_each_exec_has_its_own_budget(ask, monkeypatch):
    monkeypatch.setattr(limits, "REPLY_BYTES", 15_000)
    entry = [ask("xadd", "a", "*", "f", bytes(10_000)), [b"f", bytes(10_000)]]
    for _ in range(2):
        assert ask.pipeline([["multi"], ["xread", "streams", "a", 0], ["exec"]])[-1] == [[[b"a", [entry]]]]


def test_field_may_have_32_kib(ask):
    assert ask("hset", "a", bytes(32 * KIB), 1) == 1
    assert error_of(ask("hset", "a", "y", 1, "x" * 65 * KIB, 1)).startswith("ERR")
    assert ask("hlen", "a") == 1


def test_connection_beyond_the_limit_is_refused_until_another_has_left(gateway, connect, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS", 2)
    (staying, _), (leaving, connection) = connect(), connect()
    with RawClient(gateway.port) as refused:
        assert list(map(error_of, replies_until_end(refused))) == ["ERR max number of clients reached"]
    assert staying("ping") == PONG
    leaving.send("blpop", "a", 0)
    eventually(lambda: connection.session.is_blocked, "the command waits")
    leaving.socket.shutdown(socket.SHUT_RDWR)
    wait_until_gone(gateway, connection)
    assert connect()[0]("ping") == PONG


@pytest.mark.parametrize(("descriptors", "most"), [(1024, 512), (10_000, 5904), (2**20, 10_000), (-1, 10_000)])
def test_connections_leave_descriptors_to_the_gateway(monkeypatch, descriptors, most):
    with monkeypatch.context() as patch:
        patch.setattr(capacity.resource, "getrlimit", lambda _: (descriptors, descriptors))
        patch.setattr(capacity.resource, "RLIM_INFINITY", -1)
        assert capacity.most_connections() == most


def test_subscriber_that_reads_no_messages_is_closed_and_others_get_all(ask, connect, monkeypatch):
    monkeypatch.setattr(limits, "UNREAD_BYTES", MIB)
    (slow, _), (fast, _), message = connect(), connect(), bytes(500 * KIB)
    for client in (slow, fast):
        client("subscribe", "news")

    def publish():
        receivers = ask("publish", "news", message)
        assert fast.read() == [b"message", b"news", message]
        return receivers

    eventually(lambda: publish() == 1, "the slow subscriber is gone")


def test_backlog_behind_a_blocked_command_is_executed_afterwards(ask, connect, monkeypatch):
    monkeypatch.setattr(limits, "BACKLOG_BYTES", KIB)
    client, connection = connect()
    client.socket.sendall(packed("blpop", "a", 0) + packed("echo", bytes(10 * KIB)) * 100)
    eventually(lambda: connection.session.is_blocked and connection.held_bytes() > 1000 * KIB, "all has been read")
    ask("rpush", "a", "x")
    assert [client.read() for _ in range(101)] == [[b"a", b"x"], *[bytes(10 * KIB)] * 100]


@pytest.mark.parametrize("command", ["blpop a 0", "xread block 0 streams s $"])
def test_endless_backlog_behind_a_blocked_command_closes_the_connection(gateway, ask, connect, monkeypatch, command):
    monkeypatch.setattr(limits, "BACKLOG_BYTES", KIB)
    monkeypatch.setattr(limits, "REQUEST_BYTES", 100 * KIB)
    client, connection = connect()
    client.send(*command.split())
    send_until_closed(client, packed("set", "behind", bytes(KIB)))
    wait_until_gone(gateway, connection)
    assert ask.pipeline([["rpush", "a", "x"], ["llen", "a"], ["exists", "behind"]]) == [1, 1, 0]


def test_backlog_behind_a_slow_command_is_left_in_the_socket(ask, connect, monkeypatch):
    async def execute_slowly(database, plan):
        return await asyncio.wrap_future(reply)

    monkeypatch.setattr(Database, "execute", execute_slowly)
    (client, connection), reply, value = connect(), Future(), bytes(100 * KIB)
    with ThreadPoolExecutor(1) as pool:
        try:
            pool.submit(client.socket.sendall, packed("get", "a") + packed("ping") + packed("echo", value) * 100)
            eventually(lambda: connection.held_bytes() > limits.BACKLOG_BYTES, "the backlog is full")
            assert all(ask("ping") == PONG for _ in range(100))  # in each turn of the loop, the gateway could read on
            assert connection.held_bytes() < 2 * limits.BACKLOG_BYTES
        finally:
            reply.set_result(b"x")
        assert [client.read() for _ in range(102)] == [b"x", PONG, *[value] * 100]


HOARDS = {
    "unfinished argument": lambda size: b"*2\r\n$4\r\necho\r\n$%d\r\n%b" % (size + 1, bytes(size)),
    "empty arguments": lambda size: b"*1000000\r\n" + b"$0\r\n\r\n" * (size // limits.ARGUMENT_OVERHEAD_BYTES + 1),
    "multi": lambda size: packed("multi") + packed("echo", bytes(size // 10)) * 10,
    "backlog": lambda size: packed("blpop", "a", 0) + packed("echo", bytes(size)),
    "blocked command": lambda size: packed("blpop", *(f"{key:01000}" for key in range(size // 1000)), 0),
}


def test_arguments_of_a_blocked_command_count_as_soon_as_they_are_parsed(gateway, connect, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS_BYTES", 100_000)
    client, connection = connect()
    client.send("blpop", *["a"] * 3000, 0)
    wait_until_gone(gateway, connection)


@pytest.mark.parametrize("hoard", HOARDS)
def test_largest_connection_is_closed_when_all_together_hold_too_much(gateway, ask, connect, monkeypatch, hoard):
    monkeypatch.setattr(limits, "CONNECTIONS_BYTES", 500_000)
    (large, large_end), (small, _) = connect(), connect()
    large.socket.sendall(HOARDS[hoard](300_000))
    eventually(lambda: large_end.held_bytes() >= 300_000, "the gateway holds the input")
    request = packed("echo", bytes(220_000))
    small.socket.sendall(request[:-1])
    wait_until_gone(gateway, large_end)
    small.socket.sendall(request[-1:])
    assert small.read() == bytes(220_000)
    assert ask("ping") == PONG


def test_unread_replies_count_towards_the_total_and_read_ones_do_not(gateway, ask, connect, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS_BYTES", MIB)
    value = bytes(100 * KIB)
    ask("set", "a", value)
    client, connection = connect()
    client.socket.sendall(packed("get", "a") * 300)
    wait_until_gone(gateway, connection)
    assert all(connect()[0]("get", "a") == value for _ in range(20))


@pytest.mark.parametrize(
    "data",
    [
        b"*%d\r\n" % (limits.UNAUTHENTICATED_ARGUMENTS + 1),
        b"*2\r\n$4\r\nauth\r\n$%d\r\n" % limits.UNAUTHENTICATED_BYTES,
        b"x" * limits.UNAUTHENTICATED_BYTES,
    ],
    ids=["arguments", "bytes", "inline"],
)
@pytest.mark.parametrize("after_reset", [False, True])
def test_request_before_auth_must_be_small(secure_cluster, secure_port, data, after_reset):
    password, value = Path(secure_cluster.secret).read_text(), bytes(2 * limits.UNAUTHENTICATED_BYTES)
    with RawClient(secure_port) as anonymous, RawClient(secure_port) as user:
        if after_reset:
            assert anonymous.pipeline([["auth", password], ["reset"]])[0] == OK
        anonymous.socket.sendall(data)
        (refusal,) = replies_until_end(anonymous)
        assert error_of(refusal).startswith("ERR Protocol error")
        assert user.pipeline([["auth", password], ["echo", value], ["exists", *range(20)]]) == [OK, value, 0]


def test_client_that_reads_no_replies_before_auth_is_closed(secure_port):
    with RawClient(secure_port) as anonymous:
        send_until_closed(anonymous, packed("x" * 128))


def test_credential_beyond_the_limit_is_refused_and_known_ones_are_not(secure_cluster, secure_port, monkeypatch):
    monkeypatch.setattr(limits, "ACCOUNTS", 1)
    monkeypatch.setenv("ZKV_SECRET_FILE", str(secure_cluster.secret))
    known, new = (Path(path).read_text() for path in (secure_cluster.secret, secure_cluster.add_user("a", write="a")))
    with RawClient(secure_port) as first, RawClient(secure_port) as second:
        assert first("auth", known) == OK
        assert "credentials" in error_of(second("auth", new))
        assert second("auth", known) == OK
