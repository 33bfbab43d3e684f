"""Which differences between two collections a restore sees."""

import pytest

from zkv.client.streams.copies import Bounds, GroupPart
from zkv.core.protocol.collections import HASH, QUEUE, STREAM
from zkv.core.protocol.streams import id_at
from zkv.data.loading.rebuilding import Copy
from zkv.data.restoring.contents import have_same_items

NOW_MS = 100_000


def are_equal(kind, first, second):
    return have_same_items(Copy("c", kind, 0, first.__iter__), Copy("c", kind, 0, second.__iter__), NOW_MS)


def test_values_are_compared_as_they_are_stored():
    assert are_equal(HASH, [(b"a", float("nan"))], [(b"a", float("nan"))])
    assert not are_equal(HASH, [(b"a", 1)], [(b"a", 1.0)])
    assert not are_equal(HASH, [(b"a", 1)], [(b"a", 1), (b"b", 1)])


@pytest.mark.parametrize(
    ("other", "is_equal"),
    [
        ((b"id", "mail", 0, 61_000, 1, False, b"cause"), True),
        ((b"id", "mail", 0, 70_000, 1, False), False),
        ((b"id", "mail", 1, 60_000, 1, False), False),
        ((b"id", "mail", 0, 60_000, 2, False), False),
        ((b"id", "mail", 0, 60_000, 1, True), False),
    ],
)
def test_job_may_differ_only_in_its_cause_and_slightly_in_its_due_time(other, is_equal):
    assert are_equal(QUEUE, [(b"id", "mail", 0, 60_000, 1, False)], [other]) == is_equal


def stream(entries_ms, position_ms, *, keeps_unhandled):
    bounds = Bounds(last=id_at(NOW_MS), max_age_ms=1000, keeps_unhandled=keeps_unhandled)
    return [bounds.item(), GroupPart(b"g", id_at(position_ms)).item(), *((id_at(ms), 1) for ms in entries_ms)]


@pytest.mark.parametrize("keeps", [False, True])
def test_old_entries_of_a_stream_count_only_if_it_keeps_them_for_a_group(keeps):
    point = stream([10, 20, NOW_MS], 10, keeps_unhandled=keeps)
    assert are_equal(STREAM, point, stream([20, NOW_MS], 10, keeps_unhandled=keeps))
    assert are_equal(STREAM, point, stream([NOW_MS], 20, keeps_unhandled=keeps)) != keeps
    assert not are_equal(STREAM, point, stream([10, 20], 10, keeps_unhandled=keeps))
