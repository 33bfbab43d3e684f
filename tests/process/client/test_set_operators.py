"""The operators of a set give the results of Python's, and go through the smaller operand."""

import operator
from itertools import product

import pytest

from tests.support.collection_traffic import counted_items
from zkv import WrongType
from zkv.client.collections.base import ROUND_TRIP_ITEMS

pytestmark = pytest.mark.process
CLUSTER_NODES = 1
MEMBERS = {
    "empty": set(),
    "subset": {1, 2},
    "small": {1, 2.0, "x"},
    "medium": set(range(-9, 2 * ROUND_TRIP_ITEMS)),
    "large": set(range(8 * ROUND_TRIP_ITEMS)),
}
SYMMETRIC = [getattr(operator, name) for name in ("and_", "eq", "ne", "le", "lt", "ge", "gt")]
FEW = 20
"""The requests or items that an operation on three members may need."""


def isdisjoint(left, right):
    return left.isdisjoint(right)


@pytest.fixture(scope="module")
def kv(setup_client):
    for name, members in MEMBERS.items():
        setup_client.set(name).update(members)
        setup_client.sorted_set((name, "scores")).update(dict.fromkeys(members, 1))
        setup_client.hash((name, "fields")).update(dict.fromkeys(members, 1))
    return setup_client


def other_forms(kv, name):
    """Return the iterables with the members of a set that are not sets themselves."""
    members = MEMBERS[name]
    return [kv.sorted_set((name, "scores")), kv.hash((name, "fields")), [*members], dict.fromkeys(members)]


def cheaply(kv, function, *operands):
    """Return the result of a function, and check that it has needed few requests and items."""
    before = kv.stats()
    with counted_items() as traffic:
        result = function(*operands)
    after = kv.stats()
    assert after["requests"] - before["requests"] - (after["retries"] - before["retries"]) <= FEW, operands
    assert traffic.items <= FEW, operands
    return result


@pytest.mark.parametrize("function", [*SYMMETRIC, operator.sub, isdisjoint])
def test_result_equals_that_of_python_for_all_sizes(kv, function):
    for (left, ours), (right, theirs) in product(MEMBERS.items(), repeat=2):
        pairs = [(kv.set(left), kv.set(right)), (kv.set(left), theirs), (ours, kv.set(right))]
        if function in (operator.and_, operator.sub, isdisjoint):
            pairs += [(kv.set(left), other) for other in (*other_forms(kv, right), iter(theirs))]
        assert [function(*pair) for pair in pairs] == [function(ours, theirs)] * len(pairs), (left, right)


@pytest.mark.parametrize("function", [*SYMMETRIC, isdisjoint])
def test_operator_goes_through_the_smaller_operand_in_either_order(kv, function):
    for left, right in (("small", "large"), ("large", "small"), ("subset", "large"), ("large", "subset")):
        expected = function(MEMBERS[left], MEMBERS[right])
        assert cheaply(kv, function, kv.set(left), kv.set(right)) == expected
        assert cheaply(kv, function, kv.set(left), MEMBERS[right]) == expected
        assert cheaply(kv, kv.transact, lambda tx, *names: function(*map(tx.set, names)), left, right) == expected
        if function is not isdisjoint:  # that of a built-in set iterates over its argument
            assert cheaply(kv, function, MEMBERS[left], kv.set(right)) == expected


@pytest.mark.parametrize(
    ("function", "expected"),
    [(operator.and_, {1, 2}), (operator.iand, {1, 2}), (operator.sub, {"x"}), (operator.isub, {"x"})],
)
def test_small_set_does_not_go_through_a_large_operand_of_any_kind(kv, function, expected):
    for other in (kv.set("large"), MEMBERS["large"], *other_forms(kv, "large")):
        kv.set("changed").update(MEMBERS["small"])
        assert set(cheaply(kv, function, kv.set("changed"), other)) == expected


def test_removing_a_small_set_does_not_go_through_the_large_one(kv):
    kv.set("shrinking").update(MEMBERS["large"])
    assert cheaply(kv, operator.isub, kv.set("shrinking"), kv.set("small")) == MEMBERS["large"] - MEMBERS["small"]
    assert cheaply(kv, operator.sub, MEMBERS["small"], kv.set("large")) == {"x"}


@pytest.mark.parametrize("function", [operator.and_, operator.sub, operator.isub, operator.ge, isdisjoint])
def test_operand_of_another_kind_is_refused_even_if_the_set_is_empty(kv, function):
    with pytest.raises(WrongType):
        function(kv.set("empty"), kv.set(("small", "fields")))


def test_hashes_of_different_lengths_are_compared_without_reading_them(kv):
    large, small = kv.hash(("large", "fields")), kv.hash(("small", "fields"))
    assert [cheaply(kv, operator.eq, *pair) for pair in ((large, {}), (small, large), ({1: 1}, large))] == [False] * 3
    assert small == dict.fromkeys(MEMBERS["small"], 1) != kv.hash(("subset", "fields"))
    assert small != dict.fromkeys(MEMBERS["small"], 2)
