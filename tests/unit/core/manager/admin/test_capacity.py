"""The "memory" field of the status: nodes over their limits, and whether the data fits without the largest node."""

from __future__ import annotations

from typing import Any

import pytest

from zkv.core.manager.admin.capacity import memory_status
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import DOWN, UP, Member, Shard, ShardMap


def status_of(held: list[tuple[int, int]], replicas: int, **first: Any) -> dict[str, Any]:
    """Return the memory status for the (bytes, limit) of server1, server2 and so on. `first` overrides fields of
    server1.
    """
    members = [Member(n, f"server{n}", f"tcp://h:{n}", "", 1.0, UP) for n in range(1, len(held) + 1)]
    members[0] = members[0]._replace(**first)
    count = min(replicas, len(held))
    boots = range(1, len(held) + 1)
    shards = tuple(Shard(1, 1, tuple((*boots, *boots)[n % len(held) :][:count])) for n in range(12))
    load = {n: Load(bytes=size, limit_bytes=limit) for n, (size, limit) in enumerate(held, start=1)}
    return memory_status(ShardMap(9, 1, {member.boot: member for member in members}, shards), members, load, replicas)


def test_memory_status_lists_nodes_over_their_limit() -> None:
    shown = status_of([(50, 60), (70, 60), (60, 60), (61, 60)], 2)
    assert (shown["bytes"], shown["limit_bytes"], shown["over"]) == (241, 240, ["server2", "server4"])
    assert shown["largest"] == "server2"
    assert status_of([(50, 60), (70, 0)], 1) == {
        "bytes": 120,
        "limit_bytes": 0,
        "over": [],
        "largest": "server2",
        "fits_after_loss": None,
    }


@pytest.mark.parametrize(
    ("held", "replicas", "fits"),
    [
        ([(60, 100)] * 3, 2, True),  # 180 into 200
        ([(70, 100)] * 3, 2, False),  # 210 into 200
        ([(60, 100)] * 3, 1, True),
        ([(90, 100)] * 3, 3, True),  # every node already has all data
        ([(90, 100), (90, 100), (90, 80)], 3, False),
        # One full copy takes 80 bytes. The first case loses the node with the high limit, and the second loses the last
        # node.
        ([(59, 1000), (60, 60), (60, 60), (61, 60)], 3, False),
        ([(60, 1000), (60, 81), (60, 81), (61, 60)], 3, True),
        ([(50, 100)], 1, False),  # no node is left
        ([(50, 0), (50, 100)], 1, None),
    ],
)
def test_fits_after_loss_assumes_that_the_largest_node_fails(
    held: list[tuple[int, int]], replicas: int, fits: bool | None
) -> None:
    assert status_of(held, replicas)["fits_after_loss"] is fits


def test_fits_after_loss_ignores_room_on_down_and_draining_nodes() -> None:
    held = [(0, 1000), (60, 100), (70, 100), (60, 100)]
    assert status_of(held, 2)["fits_after_loss"] is True
    assert status_of([(size, 100) for size, _ in held], 2, state=DOWN)["fits_after_loss"] is True  # 190 into 200
    assert status_of([(size, 90) for size, _ in held], 2, state=DOWN)["fits_after_loss"] is False
    assert status_of([(size, 90) for size, _ in held], 2, draining=True)["fits_after_loss"] is False
