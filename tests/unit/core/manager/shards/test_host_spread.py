"""Copies are kept on different hosts, and the status says what the loss of one would cost."""

from __future__ import annotations

import socket
from collections import Counter
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.wording import check_wording
from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.manager.admin.failure_impact import failure_impact
from zkv.core.manager.shards.scheduler import _separate_pairs
from zkv.core.placement.initial import Candidate, initial_placement, shares
from zkv.core.placement.rearrange import rearrange
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import UP, Member, Shard, ShardMap
from zkv.runtime import system
from zkv.runtime.node.host_and_zone import host_of, machine_of, zone_of
from zkv.text.cluster import remarks, status_text

Sets = list[tuple[int, ...]]
ANYWHERE = st.lists(st.lists(st.integers(1, 13), max_size=5, unique=True).map(tuple), min_size=1, max_size=30)


@st.composite
def clusters(draw: st.DrawFn) -> tuple[list[Candidate], int]:
    """Draw nodes on up to six hosts in up to three zones, and a number of replicas."""
    zones = draw(st.lists(st.sampled_from("abc"[: draw(st.integers(1, 3))]), min_size=2, max_size=6))
    hosts = draw(st.lists(st.integers(0, len(zones) - 1), min_size=2, max_size=12))
    weights = st.sampled_from(draw(st.sampled_from([[1.0], [0.5, 1.0, 3.7]])))
    nodes = [Candidate(f"n{n}", n, zones[host], draw(weights), f"h{host}") for n, host in enumerate(hosts, 1)]
    return nodes, draw(st.integers(1, min(5, len(nodes))))


def check(nodes: list[Candidate], replicas: int, sets: Sets, off: int = 1) -> None:
    """Assert that each shard is spread optimally over hosts and then zones, and that each node has its share."""

    def crowding(members: tuple[Candidate, ...]) -> tuple[int, int]:
        zones = Counter(member.zone for member in members)
        return max(Counter(member.host for member in members).values()), sum(count**2 for count in zones.values())

    best = min(map(crowding, combinations(nodes, replicas)))
    for boots in sets:
        assert len(set(boots)) == len(boots) == replicas
        assert crowding(tuple(nodes[boot - 1] for boot in boots)) == best
    for node, part in zip(nodes, shares(nodes, replicas), strict=True):
        assert abs(sum(node.boot in boots for boots in sets) - part * len(sets)) < off


@pytest.mark.extended
@given(clusters(), st.integers(1, 100), st.integers(0, 16))
@settings(max_examples=300)
def test_initial_placement_spreads_copies_over_hosts_and_zones(
    cluster: tuple[list[Candidate], int], shards: int, width: int
) -> None:
    nodes, replicas = cluster
    check(nodes, replicas, initial_placement(nodes, shards, replicas, 0))
    check(
        nodes, replicas, initial_placement(nodes, shards, replicas, width), off=len(nodes) // replicas
    )  # each layer rounds


@pytest.mark.extended
@given(clusters(), ANYWHERE)
@settings(max_examples=300)
def test_rearrange_spreads_copies_from_any_starting_point(cluster: tuple[list[Candidate], int], current: Sets) -> None:
    nodes, replicas = cluster
    sets = rearrange(nodes, current, replicas, 4).sets
    check(nodes, replicas, sets)
    assert rearrange(nodes, sets, replicas, 4).sets == sets


@given(clusters(), ANYWHERE)
def test_placement_ignores_hosts_if_all_are_equal_or_all_differ(
    cluster: tuple[list[Candidate], int], current: Sets
) -> None:
    nodes, replicas = cluster
    named = [[node._replace(host=host.format(node.boot)) for node in nodes] for host in ("", "one", "own{}")]
    none, shared, own = (
        (initial_placement(some, 64, replicas, 8), rearrange(some, current, replicas, 4)) for some in named
    )
    assert none == shared == own


def test_substitute_for_a_separated_node_is_on_an_unused_host() -> None:
    members = [Member(boot, f"n{boot}", "", "", 1.0, UP, host=host) for boot, host in enumerate("xyxz", 1)]
    target: Sets = [(1, 2)]
    _separate_pairs(target, ShardMap(1, 1, {}, (Shard(1, 1, (1, 2)),)), members, {(1, 2)})
    assert target == [(1, 4)]


@pytest.mark.parametrize(("disk", "host", "fields"), [(False, "", 9), (True, "", 11), (False, "h", 12)])
def test_member_without_a_host_keeps_the_older_encoding(disk: bool, host: str, fields: int) -> None:
    map = ShardMap(1, 1, {1: Member(1, "n", "", "", 1.0, UP, disk=disk, host=host)}, (Shard(1, 1, (1,)),))
    assert len(map.to_wire()[3][0]) == fields
    assert ShardMap.from_wire(map.to_wire()) == map


@pytest.mark.parametrize(
    ("address", "name", "zone"),
    [("top.leaf.n1", "n1", "leaf"), ("n1", "n1", ""), ("n1.lan", "n1.lan", ""), ("s.n1", "", "s"), ("", "", "")],
)
def test_host_and_zone_are_read_from_slurm_variables(address: str, name: str, zone: str) -> None:
    environment = {"SLURM_TOPOLOGY_ADDR": address, "SLURMD_NODENAME": name}
    assert (host_of(environment), zone_of(environment)) == (name or socket.gethostname(), zone)
    assert machine_of(environment) == ("" if name else system.boot_id())


def join(harness: ManagerHarness, name: str, host: str) -> None:
    harness.names[boot_of(name)] = name
    harness.heartbeating.add(name)
    harness.load[name] = Load(keys=60)
    harness.request(wire.JOIN, name, {"name": name, "endpoint": f"tcp://{name}:1", "host": host}, cluster=0)
    harness.run(500)


def join_from(harness: ManagerHarness, name: str, hostname: str, machine: str | None) -> None:
    harness.names[boot_of(name)] = name
    harness.heartbeating.add(name)
    body = {"name": name[0], "endpoint": f"tcp://{name[0]}:1", "host": hostname, "machine": machine}
    harness.request(wire.JOIN, name, body, cluster=0)


def hosts(harness: ManagerHarness) -> list[str]:
    return [node["host"] for node in harness.manager.status()["nodes"]]


def four_containers(machines: list[str | None]) -> ManagerHarness:
    harness = ManagerHarness("ABCD", join=False, working=True, replicas=2, shards=12)
    for name, machine in zip("ABCD", machines, strict=True):
        join_from(harness, name, name.lower(), machine)
    harness.run_until_stable()
    return harness


@pytest.mark.parametrize(
    ("machines", "expected"),
    [(["1"] * 4, "aaaa"), (["1", "1", "2", "2"], "aacc"), (["1", "2", "3", "4"], "abcd"), ([None, "1"] * 2, "abcb")],
)
def test_nodes_of_one_machine_are_one_host(machines: list[str | None], expected: str) -> None:
    harness = four_containers(machines)
    assert hosts(harness) == list(expected)
    stakes = harness.manager.status()["stakes"]["hosts"]
    assert [stake["lost_shards"] for stake in stakes] == ([12] if expected == "aaaa" else [0] * len(set(expected)))


def test_new_container_takes_the_host_of_its_machine() -> None:
    harness = four_containers(["1"] * 4)
    harness.report_dead("A")
    join_from(harness, "A'", "new", "1")
    assert hosts(harness) == ["a"] * 4


@pytest.mark.parametrize("order", ["ABCD", "DCBA"])
def test_restart_of_the_manager_changes_no_host_and_moves_nothing(order: str) -> None:
    harness = four_containers(["1", "1", "2", "2"])
    before = harness.map()
    harness.start_manager(2)
    for name in order:
        join_from(harness, name, name.lower(), "1" if name in "AB" else "2")
    harness.run_until_stable()
    assert (hosts(harness), harness.map()) == (list("aacc"), before)


def test_members_follow_a_new_container_that_a_new_manager_hears_first() -> None:
    harness = four_containers(["1"] * 4)
    harness.start_manager(2)
    join_from(harness, "E", "e", "1")
    for name in "ABCD":
        join_from(harness, name, name.lower(), "1")
    assert hosts(harness) == ["e"] * 5


def test_keys_of_a_node_without_shards_do_not_count_in_the_impact_of_a_failure() -> None:
    members = {boot: Member(boot, f"n{boot}", f"tcp://h:{boot}", "", 1.0, UP) for boot in (1, 2)}
    shard_map = ShardMap(9, 7, members, (Shard(1, 1, (1,)),) * 4)
    impact = failure_impact(shard_map, members.values(), {1: Load(keys=40), 2: Load(keys=1000)})
    assert impact["hosts"][0]["lost_keys"] == 40


def test_second_host_gets_a_copy_of_every_shard() -> None:
    harness = ManagerHarness("AB", join=False, working=True, replicas=2, shards=6)
    join(harness, "A", "x")
    join(harness, "B", "x")
    assert "host" not in status_text(harness.manager.status())
    harness.backfilling = False
    join(harness, "C", "y")
    status = harness.manager.status()
    worst = status["stakes"]["hosts"][0]
    assert (worst["name"], worst["lost_shards"]) == ("x", 6)
    check_wording(remarks(status)[-2])
    harness.backfilling = True
    harness.load |= {"A": Load(keys=30), "B": Load(keys=30)}
    harness.run_until_stable()
    status = harness.manager.status()
    assert [node["host"] for node in status["nodes"]] == ["x", "x", "y"]
    worst = status["stakes"]["hosts"][0]
    assert worst == {"name": "x", "lost_shards": 0, "lost_keys": 0, "short_shards": 6, "short_keys": 60}
    check_wording(remarks(status)[0])
    check_wording(remarks(status)[1])
