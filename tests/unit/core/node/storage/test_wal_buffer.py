"""An append reuses the body of a batch only if that holds exactly its records."""

import pytest

from zkv.core.node.storage.wal_buffer import WalBuffer
from zkv.core.node.storage.wal_records import Positions, pack_records
from zkv.core.protocol.messages import DropPart, WritesPart, packed_parts

PART = WritesPart(7, 1, 0, None, [0], [5], ["key"], ["value"])
OTHER = Positions([0], [4])


def append_after(before, parts, after):
    """Return the body of a batch, and the append of a buffer that has the records `before` and `after` it was sent."""
    buffer = WalBuffer(exists=True)
    body = packed_parts(parts)
    for record in before:
        buffer.add(record)
    buffer.share_packed(parts, body)
    for record in after:
        buffer.add(record)
    _, packed = buffer.take()
    buffer.add(OTHER)
    assert buffer.take() == ([OTHER], pack_records([OTHER]))
    return body, packed


def test_batch_is_logged_without_packing_it_again():
    body, packed = append_after([PART], [PART], [])
    assert packed is body
    assert packed == pack_records([PART])


@pytest.mark.parametrize(
    ("before", "parts", "after"),
    [
        ([OTHER, PART], [PART], []),
        ([PART], [PART], [OTHER]),
        ([PART], [PART, DropPart([0], [1], ["old"])], [OTHER]),
        ([PART._replace(keys=["accepted"])], [PART], []),
    ],
    ids=["earlier record", "later record", "unlogged part", "filtered part"],
)
def test_other_records_are_packed(before, parts, after):
    _, packed = append_after(before, parts, after)
    assert packed == pack_records(before + after)
