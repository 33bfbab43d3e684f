"""A node that returns with its disk is sent only what it has missed (SAFETY 20)."""

import pytest

from tests.scenario.recovery.clusters import Cluster
from zkv.core import operations
from zkv.core.node.entries.stored import is_tombstone, unpack_entry
from zkv.core.node.replication import backfill_batches, catch_up, difference
from zkv.core.protocol import wire

KEYS = [f"user{number}" for number in range(300)]


class Pair(Cluster):
    """Two nodes with all the data. The node `away` begins as the primary of shard 0."""

    def __init__(self, value="v", **settings):
        super().__init__(**{"nodes": 2, "shards": 2} | settings)
        self.write(dict.fromkeys(KEYS, value))
        self.away, self.other = map(self.map.name_of, self.map.shards[0].replicas)

    def form(self):
        self.spill_bytes = self.settings.memory_limit_bytes // 2
        super().form()

    def delete(self, keys, timeout_ms=5000.0):
        client = self.client(f"client{len(self.processes)}")
        self.ask(client, operations.DELETE, keys, timeout_ms=timeout_ms)
        client.kill()

    def miss_writes(self):
        self.stop_in_turn(self.away)
        self.write(dict.fromkeys((*KEYS[:10], "added"), "new"))
        self.delete(KEYS[-5:])

    def contents(self, name):
        rows = (row for table in self.storage(name).store.tables for row in table.items())
        whole = self.nodes[name].with_value
        return {key: unpack_entry(whole(entry)) for key, entry in rows if not is_tombstone(entry)}

    def heal(self):
        """Bring the node back, check its data before and after another replay, and return the entries sent to it."""
        self.start_node(self.away)
        self.advance(100)
        assert self.until(self.is_healthy, 60_000)
        assert self.contents(self.away) == self.contents(self.other)
        self.stop_nodes(self.away)
        self.start_node(self.away)
        assert self.contents(self.away) == self.contents(self.other), "the WAL differs from the memory"
        return self.nodes[self.other].core.state.stats.fill_keys

    def lose_frames(self, is_lost):
        send = self.from_node
        self.from_node = lambda node, to, frame: is_lost(frame[wire.KIND_OFFSET]) or send(node, to, frame)

    def return_without_offer(self):
        """Bring the node back as a learner that is not asked for digests until `from_node` is deleted."""
        self.lose_frames(lambda kind: kind == wire.DIGEST_PULL)
        self.start_node(self.away)
        assert self.until(lambda: all(shard.learners for shard in self.map.shards))
        self.advance(300)
        assert self.storage(self.away).kept


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(catch_up, "OFFERED_ENTRIES", 16)
    monkeypatch.setattr(difference, "BUCKET_ENTRIES", 16)
    monkeypatch.setattr(backfill_batches, "CHUNK_ENTRIES", 2)


@pytest.mark.parametrize("length", [1, 40_000])
def test_rule_20_returning_node_is_sent_only_the_writes_that_it_missed(length):
    cluster = Pair("v" * length, history_bytes=65536)
    cluster.miss_writes()
    assert cluster.heal() == 16


def test_rule_20_key_is_removed_although_the_primary_has_dropped_its_tombstone():
    cluster = Pair(tombstone_ms=1000)
    cluster.miss_writes()
    cluster.advance(3000)
    assert cluster.heal() == 11


def test_writes_resume_when_enough_learners_are_filled_although_another_is_not():
    cluster = Cluster(nodes=3, shards=1, replicas=3, min_in_sync=2)
    cluster.write(dict.fromkeys(KEYS, "v"))
    primary, quick, slow = map(cluster.map.name_of, cluster.map.shards[0].replicas)
    cluster.stop_in_turn(slow)
    cluster.stop_in_turn(quick)
    send = cluster.from_node

    def is_offer_of_slow_node(node, frame):
        return node is cluster.nodes[slow] and frame[wire.KIND_OFFSET] == wire.DIGESTS

    cluster.from_node = lambda node, to, frame: is_offer_of_slow_node(node, frame) or send(node, to, frame)
    cluster.start_node(slow)
    cluster.start_node(quick)

    def names(boots):
        return set(map(cluster.map.name_of, boots))

    assert cluster.until(lambda: names(cluster.map.shards[0].replicas) == {primary, quick}, 10_000)
    cluster.write({"added": "new"})
    assert names(cluster.map.shards[0].learners) == {slow}
    del cluster.from_node
    assert cluster.until(cluster.is_healthy, 60_000)


def test_spilled_values_are_not_sent_again():
    cluster = Pair("v" * 20_000, memory_limit_bytes=4 << 20, overflow="disk", history_bytes=65536)
    assert cluster.storage(cluster.away).store.spilled_bytes
    cluster.miss_writes()
    assert cluster.heal() == 16


def test_node_that_was_cut_off_keeps_its_entries():
    cluster = Pair()
    cluster.isolate(cluster.away)
    cluster.write({"added": 1})
    cluster.network.heal()
    assert cluster.heal() == 1


def test_offer_arrives_in_pages_that_may_be_lost_or_repeated(small_pages):
    cluster = Pair()
    cluster.miss_writes()
    cluster.network.duplicate = 0.3
    cluster.lose_frames(lambda kind: kind in (wire.DIGEST_PULL, wire.DIGESTS) and cluster.rng.random() < 0.2)
    assert cluster.heal() == 16


def test_rule_20_write_between_the_offer_and_the_removal_stays(small_pages):
    cluster = Pair(shards=1)
    cluster.miss_writes()
    cluster.start_node(cluster.away)
    kept = cluster.storage(cluster.away).kept
    cluster.lose_frames(lambda kind: kind == wire.DIGESTS and kept[0].is_exhausted)
    assert cluster.until(lambda: kept and kept[0].is_exhausted)
    cluster.write(dict.fromkeys(KEYS, "newest"))
    del cluster.from_node
    while kept:
        cluster.advance(0.05)
        assert cluster.storage(cluster.away).store.value(0, KEYS[0]) == "newest"
    cluster.heal()


def test_rule_20_uncommitted_delete_does_not_hide_the_older_entry_after_a_replay():
    cluster = Pair(shards=1, tombstone_ms=100)
    cluster.lose_frames(lambda kind: kind == wire.BATCH)
    cluster.delete(KEYS[:3], timeout_ms=100.0)
    assert KEYS[0] not in cluster.contents(cluster.away)
    cluster.stop_in_turn(cluster.away)
    del cluster.from_node
    cluster.return_without_offer()
    assert cluster.until(lambda: not cluster.storage(cluster.away).store.tombstone_bytes)
    del cluster.from_node
    assert cluster.heal() == 3


def test_kept_entries_survive_a_restart_and_do_not_count_as_keys():
    cluster = Pair()
    cluster.miss_writes()
    cluster.return_without_offer()
    assert cluster.storage(cluster.away).count_keys() == 0
    cluster.stop_in_turn(cluster.away)
    del cluster.from_node
    assert cluster.heal() == 16


def test_rule_20_kept_entries_are_removed_if_the_primary_does_not_ask_for_them(monkeypatch):
    cluster = Pair(tombstone_ms=1000)
    cluster.miss_writes()
    cluster.advance(3000)
    monkeypatch.setattr(difference.Offers, "take", lambda self, shards: ())
    assert cluster.heal() == len(cluster.contents(cluster.other))


def test_kept_entries_make_room_for_new_writes():
    cluster = Pair("v" * 10_000, memory_limit_bytes=4 << 20, history_bytes=65536)
    cluster.stop_in_turn(cluster.away)
    cluster.delete(KEYS)
    cluster.return_without_offer()
    for first in range(0, 300, 10):
        cluster.write({f"later{number}": "w" * 10_000 for number in range(first, first + 10)})
        assert cluster.storage(cluster.away).used_bytes < 1.05 * (4 << 20)
    del cluster.from_node
    cluster.heal()


def test_rule_67_copy_that_has_caught_up_can_be_adopted_without_its_removed_keys():
    cluster = Pair(tombstone_ms=1000)
    cluster.miss_writes()
    cluster.advance(3000)
    cluster.heal()
    expected = cluster.contents(cluster.other)
    cluster.stop_in_turn(cluster.away, cluster.other)
    cluster.start_node(cluster.away)
    cluster.adopt()
    assert cluster.contents(cluster.away) == expected
