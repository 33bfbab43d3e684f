"""Copies are kept on different hosts, and the status says what the loss of one would cost."""

from __future__ import annotations

import socket
from collections import Counter
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.manager.shards.scheduler import _separate_pairs
from zkv.core.placement.initial import Candidate, initial_placement, shares
from zkv.core.placement.rearrange import rearrange
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import UP, Member, Shard, ShardMap
from zkv.runtime.node.host_and_zone import host_of, zone_of
from zkv.text.cluster import remarks, status_text

Sets = list[tuple[int, ...]]
ANYWHERE = st.lists(st.lists(st.integers(1, 13), max_size=5, unique=True).map(tuple), min_size=1, max_size=30)


@st.composite
def clusters(draw: st.DrawFn) -> tuple[list[Candidate], int]:
    """Nodes on up to six hosts in up to three zones, and the number of replicas."""
    zones = draw(st.lists(st.sampled_from("abc"[: draw(st.integers(1, 3))]), min_size=2, max_size=6))
    hosts = draw(st.lists(st.integers(0, len(zones) - 1), min_size=2, max_size=12))
    weights = st.sampled_from(draw(st.sampled_from([[1.0], [0.5, 1.0, 3.7]])))
    nodes = [Candidate(f"n{n}", n, zones[host], draw(weights), f"h{host}") for n, host in enumerate(hosts, 1)]
    return nodes, draw(st.integers(1, min(5, len(nodes))))


def check(nodes: list[Candidate], replicas: int, sets: Sets, off: int = 1) -> None:
    """No set could have fewer copies on one host, nor then be spread better over zones; all nodes have their share."""

    def crowding(members: tuple[Candidate, ...]) -> tuple[int, int]:
        zones = Counter(one.zone for one in members)
        return max(Counter(one.host for one in members).values()), sum(count**2 for count in zones.values())

    best = min(map(crowding, combinations(nodes, replicas)))
    for boots in sets:
        assert len(set(boots)) == len(boots) == replicas
        assert crowding(tuple(nodes[boot - 1] for boot in boots)) == best
    for node, part in zip(nodes, shares(nodes, replicas), strict=True):
        assert abs(sum(node.boot in boots for boots in sets) - part * len(sets)) < off


@given(clusters(), st.integers(1, 100), st.integers(0, 16))
@settings(max_examples=300)
def test_formation(cluster: tuple[list[Candidate], int], shards: int, width: int) -> None:
    nodes, replicas = cluster
    check(nodes, replicas, initial_placement(nodes, shards, replicas, 0))
    check(
        nodes, replicas, initial_placement(nodes, shards, replicas, width), off=len(nodes) // replicas
    )  # each layer rounds


@given(clusters(), ANYWHERE)
@settings(max_examples=300)
def test_from_anywhere(cluster: tuple[list[Candidate], int], current: Sets) -> None:
    nodes, replicas = cluster
    sets = rearrange(nodes, current, replicas, 4).sets
    check(nodes, replicas, sets)
    assert rearrange(nodes, sets, replicas, 4).sets == sets


@given(clusters(), ANYWHERE)
def test_one_host_for_all_or_for_each_changes_nothing(cluster: tuple[list[Candidate], int], current: Sets) -> None:
    nodes, replicas = cluster
    named = [[node._replace(host=host.format(node.boot)) for node in nodes] for host in ("", "one", "own{}")]
    none, one, own = (
        (initial_placement(some, 64, replicas, 8), rearrange(some, current, replicas, 4)) for some in named
    )
    assert none == one == own


def test_who_stands_in_for_one_of_a_pair_is_on_a_free_host() -> None:
    members = [Member(boot, f"n{boot}", "", "", 1.0, UP, host=host) for boot, host in enumerate("xyxz", 1)]
    target: Sets = [(1, 2)]
    _separate_pairs(target, ShardMap(1, 1, {}, (Shard(1, 1, (1, 2)),)), members, {(1, 2)})
    assert target == [(1, 4)]


@pytest.mark.parametrize(("disk", "host", "fields"), [(False, "", 9), (True, "", 11), (False, "h", 12)])
def test_members_without_a_host_are_sent_as_in_older_logs(disk: bool, host: str, fields: int) -> None:
    map = ShardMap(1, 1, {1: Member(1, "n", "", "", 1.0, UP, disk=disk, host=host)}, (Shard(1, 1, (1,)),))
    assert len(map.to_wire()[3][0]) == fields
    assert ShardMap.from_wire(map.to_wire()) == map


@pytest.mark.parametrize(
    ("address", "name", "zone"),
    [("top.leaf.n1", "n1", "leaf"), ("n1", "n1", ""), ("n1.lan", "n1.lan", ""), ("s.n1", "", "s"), ("", "", "")],
)
def test_what_slurm_says(address: str, name: str, zone: str) -> None:
    environment = {"SLURM_TOPOLOGY_ADDR": address, "SLURMD_NODENAME": name}
    assert (host_of(environment), zone_of(environment)) == (name or socket.gethostname(), zone)


def join(world: ManagerHarness, name: str, host: str) -> None:
    world.names[boot_of(name)] = name
    world.heartbeating.add(name)
    world.load[name] = Load(keys=60)
    world.request(wire.JOIN, name, {"name": name, "endpoint": f"tcp://{name}:1", "host": host}, cluster=0)
    world.run(500)


def test_a_second_host_takes_a_copy_of_everything() -> None:
    world = ManagerHarness("AB", join=False, working=True, replicas=2, shards=6)
    join(world, "A", "x")
    join(world, "B", "x")
    assert "host" not in status_text(world.manager.status())
    world.backfilling = False
    join(world, "C", "y")
    assert remarks(world.manager.status())[-3].startswith("1 of 2 hosts must NOT fail: at worst (x) 6 shards")
    world.backfilling = True
    world.load |= {"A": Load(keys=30), "B": Load(keys=30)}
    world.run_until_stable()
    status = world.manager.status()
    assert [node["host"] for node in status["nodes"]] == ["x", "x", "y"]
    assert remarks(status)[:1] == [
        "any one of 2 hosts may fail: at worst (x) 6 shards (about 60 keys) left with fewer copies"
    ]
