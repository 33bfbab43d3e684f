"""A client that does not read its replies is not served until it does, and loses nothing."""

import socket
from contextlib import ExitStack

import pytest

from tests.process.support import eventually
from tests.support.gateway import OK, RawClient, gateway_in_thread, packed
from zkv.core.limits import KIB, MIB
from zkv.gateway import limits

pytestmark = pytest.mark.process
VALUE = b"v" * 256 * KIB
ITEMS = 120
"""Their replies exceed the buffers of a socket."""


def send_unread_pops(gateway, client):
    """Send pops that are executed one by one, and return the gateway's connection once it waits for the client."""
    assert client.pipeline([["rpush", "q", VALUE]] * ITEMS)[-1] == ITEMS
    (connection,) = gateway.connections
    client.socket.sendall((packed("lpop", "q") + packed("select", 0)) * ITEMS)
    eventually(lambda: connection._drain is not None, "the gateway waits")
    return connection


@pytest.mark.parametrize("stops_sending", [False, True])
def test_pops_wait_until_their_client_reads(gateway, ask, kv, monkeypatch, stops_sending):
    monkeypatch.setattr(limits, "UNREAD_BYTES", 2 * MIB)
    monkeypatch.setattr(limits, "CLOSING_S", 0.0)
    connection = send_unread_pops(gateway, ask)
    if stops_sending:
        ask.socket.shutdown(socket.SHUT_WR)
        eventually(connection.ended.done, "the gateway has noticed")
    assert len(kv.deque("q")) > 0
    assert connection.held_bytes() < 2 * MIB
    with RawClient(gateway.port) as bystander:
        assert bystander("incr", "n") == 1
    assert [ask.read() for _ in range(2 * ITEMS)] == [VALUE, OK] * ITEMS


@pytest.mark.parametrize("words", ["get value", "getrange value 0 -1"])
def test_clients_whose_pipelines_of_reads_exceed_the_memory_together_lose_nothing(gateway, ask, monkeypatch, words):
    monkeypatch.setattr(limits, "CONNECTIONS_BYTES", 128 * MIB)
    monkeypatch.setattr(limits, "REPLY_BYTES", 16 * MIB)
    monkeypatch.setattr(limits, "TURN_S", 600.0)  # the commands are executed together
    ask("set", "value", VALUE)
    with ExitStack() as stack:
        clients = [stack.enter_context(RawClient(gateway.port)) for _ in range(14)]
        for client in clients:
            client.socket.sendall(packed(*words.split()) * 60)
            assert client.read() == VALUE
        for client in clients:
            assert all(client.read() == VALUE for _ in range(59))


def test_client_that_sends_everything_before_it_reads_is_served(ask, monkeypatch):
    monkeypatch.setattr(limits, "UNREAD_BYTES", 2 * MIB)
    assert ask.pipeline([["echo", VALUE]] * ITEMS) == [VALUE] * ITEMS


def test_replies_that_fit_allow_more_input_than_the_gateway_buffers(ask, monkeypatch):
    monkeypatch.setattr(limits, "REQUEST_BYTES", 2 * MIB)
    assert ask.pipeline([["echo", VALUE]] * ITEMS) == [VALUE] * ITEMS


def test_last_replies_wait_for_their_client(gateway, ask, monkeypatch):
    monkeypatch.setattr(limits, "CLOSING_S", 0.0)
    value = bytes(30 * MIB)
    ask("ping")
    (connection,) = gateway.connections
    ask.socket.sendall(packed("echo", value))
    ask.socket.shutdown(socket.SHUT_WR)
    eventually(connection.task.done, "the gateway has closed the connection")
    assert ask.read() == value


def test_gateway_stops_although_a_client_does_not_read(cluster, namespace, kv, monkeypatch):
    monkeypatch.setattr(limits, "CLOSING_S", 0.05)
    with gateway_in_thread(cluster.manager, namespace=namespace) as gateway:
        client = RawClient(gateway.port)
        connection = send_unread_pops(gateway, client)
    with client:
        assert connection.task.done()
        assert len(kv.deque("q")) > 0
