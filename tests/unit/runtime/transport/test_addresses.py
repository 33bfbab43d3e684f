"""Which addresses are this machine's, what a probe of a port proves, and where a node can be reached (SAFETY 32).

The tests use the real network stack of the machine that they run on.
"""

from __future__ import annotations

import errno
import select
import socket
import subprocess
import sys

import pytest

from zkv.core.settings import NodeConfig
from zkv.runtime.node.bind_address import NodeAddress, choose_address
from zkv.runtime.system import is_listened_on
from zkv.runtime.transport import probes
from zkv.runtime.transport.addresses import is_local, route_to, stack_id
from zkv.runtime.transport.probes import Probes


def listener() -> socket.socket:
    server = socket.socket()
    server.bind(("127.0.0.1", 0))
    server.listen()
    return server


def outcome(endpoint: str, stack: int) -> list[tuple[int, bool]]:
    """Probe an endpoint, and return (boot, whether it is proven gone); nothing if it was not probed."""
    running = Probes()
    running.start(7, endpoint, stack, 0.0)
    writable = select.select([], running.sockets(), [], 5.0)[1] if running.sockets() else []
    found = running.collect(0.0, {attempt.fileno() for attempt in writable})
    running.close()
    return found


def test_a_port_that_nobody_has_any_more_refuses() -> None:
    with listener() as server:
        port = server.getsockname()[1]
        assert is_listened_on(port)
        assert outcome(f"tcp://127.0.0.1:{port}", stack_id()) == [(7, False)]
    assert not is_listened_on(port)
    assert outcome(f"tcp://127.0.0.1:{port}", stack_id()) == [(7, True)]


def test_nobody_is_looked_for_in_another_stack() -> None:
    with listener() as server:
        port = server.getsockname()[1]
    for stack in (0, stack_id() ^ 1):
        assert outcome(f"tcp://127.0.0.1:{port}", stack) == []


def test_rule_32_a_firewall_that_refuses_is_no_proof() -> None:
    with listener() as server:
        assert not probes._proves_exit(errno.ECONNREFUSED, server.getsockname()[1])


def test_one_stack_has_one_identity_and_a_namespace_another() -> None:
    code = "from zkv.runtime.transport.addresses import stack_id; print(stack_id())"
    assert stack_id() == stack_id() > 0
    done = subprocess.run(["unshare", "-rn", sys.executable, "-c", code], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"no network namespace here: {done.stderr}")
    assert int(done.stdout) not in (0, stack_id())


def test_another_machine_is_not_taken_for_this_one() -> None:
    """With `net.ipv4.ip_nonlocal_bind` (usual where keepalived or HAProxy runs) every address can be bound. So that an
    address can be bound must not make it count as local."""
    code = 'from zkv.runtime.transport.addresses import is_local; print(is_local("203.0.113.7"), is_local("127.0.0.1"))'
    shell = f"echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind && exec {sys.executable} -c '{code}'"
    done = subprocess.run(["unshare", "-rn", "sh", "-c", shell], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"no network namespace here: {done.stderr}")
    assert done.stdout.split() == ["False", "True"]


def test_the_way_to_a_host_has_an_address_at_this_end() -> None:
    assert route_to("localhost") == ("127.0.0.1", "127.0.0.1")
    assert not is_local("localhost"), "names are not looked up"


@pytest.mark.parametrize(
    ("where", "place"),
    [
        ({}, NodeAddress("tcp://127.0.0.1:0", "127.0.0.1", 0)),
        ({"manager": "tcp://localhost:5550"}, NodeAddress("tcp://127.0.0.1:0", "127.0.0.1", 0)),
        ({"bind": "tcp://10.0.0.2:5560"}, NodeAddress("tcp://10.0.0.2:5560", "10.0.0.2", 0)),
        (
            {"bind": "tcp://0.0.0.0:5560", "advertise": "tcp://host:7000"},
            NodeAddress("tcp://0.0.0.0:5560", "host", 7000),
        ),
        ({"advertise": "tcp://127.0.0.1:7000"}, NodeAddress("tcp://127.0.0.1:7000", "127.0.0.1", 7000)),
        ({"advertise": "tcp://203.0.113.7:7000"}, NodeAddress("tcp://127.0.0.1:7000", "203.0.113.7", 7000)),
    ],
)
def test_where_a_node_is_follows_from_its_manager_and_from_what_it_is_told(
    where: dict[str, str], place: NodeAddress
) -> None:
    assert choose_address(NodeConfig(name="server1", **where)) == place  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("place", "bound", "endpoint", "own"),
    [
        (NodeAddress("", "127.0.0.1", 0), "tcp://127.0.0.1:4711", "tcp://127.0.0.1:4711", True),
        (NodeAddress("", "127.0.0.1", 0), "tcp://0.0.0.0:4711", "tcp://127.0.0.1:4711", True),
        (NodeAddress("", "::1", 0), "tcp://[::]:4711", "tcp://[::1]:4711", True),
        (NodeAddress("", "127.0.0.1", 7000), "tcp://0.0.0.0:4711", "tcp://127.0.0.1:7000", False),
        (NodeAddress("", "203.0.113.7", 4711), "tcp://0.0.0.0:4711", "tcp://203.0.113.7:4711", False),
        (NodeAddress("", "host", 4711), "tcp://127.0.0.1:4711", "tcp://host:4711", False),
    ],
)
def test_what_is_only_advertised_may_be_a_forwarders(place: NodeAddress, bound: str, endpoint: str, own: bool) -> None:
    assert (place.endpoint(bound), place.is_direct(bound)) == (endpoint, own)
