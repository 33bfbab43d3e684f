"""Local addresses, what a port probe proves, and the address that a node advertises (SAFETY 32).

The tests use the real network stack of the machine that they run on.
"""

from __future__ import annotations

import errno
import select
import shlex
import shutil
import socket
import subprocess
import sys

import pytest

from zkv.core.settings import NodeConfig
from zkv.runtime.manager import probes
from zkv.runtime.manager.probes import ProbeSockets
from zkv.runtime.node.bind_address import NodeAddress, choose_address
from zkv.runtime.system import is_listened_on
from zkv.runtime.transport.addresses import is_local, route_to, stack_id


def listener() -> socket.socket:
    server = socket.socket()
    server.bind(("127.0.0.1", 0))
    server.listen()
    return server


def outcome(endpoint: str, stack: int) -> list[tuple[int, bool]]:
    """Probe an endpoint, and return [(boot id, whether its exit is proven)], or [] if it was not probed."""
    running = ProbeSockets()
    running.start(7, endpoint, stack, 0.0)
    writable = select.select([], running.sockets(), [], 30.0)[1] if running.sockets() else []
    found = running.collect(0.0, {attempt.fileno() for attempt in writable})
    running.close()
    return found


def test_probe_proves_exit_only_after_listener_closes() -> None:
    with listener() as server:
        port = server.getsockname()[1]
        assert is_listened_on(port)
        assert outcome(f"tcp://127.0.0.1:{port}", stack_id()) == [(7, False)]
    assert not is_listened_on(port)
    assert outcome(f"tcp://127.0.0.1:{port}", stack_id()) == [(7, True)]


def test_probe_skips_node_in_another_network_stack() -> None:
    with listener() as server:
        port = server.getsockname()[1]
    for stack in (0, stack_id() ^ 1):
        assert outcome(f"tcp://127.0.0.1:{port}", stack) == []


def test_rule_32_refusal_by_firewall_is_no_proof() -> None:
    with listener() as server:
        assert not probes._proves_exit(errno.ECONNREFUSED, server.getsockname()[1])


needs_unshare = pytest.mark.skipif(not shutil.which("unshare"), reason="no unshare (apt install util-linux)")


@needs_unshare
def test_stack_id_is_stable_and_differs_between_namespaces() -> None:
    code = "from zkv.runtime.transport.addresses import stack_id; print(stack_id())"
    assert stack_id() == stack_id() > 0
    done = subprocess.run(["unshare", "-rn", sys.executable, "-c", code], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"no network namespace here: {done.stderr}")
    assert int(done.stdout) not in (0, stack_id())


@needs_unshare
def test_remote_address_is_not_local_despite_nonlocal_bind() -> None:
    """With `net.ipv4.ip_nonlocal_bind`, which is common with keepalived or HAProxy, any address can be bound."""
    code = 'from zkv.runtime.transport.addresses import is_local; print(is_local("203.0.113.7"), is_local("127.0.0.1"))'
    shell = f"echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind && exec {shlex.quote(sys.executable)} -c '{code}'"
    done = subprocess.run(["unshare", "-rn", "sh", "-c", shell], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"no network namespace here: {done.stderr}")
    assert done.stdout.split() == ["False", "True"]


def test_route_to_resolves_names_but_is_local_does_not() -> None:
    assert route_to("localhost") == ("127.0.0.1", "127.0.0.1")
    assert not is_local("localhost"), "names are not looked up"


@pytest.mark.parametrize(
    ("where", "address"),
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
def test_node_address_follows_from_manager_bind_and_advertise(where: dict[str, str], address: NodeAddress) -> None:
    assert choose_address(NodeConfig(name="server1", **where)) == address  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("address", "bound", "endpoint", "is_direct"),
    [
        (NodeAddress("", "127.0.0.1", 0), "tcp://127.0.0.1:4711", "tcp://127.0.0.1:4711", True),
        (NodeAddress("", "127.0.0.1", 0), "tcp://0.0.0.0:4711", "tcp://127.0.0.1:4711", True),
        (NodeAddress("", "::1", 0), "tcp://[::]:4711", "tcp://[::1]:4711", True),
        (NodeAddress("", "127.0.0.1", 7000), "tcp://0.0.0.0:4711", "tcp://127.0.0.1:7000", False),
        (NodeAddress("", "203.0.113.7", 4711), "tcp://0.0.0.0:4711", "tcp://203.0.113.7:4711", False),
        (NodeAddress("", "host", 4711), "tcp://127.0.0.1:4711", "tcp://host:4711", False),
    ],
)
def test_address_is_direct_only_if_advertised_matches_bound(
    address: NodeAddress, bound: str, endpoint: str, is_direct: bool
) -> None:
    assert (address.endpoint(bound), address.is_direct(bound)) == (endpoint, is_direct)
