"""Tests of the ports that tests choose for their servers."""

import socket

import pytest

from tests.support.processes import free_ports
from zkv.launcher.ports import HOST


def test_free_port_is_given_to_no_other_socket():
    reserved = set(free_ports(50))
    for _ in range(2000):
        with socket.create_server((HOST, 0)) as other:
            assert other.getsockname()[1] not in reserved


def test_free_port_refuses_connections_until_its_server_listens():
    address = HOST, free_ports(1)[0]
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
    with socket.create_server(address), socket.create_connection(address) as client:
        assert client.getpeername() == address
