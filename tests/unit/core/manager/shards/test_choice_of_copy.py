"""From which copy a lost shard continues, and when the manager must wait for a better one (SAFETY 35, 67, 70)."""

import pytest

from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.departures import Departures
from zkv.core.manager.shards.disk_rejoin import REJOIN_WAIT_MS, DiskRejoin
from zkv.core.manager.shards.stale_offers import Offer, StaleOffers, adopted_entry, newest
from zkv.core.protocol import wire
from zkv.core.protocol.messages import CopyReport, Join
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, DOWN, UP, Member, Shard, ShardMap

FORMER, RESTARTED, OTHER, ABSENT = range(2**32, 2**32 + 4)
SHARD = Shard(epoch=3, changed=8, replicas=(FORMER,))
SETTINGS = ClusterSettings(nodes=2, replicas=2, shards=1)
LATER_EPOCH = 100_000


def member(boot, name, state=UP, disk=True):
    return Member(boot, name, f"tcp://{name}:1", "", 1.0, state, disk=disk)


def copy_at(position, is_restored=False, is_incomplete=False):
    return CopyReport(0, position, 2, 5, OTHER, 0, is_restored, is_incomplete)


class LostShard:
    """A shard whose only replica is dead. That node has restarted, and another one is out of sync."""

    def __init__(self, had_disk=True):
        members = member(FORMER, "a", DEAD, had_disk), member(RESTARTED, "a"), member(OTHER, "b")
        self.members = {each.boot: each for each in members}
        self.map = ShardMap(1, 9, self.members, (SHARD,))
        self.fresh, self.awake_ms = {RESTARTED, OTHER}, REJOIN_WAIT_MS
        self.stale = StaleOffers()
        self.rejoin = DiskRejoin(self.stale, Departures((), EventLog(())))

    def claim(self, position, has_gaps=False, **fields):
        positions = [position, 0] if has_gaps else [position]
        join = Join("a", "tcp://a:1", formers=[FORMER], shards=[0] * len(positions), positions=positions, **fields)
        self.rejoin.claim(RESTARTED, join, 0.0)

    def restore(self):
        changes = self.rejoin.restore(
            self.map, [0], self.members, self.fresh, {}, [SHARD.epoch], 10, self.awake_ms, 0, SETTINGS
        )
        return changes.get(0)


@pytest.mark.parametrize("has_gaps", [False, True])
def test_wal_that_was_not_written_to_the_end_is_only_offered_for_adoption(has_gaps):
    lost = LostShard(had_disk=False)
    lost.claim(7, has_gaps)
    lost.stale.record(OTHER, 9, [copy_at(5)])
    assert lost.restore() is None
    offers = lost.rejoin.waiting(0, SHARD, lost.members) + lost.stale.of(0, lost.members)
    assert [(offer.boot, offer.copy.is_incomplete) for offer in offers] == [(RESTARTED, True), (OTHER, False)]
    assert newest(offers).boot == OTHER


def test_recent_wal_with_gaps_does_not_win_against_a_stale_copy():
    lost = LostShard()
    lost.claim(7, has_gaps=True, disk_version=SHARD.changed)
    lost.stale.record(OTHER, 9, [copy_at(5)])
    assert lost.restore() is None


def test_backup_waits_for_a_node_that_does_not_know_yet_that_its_copy_is_stale():
    lost = LostShard()
    lost.claim(7, restored=True, disk_version=4)
    lost.rejoin.claim(OTHER, Join("b", "tcp://b:1", formers=[ABSENT], shards=[0], positions=[9], stale=[]), 0.0)
    assert lost.restore() is None
    lost.rejoin.claim(OTHER, Join("b", "tcp://b:1", stale=[]), 0.0)
    assert lost.restore().replicas == (RESTARTED,)


def test_shard_continues_above_the_epoch_of_data_that_is_newer_than_the_map():
    lost, position = LostShard(), (LATER_EPOCH << wire.COUNTER_BITS) + 1
    lost.claim(position)
    assert lost.restore().epoch > LATER_EPOCH
    assert adopted_entry(lost.map, lost.members, [SHARD.epoch], Offer(OTHER, copy_at(position)), 0).epoch > LATER_EPOCH


def test_copy_with_gaps_is_preferred_to_an_empty_one():
    assert newest([Offer(OTHER, copy_at(0)), Offer(RESTARTED, copy_at(5, is_incomplete=True))]).boot == RESTARTED


def test_offer_is_withdrawn_by_a_current_report_but_not_by_a_late_one():
    lost = LostShard()
    lost.stale.record(OTHER, 9, [copy_at(7)])
    lost.stale.record(OTHER, 8, [])
    assert lost.stale.of(0, lost.members) == [Offer(OTHER, copy_at(7))]
    lost.stale.record(OTHER, 9, [])
    assert lost.stale.of(0, lost.members) == []


def test_silent_node_still_holds_its_copy_but_does_not_offer_it():
    lost = LostShard()
    lost.stale.record(OTHER, 9, [copy_at(7)])
    lost.members[OTHER] = member(OTHER, "b", DOWN)
    assert (lost.stale.holders([0], lost.members), lost.stale.of(0, lost.members)) == ([OTHER], [])
