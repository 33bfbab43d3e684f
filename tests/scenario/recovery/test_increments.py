"""An increment stores what has changed, and its point equals a dump of the same moment (SAFETY 49)."""

import io

import pytest

from tests.scenario.collection_calls import C, call, fill
from tests.scenario.dumps import Chain, fail_over_t
from tests.scenario.harness import S3, T2, Bench, S, T
from tests.scenario.memory.overflow_disk import LONG, Disk
from tests.scenario.transaction_calls import Steps, cluster
from zkv.core.node.scans import scan
from zkv.core.operations import BARRIER, SCAN
from zkv.core.protocol import fields, inline, wire
from zkv.core.shardmap import shard_of
from zkv.data.increments.baseline import baseline_of
from zkv.data.increments.links import LinkReader

ENDING_SCANS = 1
"""The request with which every backup lists the ephemeral keys."""


@pytest.fixture
def chain():
    """Return a chain that has only its full dump."""
    chain = Chain(cluster())
    assert chain.add_link().parent is None
    return chain


def test_increment_stores_only_written_and_deleted_keys(chain):
    first = chain.baseline.link
    chain.bench.put("P", S3, "added")
    chain.bench.delete("Q", T)
    link = chain.add_link()
    assert (chain.stored(), link.parent, link.keys) == ({S3: "added", T: None}, first.id, 2)
    assert chain.point() == chain.present()


def test_idle_cluster_is_not_scanned(chain):
    first = chain.baseline.link
    link = chain.add_link()
    assert (chain.sent.count(SCAN), link.keys, link.data_bytes) == (ENDING_SCANS, 2, first.data_bytes)
    assert link.bytes < 100
    assert chain.point() == chain.present()


def test_change_of_a_ttl_and_expiry_are_stored(chain):
    chain.bench.touch("P", S, 500)
    chain.add_link()
    assert chain.point() == chain.present()
    assert chain.point()[S][2] > 0
    chain.bench.advance(1000)
    assert (chain.add_link().keys, chain.stored()) == (1, {S: None})


def test_rule_49_deletion_is_found_after_its_tombstone_is_gone(chain):
    chain.bench.delete("P", S)
    while S in chain.bench.node("P").state.storage.store.tables[0]:
        assert chain.bench.now_ms < 300_000
        chain.bench.advance(10_000)
    chain.add_link()
    assert chain.stored() == {S: None}


def test_one_changed_field_of_a_large_hash_is_stored_alone_also_after_a_restart(chain):
    fill(chain.bench, 300)
    chain.baseline = None
    chain.files = []
    chain.add_link()
    for number in range(2):
        chain.baseline = baseline_of(chain.files)
        call(chain.bench, "hash.update", [(b"f%d" % number, "changed")])
        chain.add_link()
        stored = chain.stored()
        del stored[C]  # the header
        assert list(stored.values()) == ["changed"]
    assert chain.point() == chain.present()


def test_inline_hash_is_kept_changed_converted_and_deleted(chain):
    bench = chain.bench
    steps = [
        lambda: fill(bench, 3),
        lambda: bench.put("P", S, "the hash is unchanged"),
        lambda: call(bench, "hash.update", [(b"f1", "changed")]),
        lambda: fill(bench, inline.MAX_ITEMS + 1),
        lambda: bench.delete("P", C),
        lambda: fill(bench, 2),
    ]
    for step in steps:
        step()
        chain.add_link()
        assert chain.point() | {0: None} == chain.present() | {0: None}  # removing garbage raises the shard's position
        assert baseline_of(chain.files).shards[0].data_bytes == chain.baseline.shards[0].data_bytes
    assert len(chain.point()) == 2 + 3 + 2  # shards, keys and members


def test_inline_hash_of_the_full_dump_is_replaced_whole(chain):
    fill(chain.bench, 3)
    chain.baseline = None
    chain.files = []
    chain.add_link()
    chain.add_link()
    assert chain.point() == chain.present()
    chain.bench.put("P", C, "plain")
    chain.add_link()
    assert chain.point() == chain.present()


def test_lost_cut_voids_the_changes_that_were_already_stored(chain):
    bench = chain.bench
    bench.put("P", S3, "void")
    bench.put("Q", T2, "kept")
    chain.at(SCAN, 2, lambda: (bench.delete("P", S3), Steps(bench).run(), fail_over_t(bench)))
    link = chain.add_link()
    assert chain.stored()[S3] == "void"
    assert S3 not in chain.point()
    assert chain.point() == chain.present()
    assert link.date_ms >= link.head.cluster_ms + 1000, "the point has the date of its last cut"


def test_write_during_an_increment_is_left_to_the_next_one(chain):
    chain.bench.put("P", S3, "before")
    chain.at(SCAN, 1, Steps(chain.bench).run)
    chain.add_link()
    assert chain.stored() == {S3: "before"}
    chain.add_link()
    assert chain.stored() == {S: "new", T: "new"}


def test_point_is_not_dated_before_its_cut(chain):
    chain.at(BARRIER, 2, lambda: chain.bench.advance(20))
    link = chain.add_link()
    assert link.date_ms >= link.head.cluster_ms + 20


def test_rule_49_shard_that_has_gone_back_is_fetched_whole():
    """The second bench has the state of the first before its last writes, as after the restore of a file backup."""
    newer = Chain(cluster())
    newer.bench.put("P", [S, S3], ["lost", "lost"])
    newer.add_link()
    restored = Chain(cluster())
    restored.files = newer.files
    restored.baseline = newer.baseline
    restored.add_link()
    assert restored.stored() == {S: "old", S3: None}
    assert restored.point() == restored.present()


@pytest.mark.parametrize("difference", [{"cluster": 1}, {"shards": 3}])
def test_baseline_of_another_cluster_leads_to_a_full_dump(chain, difference):
    link = chain.baseline.link
    chain.baseline = chain.baseline._replace(link=link._replace(head=link.head._replace(**difference)))
    assert chain.add_link().parent is None


def test_unchanged_spilled_value_is_not_read_from_disk():
    bench = Bench(s="PB", t="PB", memory_limit_bytes=10**6, overflow="disk")
    disk = Disk(bench)
    bench.put("P", S, LONG)
    chain = Chain(bench)
    chain.add_link()
    disk.node.state.storage.overflow.max_bytes = 1
    disk.write()
    bench.put("P", S3, "added")
    chain.add_link()
    assert (disk.away, disk.node.state.storage.overflow.fetched) == (1, 0)
    assert {key: row[1] for key, row in chain.point().items() if key in (S, S3)} == {S: LONG, S3: "added"}


def scan_since(bench, flags, position):
    bench.advance(100)
    return bench.op(SCAN, "P", [""], [fields.SCAN_WITH_POSITION.pack(flags, position)], operands=[0], shards=[0])


CHANGES = wire.SCAN_FROZEN | wire.FOR_DUMP | wire.ANY_ORDER


def test_unchanged_entries_are_listed_by_their_versions_and_take_no_room_in_a_page(monkeypatch):
    monkeypatch.setattr(scan, "PAGE_BYTES", 1000)
    bench = cluster()
    unchanged = bench.put("P", [S, C], ["x" * 2000] * 2).versions
    added = bench.put("P", S3, "added").version
    keys, versions, values, _, cursor, _ = scan_since(bench, CHANGES, max(unchanged)).value
    assert (keys, wire.unpack_u64(versions), values, cursor) == ([S3], [added, *unchanged], ["added"], None)


@pytest.mark.parametrize("page_keys", [1, 3])
def test_page_that_is_full_of_changes_leaves_the_other_entries_to_the_next(chain, monkeypatch, page_keys):
    keys = [key for key in map(str, range(200)) if shard_of(key, 2) == shard_of(S, 2)]
    chain.bench.put("P", keys, ["old"] * len(keys))
    chain.add_link()
    monkeypatch.setattr(scan, "PAGE_KEYS", page_keys)
    changed = keys[2:8] + keys[-1:]
    chain.bench.put("P", changed, ["new"] * len(changed))
    chain.add_link()
    records = list(LinkReader(io.BytesIO(chain.files[-1].data)))
    assert {changes.rows.attempt for changes in records} == {1}
    assert max(len(changes.rows.keys) for changes in records) <= page_keys
    assert len(chain.stored()) == len(changed)
    assert chain.point() == chain.present()


def test_changes_that_need_many_pages_are_stored_at_the_first_attempt(chain, monkeypatch):
    fill(chain.bench, 300)
    chain.add_link()
    monkeypatch.setattr(scan, "PAGE_BYTES", 1000)
    call(chain.bench, "hash.update", [(b"f%d" % number, "x" * 400) for number in range(0, 300, 10)])
    chain.add_link()
    assert chain.sent.count(SCAN) > 10
    assert {changes.rows.attempt for changes in LinkReader(io.BytesIO(chain.files[-1].data))} == {1}
    assert len(chain.stored()) == 30 + 1  # the fields and the header
    assert chain.point() == chain.present()


@pytest.mark.parametrize("flags", [CHANGES - wire.FOR_DUMP, CHANGES - wire.ANY_ORDER, CHANGES - 1, 2**64 - 2])
def test_position_is_refused_in_other_scans(flags):
    assert scan_since(cluster(), flags, 1).status == "REFUSED"
