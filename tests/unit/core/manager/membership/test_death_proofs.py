"""Proofs of death: when a port proves that its process has exited, and when only an operator can (SAFETY 32, 33)."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.wording import check_wording
from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.manager.effects import Probe
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD, UP


def state(harness: ManagerHarness, name: str) -> int:
    return harness.manager.roster.members[boot_of(name)].state


def containers(**settings: Any) -> ManagerHarness:
    """Return a cluster of nodes in containers, each of which advertises the address of a port forwarder."""
    harness = ManagerHarness("ABC", join=False, **settings)
    for name in "ABC":
        harness.join(name, bound=False)
    harness.run(200)
    for name in "ABC":
        harness.active(name)
    harness.transcript()
    return harness


def restarted(harness: ManagerHarness) -> None:
    """Restart all containers, with the same names and addresses but new processes."""
    harness.heartbeating.clear()
    harness.run(2000)
    for name in "ABC":
        harness.join(f"{name}'", endpoint=f"tcp://{name}:1", node=name, bound=False)
    harness.working = True
    harness.run(6000)


def test_rule_32_refusal_by_a_port_forwarder_is_no_proof_of_death() -> None:
    """`docker-proxy`, `ssh -L` or a NAT rule may be restarted, and refuse connections, while the node behind it is only
    paused and still holds leases."""
    harness = containers()
    harness.heartbeating.discard("A")
    harness.run(500)
    if "A" in harness.probes:
        harness.step(probes=[(boot_of("A"), True)])
    assert state(harness, "A") == UP


def test_probe_names_the_network_stack_of_the_port() -> None:
    harness = ManagerHarness()
    harness.heartbeating.discard("A")
    harness.run(350)
    effects = []
    for _ in range(3):
        harness.now_ms += 50
        effects += harness.step()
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
def test_rule_32_rebinding_a_port_proves_death_only_in_the_same_stack(about: dict[str, Any], proven: bool) -> None:
    """Two hosts may have the same private address, and a port that is only advertised may belong to another process."""
    harness = ManagerHarness()
    harness.heartbeating.discard("A")
    harness.run(500)
    harness.names[boot_of("A'")] = "A'"
    harness.request(wire.JOIN, "A'", {"name": "A", "endpoint": "tcp://A:1", **about}, cluster=0)
    assert (state(harness, "A") == DEAD) == proven


def test_restarted_manager_remembers_which_nodes_own_their_ports() -> None:
    harness = containers()
    harness.start_manager(2)
    assert not any(member.owns_port for member in harness.manager.roster.members.values())


def test_declare_dead_accepts_only_silent_members_and_is_idempotent() -> None:
    harness = ManagerHarness("ABC", shards=3, replicas=1, working=True)
    assert "zkv launch kill A" in harness.refusal("declare-dead", boots=[boot_of("A")])
    assert f"{7:016x}" in harness.refusal("declare-dead", boots=[7])
    harness.heartbeating.discard("A")
    harness.run(1000)
    assert [member["name"] for member in harness.manager.status()["awaited"]] == ["A"]
    dead = {"dead": [{"name": "A", "boot": "000000010000000a"}]}
    for _ in range(2):  # the request is repeated if a reply is lost
        assert harness.admin("declare-dead", boots=[boot_of("A")]) == dead
    assert state(harness, "A") == DEAD
    check_wording(harness.events_of("death")[-1].text)
    assert harness.manager.status()["awaited"] == []
    assert harness.admin("reset") == {"reset": [0]}
    harness.heartbeating.add("A")
    ((_, (_, code, _)),) = harness.join("A")
    assert code == wire.WRONG_BOOT, "a node that was declared dead cannot rejoin"


def test_declare_dead_is_refused_for_an_isolated_node_that_sends_heartbeats() -> None:
    harness = ManagerHarness("ABCD", shards=4, working=True)
    harness.peer_reports = dict.fromkeys("BCD", "A")
    harness.run(2000)
    assert state(harness, "A") != UP
    harness.refusal("declare-dead", boots=[boot_of("A")])


def test_rule_33_restarted_containers_are_reset_only_on_command() -> None:
    """New processes with the same names and addresses do not prove that the old ones are dead, so there is no automatic
    reset. A single operator command is enough.
    """
    harness = containers(on_loss="reset", loss_grace_s=1.0)
    restarted(harness)
    assert not harness.events_of("reset")
    assert harness.admin("reset") == {"reset": [0, 1]}
    harness.run(500)
    assert {boot for shard in harness.manager.map.shards for boot in shard.replicas} <= {
        boot_of(f"{n}'") for n in "ABC"
    }


def test_restarted_containers_are_reset_once_the_old_ones_are_declared_dead() -> None:
    harness = containers(on_loss="reset", loss_grace_s=1.0)
    restarted(harness)
    harness.admin("declare-dead", boots=[boot_of(name) for name in "ABC"])
    harness.run(500)
    assert harness.events_of("reset")


def test_stuck_recovery_finishes_when_silent_members_are_declared_dead() -> None:
    """A restarted manager that cannot hear most members must wait, because they might know a newer map."""
    harness = ManagerHarness("ABCDE", shards=4, working=True)
    harness.heartbeating -= set("BCDE")
    harness.start_manager(2)
    harness.run(10_000)
    assert "zkv admin declare-dead NAME" in harness.manager.status()["recovery"]
    harness.admin("declare-dead", boots=[boot_of(name) for name in "BCDE"])
    harness.run_until_stable()
    assert harness.manager.status()["recovery"] is None
    assert {shard.replicas for shard in harness.manager.map.shards if boot_of("A") in shard.replicas} == {
        (boot_of("A"),)
    }
