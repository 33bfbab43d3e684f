"""What a node gets back from its WAL after a restart, compaction or the adoption of a stale copy (SAFETY 34, 67)."""

import pytest

from tests.unit.core.node.logged_node import CLIENT, EXPIRES_MS, FIRST_BOOT, PEER, LoggedNode
from zkv.core.node.storage.wal_records import AT_ONCE, pack_records
from zkv.core.node.wal.recovery import MAX_FORMER_BOOTS
from zkv.core.protocol import wire
from zkv.core.protocol.messages import BackfillPart, NoOpResultsPart


@pytest.fixture
def node():
    node = LoggedNode()
    node.start()
    return node


@pytest.mark.parametrize("upkeep", ["new segment", "compaction", "rewrite"])
def test_restart_keeps_values_versions_and_expiries_of_old_segments(node, upkeep):
    written = node.fill()
    node.roll()
    if upkeep == "rewrite":
        node.finish(node.wal.rewrite())
    if upkeep != "new segment":
        node.retire_old_segments(compacts=upkeep == "compaction")
    node.start()
    assert node.entries() == written


def test_rewrite_logs_every_entry_of_several_portions(node):
    for number in range(AT_ONCE + 2):
        node.put(f"key{number}", number, expires_ms=EXPIRES_MS * (number % 2))
    written = node.entries()
    node.roll()
    node.finish(node.wal.rewrite())
    node.retire_old_segments()
    node.start()
    assert node.entries() == written


def test_result_of_an_operation_that_changed_nothing_survives_two_restarts(node):
    node.put("key", "value")
    node.storage.record_results(NoOpResultsPart(CLIENT, 1, 0, [1], [0], [wire.OK], [1], ["result"]))
    node.flush()
    for _ in range(2):
        node.start()
        assert [noop.result for noop in node.storage.sessions.noop_results_of(CLIENT, 1, 0)] == ["result"]


@pytest.mark.parametrize(
    ("sealed_epoch", "is_incomplete", "offered"), [(2, False, {0}), (1, False, set()), (2, True, set())]
)
def test_torn_wal_offers_only_a_finished_backfill_also_after_compaction(sealed_epoch, is_incomplete, offered):
    node = LoggedNode(replicas=(PEER,), learners=(FIRST_BOOT,))
    node.appends.append((0, 0, pack_records([BackfillPart(0, sealed_epoch, [], [], [], [])])))
    node.start(whole=False, is_incomplete=is_incomplete)
    assert node.wal.recovered_positions().keys() == offered
    node.retire_old_segments(compacts=True)
    node.start()
    assert node.wal.recovered_positions().keys() == offered


def test_node_that_restarts_many_times_without_a_manager_keeps_its_data(node):
    written = node.fill()
    for _ in range(MAX_FORMER_BOOTS + 1):
        node.retire_old_segments(compacts=True)
        node.start()
    assert node.entries() == written


@pytest.mark.parametrize("in_memory", [False, True])
def test_adopted_copy_keeps_values_versions_and_expiries_also_after_a_restart(node, in_memory):
    written = node.fill()
    node.set_aside(in_memory=in_memory)
    node.finish(node.load(0))
    assert node.entries() == written
    node.start()
    assert node.entries() == written


def test_adoption_does_not_touch_a_shard_that_shares_the_segments(node):
    node.put("key", "stale")
    node.put("other", "old", shard=1)
    node.set_aside()
    node.put("other", "new", shard=1)
    node.finish(node.load(0))
    assert node.entries(1) == {"other": (3, "new", 0)}


def test_second_stale_copy_of_a_shard_has_nothing_of_the_first(node):
    node.put("first", "value")
    node.set_aside()
    node.storage.drop_stale(0)
    node.put("second", "value")
    node.set_aside(changed=2)
    node.finish(node.load(0))
    assert node.entries().keys() == {"second"}


@pytest.mark.parametrize("in_one_segment", [False, True])
def test_copies_that_are_adopted_together_end_where_each_was_set_aside(node, in_one_segment):
    node.put("early", "value")
    node.set_aside(0)
    if not in_one_segment:
        node.roll()
    node.put("late", "value", shard=1)
    node.set_aside(1)
    node.finish(node.load(0, 1))
    node.finish(node.load() or ())
    assert (list(node.entries(0)), list(node.entries(1))) == (["early"], ["late"])


def test_copy_is_kept_if_its_adoption_is_withdrawn_during_the_load(node):
    written = node.fill()
    node.set_aside()
    work = node.load(0)
    next(work)
    node.storage.stale.loading.clear()
    node.finish(work)
    assert node.wal.held_segments()
    node.finish(node.load(0))
    assert node.entries() == written


def test_truncated_copy_fails_to_load_and_is_offered_as_incomplete_after_a_restart(node):
    written = node.fill()
    node.set_aside()
    node.appends.pop()
    node.roll()
    with pytest.raises(wire.Malformed):
        node.finish(node.load(0))
    node.wal.on_load_failed()
    node.flush()
    node.start()
    assert 0 not in node.wal.recovered_positions()
    assert node.storage.stale.copies[0].report.is_incomplete
    node.finish(node.load(0))
    assert node.entries() == written


@pytest.mark.parametrize(("existing", "marks"), [({0, 1}, [False]), ({0}, [True]), ({1}, [True]), ({2}, [])])
def test_copy_that_lacks_segments_is_incomplete_until_all_are_gone(node, existing, marks):
    node.put("key", "value")
    node.set_aside()
    node.wal.check_held_segments(existing)
    assert [copy.report.is_incomplete for copy in node.storage.stale.copies.values()] == marks


def test_empty_copy_does_not_release_the_segments_of_another(node):
    node.put("key", "value")
    node.set_aside(0)
    node.set_aside(1)
    assert range(2) in node.wal.held_segments()


def test_incomplete_wal_offers_its_positions_before_the_zeros_that_mark_it(node):
    node.put("key", "logged")
    node.start(whole=False, is_incomplete=True)
    join = node.manager_link.join_template
    assert (join.shards, join.positions) == ([0, 1, 0, 1], [1, 0, 0, 0])  # the manager ranks by the first of each
