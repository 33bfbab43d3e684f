"""A node reports the shards that are much larger or busier than its others, and nothing if they are even."""

from __future__ import annotations

from typing import Any

import pytest

from zkv.core import operations
from zkv.core.keys import PREFIX, TUPLE_PREFIX
from zkv.core.namespaces import prefix_of
from zkv.core.node.measurements import outlier_survey
from zkv.core.node.measurements.outlier_survey import OutlierSurvey
from zkv.core.node.state import NodeState
from zkv.core.protocol.messages import OutlierReport
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta, Shard, ShardMap, shard_of_namespace


class Surveyed:
    """A node that is the primary of all shards."""

    def __init__(self, shards: int) -> None:
        shard_map = ShardMap.empty(1).with_changes(Delta(1, 0, 1, dict.fromkeys(range(shards), Shard(1, 1, (1,)))))
        self.state, self.survey = NodeState("A", 1, ClusterSettings(shards=shards), shard_map), OutlierSurvey()

    def put(self, shard: int, count: int, value: Any = "v", name: str = "key") -> None:
        keys = [f"{name}{shard}-{number}" for number in range(count)]
        self.state.storage.store.apply([shard] * count, keys, [1] * count, [value] * count)

    def run(self, seconds: int, keys: list[Any] = ()) -> OutlierReport | None:
        """Serve `keys` in each second, and return the report at the end."""
        for _ in range(seconds):
            for key in keys:
                self.state.stats.traffic.add(operations.GET, [key], None)
            for _ in range(10):
                self.state.now_ms += 100
                self.survey.advance(self.state, self.state.storage.store, self.state.stats.traffic)
            self.state.stats.traffic.rotate(self.state.now_ms)
        return self.survey.report()


@pytest.fixture(autouse=True)
def small_outliers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outlier_survey, "MIN_BYTES", 50_000)


@pytest.mark.parametrize("shards", [1, 4, 64])
def test_even_data_and_load_have_no_outliers(shards: int) -> None:
    node = Surveyed(shards)
    for shard in range(shards if shards != 4 else 3):  # one shard may just have arrived
        node.put(shard, 400)
    assert node.run(12, [f"key{number}" for number in range(2000)]) is None


def test_shards_with_many_keys_or_large_values_are_reported_with_their_sizes() -> None:
    node, store_bytes = Surveyed(64), []
    for shard in range(64):
        node.put(shard, 100 + shard)
    for shard, count, value in ((7, 5000, "v"), (9, 5, b"x" * 100_000)):
        before = node.state.storage.store.bytes
        node.put(shard, count, value, "more")
        store_bytes.append(node.state.storage.store.bytes - before)
    report = node.run(3)
    assert (report.large, report.busy) == ([7, 9], [])
    assert report.sizes == pytest.approx(store_bytes, rel=0.1)


def test_busy_shard_is_reported_until_its_load_ends() -> None:
    node = Surveyed(64)
    keys = [key for number in range(500) for key in (f"{prefix_of('{shop}')}{number}", f"key{number}")]
    report = node.run(12, keys)
    assert report.busy == [shard_of_namespace("{shop}", 64)]
    assert report.rates[0] == pytest.approx(500, rel=0.25)
    assert node.run(16) is None


def test_little_load_and_malformed_keys_make_no_outlier() -> None:
    keys = [PREFIX, TUPLE_PREFIX, TUPLE_PREFIX + b"\xff" * 5000, "", *["hot"] * 50]
    assert Surveyed(64).run(12, keys) is None


def test_unchanged_data_is_not_measured_again(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Surveyed(8)
    node.put(3, 2000)
    report = node.run(3)
    monkeypatch.setattr(outlier_survey, "measure_shard", None)
    assert node.run(30) == report is not None
