"""A nearly full node finds its largest shards and key with bounded work, and any other node does not look."""

from __future__ import annotations

from typing import Any

import pytest

from zkv.core import namespaces
from zkv.core.keys import member_prefix, pack_tuple
from zkv.core.node.measurements import memory_survey
from zkv.core.node.measurements.memory_survey import MemorySurvey, measure_shard
from zkv.core.node.state import NodeState
from zkv.core.node.storage.storage import Storage
from zkv.core.node.storage.store import Store
from zkv.core.protocol import messages
from zkv.core.protocol.collections import Header
from zkv.core.protocol.messages import REPORTED_KEY_CHARS, REPORTED_SHARDS, Announcement, MemoryReport, SettingsReport
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap

SHARDS = 16


@pytest.fixture
def storage() -> Storage:
    return NodeState("A", 1, ClusterSettings(shards=SHARDS), ShardMap.empty(1)).storage


@pytest.fixture
def measured(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The keys of the entries whose size is computed."""
    keys: list[Any] = []
    size_of_entry = Store.size_of_entry

    def counted(store: Store, key: Any, entry: Any) -> int:
        keys.append(key)
        return size_of_entry(store, key, entry)

    monkeypatch.setattr(Store, "size_of_entry", counted)
    return keys


def put(store: Store, shard: int, entries: dict[Any, Any]) -> None:
    store.apply([shard] * len(entries), list(entries), [1] * len(entries), list(entries.values()))


def put_collection(store: Store, shard: int, name: str, generation: int, length: int) -> None:
    anchor, header = member_prefix(shard, generation), Header(1, generation, length, 0).packed()
    put(store, shard, {name: header, anchor: name} | {anchor + b"%d" % item: "x" * 100 for item in range(length)})


def surveyed(storage: Storage) -> MemoryReport:
    storage.limit_bytes, survey = storage.used_bytes, MemorySurvey()
    for _ in range(SHARDS):
        survey.advance(storage, 0, 0.0)
    report = survey.report(storage.store)
    assert report is not None
    return report


def test_collection_is_found_among_many_keys_and_collections(storage: Storage) -> None:
    store = storage.store
    put(store, 3, {f"early{number}": "v" for number in range(1000)})
    for number in range(200):
        put_collection(store, 3, f"c{number}", number + 1, 3000 if number == 150 else 2)
    put(store, 3, {f"late{number}": "v" for number in range(1000)})
    shard_bytes = store.bytes
    put(store, 5, {"other": "x" * 5000})
    report = surveyed(storage)
    assert (report.shards, report.key, report.key_bytes) == ([3, 5], "'c150'", store.size_of_key(3, "c150"))
    assert report.shard_bytes[0] == pytest.approx(shard_bytes, rel=0.15)


def test_one_large_value_is_not_taken_for_the_usual_size(storage: Storage) -> None:
    put(storage.store, 0, {"large": "x" * 10**6} | {f"k{number}": "v" for number in range(5000)})
    assert measure_shard(storage.store, 0).bytes == pytest.approx(storage.store.bytes, rel=0.05)


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("\x1b[2J\n", r"'\x1b[2J\n'"),
        (b"\xff", r"b'\xff'"),
        (pack_tuple(("user", 7)), "('user', 7)"),
        (namespaces.prefix_of("app") + "log", "'log' in the namespace 'app'"),
        (namespaces.prefix_of("app") + "k" * 1000, "'" + "k" * 75 + "… in the namespace 'app'"),
        ("zkv:queue:a%3Ab:1", "queue 'a:b'"),
        ("k" * 1000, "'" + "k" * (REPORTED_KEY_CHARS - 2) + "…"),
    ],
    ids=["controls", "bytes", "tuple", "namespace", "long in a namespace", "queue", "long"],
)
def test_key_is_reported_as_short_printable_text(storage: Storage, key: Any, text: str) -> None:
    put(storage.store, 0, {key: "x" * 5000, "small": "v", "deleted" * 1000: None})
    assert surveyed(storage).key == text


def test_work_is_bounded_and_done_only_when_needed(storage: Storage, measured: list[Any]) -> None:
    for shard in range(SHARDS):
        put(storage.store, shard, {f"k{number}": "v" for number in range(2000)})
    survey = MemorySurvey()

    def work(refused: int, now_ms: float) -> int:
        measured.clear()
        survey.advance(storage, refused, now_ms)
        return len(measured)

    for limit_bytes in (0, 2 * storage.used_bytes):
        storage.limit_bytes = limit_bytes
        assert work(1, 0) == 0
        assert survey.report(storage.store) is None
    storage.limit_bytes = storage.used_bytes
    steps = [work(0, 0) for _ in range(SHARDS)]
    assert 0 < max(steps) <= memory_survey.STEP_ENTRIES + 2 * memory_survey.SAMPLED_ENTRIES
    assert work(0, memory_survey.URGENT_PAUSE_MS) == 0, "a full cache that refuses nothing is surveyed rarely"
    assert work(1, memory_survey.URGENT_PAUSE_MS) > 0
    storage.limit_bytes *= 2
    assert work(2, memory_survey.PAUSE_MS) == 0
    assert survey.report(storage.store) is None


def test_longest_announcement_can_be_read() -> None:
    """A long HELLO is decoded as strictly as a client's. If it is refused, a full node confirms no change."""
    names, counts = [f"name-of-number-{number}" for number in range(45)], [messages.MAX_COUNT] * REPORTED_SHARDS
    memory = MemoryReport(counts, counts, "é" * REPORTED_KEY_CHARS, 1)
    sent = Announcement("0.3.0", names, "rewriting", names, memory, SettingsReport(1, 1), 2**62)
    sent = sent._replace(outliers=messages.OutlierReport(counts, counts, counts, counts), unconnected=["map"])
    frame = messages.encode(sent, 1, 2, 3, 4)
    assert messages.read(Announcement, frame) == sent
