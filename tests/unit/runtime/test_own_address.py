"""The address of a process on a machine `alpha`, whose own name is 127.0.1.1."""

import pytest

from zkv.core.settings import NodeConfig
from zkv.launcher.remote import agent
from zkv.runtime import own_address
from zkv.runtime.node.bind_address import choose_address
from zkv.runtime.transport.addresses import Route

LOOPBACK, INTERFACE, CLUSTER, DEFAULT = "127.0.0.1", "10.0.0.1", "10.1.0.1", "10.2.0.1"


@pytest.fixture(autouse=True)
def routes(monkeypatch):
    routes = dict.fromkeys(("localhost", LOOPBACK), Route(LOOPBACK, LOOPBACK))
    routes |= {"alpha": Route(LOOPBACK, "127.0.1.1"), "beta": Route(CLUSTER, "10.1.0.2")}

    def route_to(host, wait_s=0):
        if host not in routes:
            raise OSError("no route")
        return routes[host]

    for module in (own_address, agent):
        monkeypatch.setattr(module, "route_to", route_to)
    monkeypatch.setattr(own_address.resolver, "refresh", lambda host: None)
    monkeypatch.setattr(own_address, "interface_addresses", lambda: [LOOPBACK, INTERFACE])
    monkeypatch.delenv("SLURMD_NODENAME", raising=False)
    return routes


def of_node(hosts, **options):
    manager = ",".join(f"tcp://{host}:5550" for host in hosts)
    return choose_address(NodeConfig("server1", manager, **{"secret": "file"} | options)).host


@pytest.mark.parametrize(
    ("hosts", "address"),
    [
        (["alpha"], INTERFACE),
        (["alpha", "unknown", "beta"], CLUSTER),
        (["localhost", "beta"], CLUSTER),
        (["localhost"], LOOPBACK),
        ([LOOPBACK], LOOPBACK),
    ],
)
def test_node_and_ssh_use_loopback_only_if_the_user_means_it(monkeypatch, routes, hosts, address):
    monkeypatch.setenv("SSH_CONNECTION", f"{LOOPBACK} 40000 {routes[hosts[0]].other} 22")
    assert of_node(hosts) == agent._own_address(hosts) == address


@pytest.mark.parametrize(("name", "address"), [("alpha", INTERFACE), ("localhost", LOOPBACK)])
def test_slurm_uses_loopback_only_if_its_configuration_means_it(monkeypatch, name, address):
    monkeypatch.setenv("SLURMD_NODENAME", "n1")
    monkeypatch.setattr(agent, "_slurm_address", lambda node: name)
    assert agent._own_address(["n1"]) == address


def test_default_route_comes_after_other_hosts_and_before_interfaces(routes):
    routes["192.0.2.1"] = Route(DEFAULT, "192.0.2.1")
    assert (of_node(["alpha", "beta"]), of_node(["alpha"])) == (CLUSTER, DEFAULT)


def test_wildcard_advertises_an_external_address_of_its_family(routes):
    routes["2001:db8::1"] = Route("fd00::1", "2001:db8::1")
    assert of_node(["localhost"], bind="tcp://0.0.0.0:5560") == INTERFACE
    assert of_node(["alpha"], bind="tcp://[::]:5560") == "fd00::1"


def test_node_that_advertises_its_own_name_also_listens_where_that_name_leads_locally():
    config = NodeConfig("server1", "tcp://beta:5550", secret="file", advertise="tcp://alpha:5560")
    assert choose_address(config) == ("tcp://0.0.0.0:5560", "alpha", 5560)


def test_node_stays_on_loopback_without_a_secret_or_a_network(monkeypatch):
    assert of_node(["alpha"], secret=None) == LOOPBACK
    monkeypatch.setattr(own_address, "interface_addresses", list)
    assert of_node(["alpha"]) == LOOPBACK


@pytest.mark.parametrize(("name", "host"), [("alpha", "alpha"), ("localhost.localdomain", INTERFACE)])
def test_own_host_is_never_localhost(monkeypatch, name, host):
    monkeypatch.setattr(own_address.socket, "gethostname", lambda: name)
    assert own_address.own_host(ipv6=False) == host
