"""The advice to add or drain a node, which must not oscillate when it is followed."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.wording import check_wording
from zkv.core.manager.admin.scaling_advice import advise
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import UP, Member

GIB = 2**30


def advice_for(loads: list[Load], copies: list[int] | None = None, replicas: int = 3) -> dict[str, Any]:
    nodes = [Member(n, f"server{n}", "tcp://h:1", "", 1.0, UP) for n in range(1, len(loads) + 1)]
    held = dict(enumerate(copies or [100] * len(loads), start=1))
    return advise(nodes, dict(enumerate(loads, start=1)), held, replicas)


def check_low_memory(advice: dict[str, Any], percent: int) -> None:
    """Assert that `advice` is to add a node because server2 has only this much memory free."""
    assert (advice["advice"], advice["figures"]["least_free_permille"]) == ("add", 10 * percent)
    assert {str(percent), "server2"} <= set(advice["reason"].split())
    check_wording(advice["reason"])


def test_add_is_advised_when_nodes_are_busy() -> None:
    advice = advice_for([Load(busy_permille=700), Load(busy_permille=820), Load(busy_permille=760)])
    assert (advice["advice"], advice["node"]) == ("add", None)
    assert "76 %" in advice["reason"]
    check_wording(advice["reason"])
    assert advice["figures"]["busy_permille"] == 760


def test_add_is_advised_when_a_host_is_low_on_memory() -> None:
    roomy, tight = Load(rss_bytes=GIB, free_bytes=8 * GIB), Load(rss_bytes=9 * GIB, free_bytes=GIB)
    advice = advice_for([roomy, tight, roomy])
    assert advice["advice"] == "add"
    check_low_memory(advice, 10)
    assert advice_for([roomy] * 3)["advice"] == "none"


def test_free_memory_is_measured_against_the_memory_limit() -> None:
    roomy, tight, over = (Load(bytes=part, limit_bytes=100) for part in (50, 90, 110))
    check_low_memory(advice_for([roomy, tight]), 10)
    check_low_memory(advice_for([roomy, over]), 0)
    assert advice_for([roomy, roomy, roomy], replicas=1)["advice"] == "drain"
    assert advice_for([Load(bytes=60, limit_bytes=100)] * 3, replicas=1)["advice"] == "none", (
        "the other nodes would be 90 % full"
    )


def test_drain_of_the_smallest_node_is_advised_when_nodes_are_idle() -> None:
    advice = advice_for([Load(busy_permille=100)] * 5, [100, 90, 100, 90, 100])
    assert (advice["advice"], advice["node"]) == ("drain", "server2")
    assert advice["figures"]["busy_permille_with_one_less"] == 125


def test_drain_is_not_advised_below_the_number_of_replicas() -> None:
    assert advice_for([Load()] * 3)["advice"] == "none"
    assert advice_for([Load()], replicas=1)["advice"] == "none"
    assert advice_for([Load()] * 2, replicas=1)["advice"] == "drain"


def test_drain_is_not_advised_if_the_data_would_not_fit() -> None:
    full = Load(bytes=3 * GIB, rss_bytes=4 * GIB, free_bytes=GIB)
    assert advice_for([full] * 5)["advice"] == "none"


def test_nothing_is_advised_until_all_nodes_have_reported() -> None:
    nodes = [Member(n, f"server{n}", "tcp://h:1", "", 1.0, UP) for n in (1, 2)]
    assert advise(nodes, {1: Load(busy_permille=1000)}, {}, 1)["advice"] == "none"


@pytest.mark.extended
def test_following_the_advice_does_not_oscillate() -> None:
    """With a constant total load, the advice must not alternate between adding and draining."""
    for work in range(0, 20_000, 100):
        nodes = 4
        kinds = []
        for _ in range(40):
            advice = advice_for([Load(busy_permille=min(1000, work // nodes))] * nodes)["advice"]
            kinds.append(advice)
            nodes += {"add": 1, "drain": -1, "none": 0}[advice]
        assert not {"add", "drain"} <= set(kinds), f"{work} permille of work in all"


def advice_with_joint_shards(*busy_permille):
    nodes = [Member(boot, f"server{boot}", "", "", 1.0, UP) for boot in range(len(busy_permille))]
    loads = {boot: Load(busy_permille=busy) for boot, busy in enumerate(busy_permille)}
    return advise(nodes, loads, {}, 3, joint_nodes=3)["advice"]


def test_busy_primary_of_joint_shards_calls_for_a_node():
    assert advice_with_joint_shards(900, 50, 50) == "add"
    assert advice_with_joint_shards(900, 50, 50, 50) == "none"


def test_drain_that_gathers_the_shards_is_advised_only_if_one_primary_would_cope():
    assert advice_with_joint_shards(190, 190, 190, 190) == "none"
    assert advice_with_joint_shards(100, 100, 100, 100) == "drain"
