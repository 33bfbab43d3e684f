"""The delete of a range of members has the same effect when it comes back from the WAL (SAFETY 51)."""

import pytest

from tests.unit.core.node.logged_node import LoggedNode
from zkv.core.keys import member_prefix
from zkv.core.node.storage.member_ranges import range_key
from zkv.core.node.storage.wal_records import entries_in
from zkv.core.protocol import wire
from zkv.core.protocol.messages import SYSTEM, BackfillPart, Row

MEMBERS = [member_prefix(0, 7) + suffix for suffix in (b"", b"a", b"b", b"c", b"c\0")]
RANGE = range_key(0, MEMBERS[1], MEMBERS[3])
OUTSIDE = {MEMBERS[0], MEMBERS[4]}


def node_after_range(*, is_adopted=False):
    node = LoggedNode()
    node.start()
    for key in MEMBERS:
        node.put(key, "value")
    part = node.next_write(RANGE, None)._replace(client=SYSTEM, batch=wire.DELETE_EVENT, watermark=wire.GARBAGE)
    if is_adopted:
        node.storage.adopt(0, [Row(node.version, RANGE, None, SYSTEM, wire.DELETE_EVENT, 0, None, 0)])
    else:
        node.storage.apply(part)
    node.flush()
    assert node.storage.store.view(0).keys() == OUTSIDE
    return node


@pytest.mark.parametrize("is_adopted", [False, True])
@pytest.mark.parametrize("upkeep", ["none", "new segment", "compaction", "stale copy"])
def test_restart_keeps_exactly_the_members_outside_a_range(upkeep, is_adopted):
    node = node_after_range(is_adopted=is_adopted)
    if upkeep != "none":
        node.roll()
    if upkeep == "compaction":
        node.retire_old_segments(compacts=True)
    if upkeep == "stale copy":
        node.set_aside()
        node.finish(node.load(0))
        assert node.storage.store.view(0).keys() == OUTSIDE
    node.start()
    assert node.storage.store.view(0).keys() == OUTSIDE
    assert node.wal.recovered_positions()[0] == node.version


@pytest.mark.parametrize("is_adopted", [False, True])
def test_compaction_does_not_repeat_a_range_that_was_rolled_back(is_adopted):
    node = node_after_range(is_adopted=is_adopted)
    old = [body for _, _, body in node.appends[-1:]]
    node.storage.apply_chunk(BackfillPart(0, 2, [MEMBERS[1]], [2], ["value"], [0]))
    node.finish(map(node.wal.compact, entries_in(old)))
    node.start()
    assert node.entries().keys() == {*OUTSIDE, MEMBERS[1]}
