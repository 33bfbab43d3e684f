"""What an operator is told of nodes that the manager hears, and that others cannot reach."""

from __future__ import annotations

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.protocol import wire


def reasons(world: ManagerHarness) -> list[str]:
    return [one["reason"] for one in world.manager.status()["unreachable"]]


def test_a_loopback_address_is_for_nobody_else() -> None:
    world = ManagerHarness("ABC", join=False)
    world.join("A", endpoint="tcp://127.0.0.1:4000")
    world.join("B", endpoint="tcp://127.0.0.1:4001")
    world.run(200)
    assert not reasons(world), "a cluster on one machine"
    world.names[boot_of("C")] = "C"
    world.heartbeating.add("C")
    body = {"name": "C", "endpoint": "tcp://10.0.0.3:4000", "bound": True, "stack": 2}
    assert world.request(wire.JOIN, "C", body, cluster=0)[0][0] == wire.WELCOME
    assert reasons(world) == [
        f"{name} says that it is at tcp://127.0.0.1:{port}, which only its own machine can reach: "
        "start it with --advertise tcp://ADDRESS:PORT"
        for name, port in (("A", 4000), ("B", 4001))
    ]
    world.run(1000)
    assert world.manager.status()["health"] == "forming", "such a cluster could not work"
    ((kind, (_, code, text)),) = world.join("D", endpoint="tcp://127.0.0.1:4002")
    assert (kind, code) == (wire.REFUSED, wire.BAD_REQUEST)
    assert text.startswith("it says that it is at tcp://127.0.0.1:4002, which only its own machine can reach: start it")
    world.heartbeating.clear()
    world.run(3000)
    assert not reasons(world), "who is silent has other troubles"


def test_who_could_not_reach_a_clusters_nodes_is_not_let_in() -> None:
    world = ManagerHarness("AB", join=False, replicas=1)
    for number, name in enumerate("AB"):
        world.join(name, endpoint=f"tcp://127.0.0.1:400{number}")
    world.run(200)
    body = {"name": "C", "endpoint": "tcp://10.0.0.3:4000", "bound": True, "stack": 2}
    world.names[boot_of("C")] = "C"
    ((kind, (_, _, text)),) = world.request(wire.JOIN, "C", body, cluster=0)
    assert kind == wire.REFUSED
    assert text.startswith("it could not reach the others: A is at tcp://127.0.0.1:4000, which only its own machine")
    assert not reasons(world)


def test_loopback_addresses_on_several_machines_may_be_tunnels() -> None:
    world = ManagerHarness("AB", join=False, replicas=1)
    world.join("A", endpoint="tcp://127.0.0.1:4000")
    world.names[boot_of("B")] = "B"
    world.heartbeating.add("B")
    world.request(
        wire.JOIN, "B", {"name": "B", "endpoint": "tcp://127.0.0.1:4001", "bound": True, "stack": 2}, cluster=0
    )
    world.run(200)
    assert world.manager.status()["health"] != "forming"
    assert not reasons(world)


def test_peers_and_clients_are_quoted_for_a_while() -> None:
    world = ManagerHarness("ABCD", shards=4, working=True)
    world.peer_reports = dict.fromkeys("BCD", "A")
    world.run(2000)
    world.peer_reports.clear()
    (reason,) = reasons(world)
    assert reason.startswith("most of its peers could not reach A ")
    assert reason.endswith(" s ago at tcp://A:1")
    world.run(60_000)
    assert not reasons(world)


def test_a_client_that_reaches_nobody_is_quoted_too() -> None:
    """The manager does not act on its complaint, but shows it: the client may be on another machine, and all nodes on
    loopback addresses."""
    world = ManagerHarness("AB", join=False, replicas=1)
    for number, name in enumerate("AB"):
        world.join(name, endpoint=f"tcp://127.0.0.1:400{number}")
    world.run(200)
    world.client_reports = {7: "A B"}
    world.run(2000)
    assert not world.events_of("shunned")
    assert [reason.split(" s ago ")[1] for reason in reasons(world)] == [
        f"at tcp://127.0.0.1:{port}, which only its own machine can reach: start it with --advertise tcp://ADDRESS:PORT"
        for port in (4000, 4001)
    ]
