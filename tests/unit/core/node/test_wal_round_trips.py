"""What a node gets back from its WAL after a restart, a repair or the adoption of a stale copy (SAFETY 34, 67, 71)."""

import pytest

from zkv.core.node.node import Node
from zkv.core.node.storage.stale_copies import MemoryCopy, StaleCopy
from zkv.core.node.storage.suffixes import MIN_BASE_BYTES
from zkv.core.node.storage.wal_records import AT_ONCE, MapInstalled, NodeStarted, entries_in, pack_records
from zkv.core.node.wal.recovery import MAX_FORMER_BOOTS
from zkv.core.protocol import wire
from zkv.core.protocol.messages import BackfillPart, CopyReport, NoOpResultsPart, Row, SuffixesPart, WritesPart
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, Shard, ShardMap

FIRST_BOOT, PEER, CLUSTER, CLIENT = 2**33, 2**32, 1, 77
EXPIRES_MS = 10**12


class LoggedNode:
    """A node with two shards, whose WAL is a list of (segment, offset, packed records)."""

    def __init__(self, replicas=(FIRST_BOOT,), learners=()):
        members = {boot: Member(boot, str(boot), "tcp://a:1", "", 1.0, UP, disk=True) for boot in (FIRST_BOOT, PEER)}
        shard_map = ShardMap(CLUSTER, 1, members, (Shard(2, 1, replicas, learners),) * 2)
        started = NodeStarted(FIRST_BOOT, CLUSTER, ClusterSettings(nodes=2, replicas=2, shards=2).to_wire(), [])
        self.boot, self.segment, self.version = FIRST_BOOT, 0, 0
        self.header = pack_records([started, MapInstalled(shard_map.to_wire())])
        self.appends = [(0, 0, self.header)]

    def start(self, **options):
        self.boot += 1
        node = Node("a", self.boot, "tcp://a:1", disk=True)
        node.wal.recover(self.appends, 0.0, newest=(self.segment, self.header), **options)
        self.wal, self.storage, self.manager_link = node.wal, node.state.storage, node.manager_link
        self.roll()

    def roll(self):
        self.segment, self.header = self.segment + 1, self.wal.segment_header()
        self.appends.append((self.segment, 0, self.header))

    def flush(self, fails=False):
        if append := self.wal.take_append():
            if not fails:
                self.appends.append((self.segment, 0, append.body))
            self.wal.on_appended(append, None if fails else (self.segment, 0))

    def finish(self, work):
        for _ in work:
            self.flush()
        self.flush()

    def retire_old_segments(self, compacts=False):
        if compacts:
            old = [body for segment, _, body in self.appends if segment < self.segment]
            self.finish(map(self.wal.compact, entries_in(old)))
        self.appends = [append for append in self.appends if append[0] == self.segment]

    def next_write(self, key, value, shard=0, expires_ms=0):
        self.version += 1
        expiries = [expires_ms] if expires_ms else None
        return WritesPart(CLIENT, self.version, 0, [0], [shard], [self.version], [key], [value], None, expiries)

    def put(self, key, value, fails=False, **options):
        self.storage.apply(self.next_write(key, value, **options))
        self.flush(fails)

    def fill(self):
        """Write to shard 0 with every kind of record, and return its entries."""
        self.put("lasting", "a")
        self.put("expiring", "b", expires_ms=EXPIRES_MS)
        self.put("deleted", "c")
        self.put("deleted", None)
        self.put("extended", "d" * MIN_BASE_BYTES, expires_ms=EXPIRES_MS + 1)
        whole = self.next_write("extended", "d" * MIN_BASE_BYTES + "e", expires_ms=EXPIRES_MS + 1)
        self.storage.apply_appends(whole, SuffixesPart(*whole._replace(values=["e"]), [self.version - 1]))
        self.version += 2
        self.storage.apply_chunk(BackfillPart(0, 2, ["backfilled"], [self.version - 1], ["f"], [EXPIRES_MS + 2]))
        self.storage.adopt(0, [Row(self.version, "taken over", "g", CLIENT, self.version, 0, None, EXPIRES_MS + 3)])
        self.flush()
        return self.entries()

    def entries(self, shard=0):
        return {key: entry for key, entry in self.storage.store.unpacked(shard).items() if entry[1] is not None}

    def set_aside(self, shard=0, changed=1, in_memory=False, fails=False):
        report = CopyReport(shard, self.storage.store.positions[shard], 2, changed, FIRST_BOOT, 0, False, False)
        self.storage.set_aside(StaleCopy(report, memory=MemoryCopy([])) if in_memory else StaleCopy(report, 0))
        self.wal.repeat_header()
        self.storage.clear_shards({shard})
        self.flush(fails)

    def load(self, *shards):
        """Adopt the stale copies of `shards`, and return the generator of the next load."""
        self.storage.stale.loading.update(shards)
        return self.wal.load_from_memory() or self.wal.load_from_segments(
            lambda segments, _: [append for append in self.appends if append[0] in segments], lambda _: None
        )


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


@pytest.mark.parametrize("in_place", [False, True])
def test_repair_logs_every_entry_of_several_portions(node, in_place):
    for number in range(AT_ONCE + 2):
        node.put(f"key{number}", number, expires_ms=EXPIRES_MS * (number % 2), fails=True)
    written = node.entries()
    node.roll()
    node.finish(node.wal.add_unlogged() if in_place else node.wal.rewrite())
    node.retire_old_segments()
    node.start()
    assert node.entries() == written


def test_crash_during_a_repair_in_place_keeps_a_key_whose_last_write_was_not_logged(node):
    node.put("key", "logged")
    node.put("key", "not logged", fails=True)
    node.roll()
    node.retire_old_segments(compacts=True)
    node.start(whole=False, is_incomplete=True)
    assert node.entries() == {"key": (2, "not logged", 0)}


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


def test_failed_append_marks_only_the_copy_that_it_should_have_ended(node):
    for shard in (0, 1):
        node.put("key", "value", shard=shard)
        node.set_aside(shard, fails=shard == 1)
    assert [copy.report.is_incomplete for copy in node.storage.stale.copies.values()] == [False, True]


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
