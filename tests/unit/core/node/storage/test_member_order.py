"""`MemberOrder` answers like a sorted list of the members, and looks at few keys."""

from hypothesis import given
from hypothesis import strategies as st

from zkv.core.node.collections.member_order import MemberOrder
from zkv.core.node.storage.ordered_index import OrderedIndex

SUFFIXES = st.integers(0, 20).map(lambda number: bytes([number]))


def order_of(stored):
    index = OrderedIndex()
    for key in (b"a1", b"a2", *(b"m" + suffix for suffix in stored), b"z1"):
        index.update(0, key, exists=True)
    return MemberOrder(index, 0, b"m")


@given(st.sets(SUFFIXES), st.lists(st.tuples(SUFFIXES, st.booleans()), max_size=40), SUFFIXES, SUFFIXES)
def test_searches_equal_those_of_a_sorted_list(stored, changes, low, high):
    order, members = order_of(stored), set(stored)
    for suffix, exists in changes:
        order.update(suffix, is_stored=suffix in stored, exists=exists)
        members = members | {suffix} if exists else members - {suffix}
        for bounds in ((low, high), (b"", b"\xff")):
            expected = sorted(member for member in members if bounds[0] <= member < bounds[1])
            assert order.count(*bounds) == len(expected)
            assert [order.nth(bounds[0], rank) for rank in range(len(expected))] == expected
            for limit in (0, 1, 3, 100):
                assert order.select(*bounds, limit, reverse=False) == expected[:limit]
                assert order.select(*bounds, limit, reverse=True) == expected[::-1][:limit]


def test_search_behind_thousands_of_staged_changes_looks_at_few_keys():
    stored = [number.to_bytes(2) for number in range(0, 8000, 2)]
    order = order_of(stored)
    for number in range(3000):
        order.update(stored[number], is_stored=True, exists=False)
        order.update((10_000 + number).to_bytes(2), is_stored=False, exists=True)
    assert order.select(b"", b"\xff", 1, reverse=False) == [stored[3000]]
    assert (order.nth(b"", 2000), order.count(b"", b"\xff")) == ((11_000).to_bytes(2), 4000)
    assert order.visited < 50
