"""Proofs of death: what a port says of the process that had it, and what only an operator can say (SAFETY 32, 33)."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.manager.effects import Probe
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD, UP


def state(world: ManagerHarness, name: str) -> int:
    return world.manager.roster.members[boot_of(name)].state


def containers(**settings: Any) -> ManagerHarness:
    """Nodes in containers: each advertises an address at which a forwarder listens."""
    world = ManagerHarness("ABC", join=False, **settings)
    for name in "ABC":
        world.join(name, bound=False)
    world.run(200)
    for name in "ABC":
        world.active(name)
    world.transcript()
    return world


def restarted(world: ManagerHarness) -> None:
    """All containers are started anew: the same names and addresses, new processes."""
    world.heartbeating.clear()
    world.run(2000)
    for name in "ABC":
        world.join(f"{name}'", endpoint=f"tcp://{name}:1", node=name, bound=False)
    world.working = True
    world.run(6000)


def test_rule_32_a_forwarder_that_refuses_proves_nothing_of_the_node_behind_it() -> None:
    """`docker-proxy`, `ssh -L` or a NAT rule may be restarted, and refuse connections, while the node behind it is only
    paused and still holds leases."""
    world = containers()
    world.heartbeating.discard("A")
    world.run(500)
    if "A" in world.probes:
        world.step(probes=[(boot_of("A"), True)])
    assert state(world, "A") == UP


def test_a_port_is_looked_at_in_the_stack_where_it_was_bound() -> None:
    world = ManagerHarness()
    world.heartbeating.discard("A")
    world.run(350)
    effects = []
    for _ in range(3):
        world.now_ms += 50
        effects += world.step()
    assert Probe(boot_of("A"), "tcp://A:1", 1) in effects


@pytest.mark.parametrize(
    ("about", "proven"),
    [
        ({"bound": True, "stack": 1}, True),
        ({"bound": False, "stack": 1}, False),
        ({"bound": True, "stack": 2}, False),
        ({"bound": True, "stack": 0}, False),
    ],
)
def test_rule_32_a_port_bound_anew_proves_the_end_of_who_had_it_in_the_same_stack(
    about: dict[str, Any], proven: bool
) -> None:
    """Two machines may have the same private address, and a port that is only advertised may be another process's."""
    world = ManagerHarness()
    world.heartbeating.discard("A")
    world.run(500)
    world.names[boot_of("A'")] = "A'"
    world.request(wire.JOIN, "A'", {"name": "A", "endpoint": "tcp://A:1", **about}, cluster=0)
    assert (state(world, "A") == DEAD) == proven


def test_a_restarted_manager_still_knows_whose_ports_prove_something() -> None:
    world = containers()
    world.start_manager(2)
    assert not any(member.owns_port for member in world.manager.roster.members.values())


def test_an_operator_declares_dead_whom_nothing_else_can() -> None:
    world = ManagerHarness("ABC", shards=3, replicas=1, working=True)
    spoke = world.admin("declare-dead", boots=[boot_of("A")])
    assert "spoke a moment ago: end its process first (zkv-launch kill A)" in spoke
    assert "no member's boot id" in world.admin("declare-dead", boots=[7])
    world.heartbeating.discard("A")
    world.run(1000)
    assert [member["name"] for member in world.manager.status()["awaited"]] == ["A"]
    dead = {"dead": [{"name": "A", "boot": "000000010000000a"}]}
    for _ in range(2):  # an answer may get lost, and the question be repeated
        assert world.admin("declare-dead", boots=[boot_of("A")]) == dead
    assert state(world, "A") == DEAD
    assert world.events_of("death")[-1].text.endswith("is dead: an operator said so")
    assert world.manager.status()["awaited"] == []
    assert world.admin("reset") == {"reset": [0]}
    world.heartbeating.add("A")
    ((_, (_, code, _)),) = world.join("A")
    assert code == wire.WRONG_BOOT, "what was given up does not come back"


def test_whom_peers_cannot_reach_speaks_all_the_same() -> None:
    world = ManagerHarness("ABCD", shards=4, working=True)
    world.peer_reports = dict.fromkeys("BCD", "A")
    world.run(2000)
    assert state(world, "A") != UP
    assert "spoke a moment ago" in world.admin("declare-dead", boots=[boot_of("A")])


def test_rule_33_a_cache_in_containers_begins_anew_when_its_operator_says_so() -> None:
    """New processes with the names and addresses of the old ones do not prove that these are dead, so nothing is reset
    by itself. One command of the operator is enough."""
    world = containers(on_loss="reset", loss_grace_s=1.0)
    restarted(world)
    assert not world.events_of("reset")
    assert world.admin("reset") == {"reset": [0, 1]}
    world.run(500)
    assert {boot for shard in world.manager.map.shards for boot in shard.replicas} <= {boot_of(f"{n}'") for n in "ABC"}


def test_or_by_itself_once_each_of_them_is_declared_dead() -> None:
    world = containers(on_loss="reset", loss_grace_s=1.0)
    restarted(world)
    world.admin("declare-dead", boots=[boot_of(name) for name in "ABC"])
    world.run(500)
    assert world.events_of("reset")


def test_a_manager_that_is_not_certain_goes_on_when_the_silent_are_declared_dead() -> None:
    """A manager that was started again and cannot hear most members has to wait: they might know a newer map. An
    operator who declares them dead ends the wait."""
    world = ManagerHarness("ABCDE", shards=4, working=True)
    world.heartbeating -= set("BCDE")
    world.start_manager(2)
    world.run(10_000)
    assert world.manager.status()["recovery"].endswith("zkv-admin declare-dead NAME")
    world.admin("declare-dead", boots=[boot_of(name) for name in "BCDE"])
    world.run_until_stable()
    assert world.manager.status()["recovery"] is None
    assert {shard.replicas for shard in world.manager.map.shards if boot_of("A") in shard.replicas} == {(boot_of("A"),)}
