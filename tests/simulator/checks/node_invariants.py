"""Check the invariants that hold between two steps of a node. The simulator runs this after every step."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zkv.core.protocol import wire

if TYPE_CHECKING:
    from zkv.core.node.node import Node


def check_node(node: Node) -> None:
    """Raise AssertionError if `node` violates an invariant."""
    state = node.state
    primary = node.primary
    store = node.state.storage.store
    shards = state.map.shards
    for shard in primary.active:
        entry = shards[shard]
        assert entry.primary == node.boot, f"shard {shard} is active here but has another primary"
        assert node.takeovers.activated[shard] == entry.epoch, f"shard {shard} is active under an old epoch"
        assert shard not in node.takeovers.running, f"shard {shard} is active and being taken over"
        group = primary.group_of[shard]
        assert group is not None and set(group.backups) | {node.boot} == set(entry.replicas)
        assert set(group.learners) == set(entry.learners), f"shard {shard} and its group have different learners"
        assert primary.bases[shard] == entry.epoch << wire.COUNTER_BITS
    for shard, entry in enumerate(shards):
        if node.boot in (*entry.replicas, *entry.learners):
            assert store.committed[shard] <= store.positions[shard], f"shard {shard}: committed beyond its position"
            assert wire.epoch_of(store.positions[shard]) <= entry.epoch, f"shard {shard}: position is in a future epoch"
        elif shard in node.wal.recovered.shards:
            assert node.wal.recovered.is_assigned(entry), f"recovered shard {shard} belongs to no former boot"
        elif shard not in state.storage.kept:
            assert not store.count_in(shard), f"shard {shard} has data on a node that is not a replica"
    assert not any(node.boot in shards[shard].replicas for shard in state.storage.kept), "a replica has kept entries"
    stale = state.storage.stale
    assert stale.loading == {shard for shard in stale.copies if node.boot in shards[shard].replicas}
    assert primary.active.isdisjoint(stale.copies), "a shard is served beside its stale copy"
    ours = {shard for shard, entry in enumerate(shards) if node.boot in (*entry.replicas, *entry.learners)}
    assert ours == set(node.installer.held), "the set of held shards does not match the map"
    for group in primary.groups:
        assert group.shards and group.committed <= primary.counter
        assert set(group.backups) <= set(group.members) <= set(group.receivers)
        assert not group.parts, "a batch was not flushed at the end of the step"
    for stream in state.peers.outgoing.values():
        assert stream.acked <= stream.last_seq and stream.committed <= stream.last_seq
    assert node.work_queue.is_paused == bool(state.storage.debts.overdue), "a node pauses exactly for overdue cleanup"
    assert not node.work_queue.is_paused or state.timer.is_due(state.now_ms), "a paused node runs no cleanup"
    for reply in primary.replies.waiting:
        assert reply.pending or reply.blocked, "a held reply waits for neither a commit nor an activation"
