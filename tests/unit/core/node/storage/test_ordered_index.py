"""Removing many keys at once, which relies on the layout of SortedList, leaves a valid index."""

import random

import pytest

from zkv.core.node.storage.ordered_index import MIN_RUN, OrderedIndex


@pytest.mark.parametrize("seed", range(4))
def test_index_equals_a_list_while_runs_of_keys_are_removed(seed):
    rng, index, keys = random.Random(seed), OrderedIndex(), [b"%05d" % number for number in range(9000)]
    index.apply(0, [(key, True) for key in keys])
    while keys:
        middle = len(keys) // 2
        assert (index.at(0, middle), index.position(0, keys[middle])) == (keys[middle], middle)
        first = rng.choice([0, rng.randrange(len(keys))])
        run = slice(first, first + rng.choice([MIN_RUN, 700, 1000, 2500]), rng.choice([1, 1, 1, 2]))
        assert index.apply(0, [(key, False) for key in reversed(keys[run])]) == -len(keys[run])
        del keys[run]
        index._by_shard[0]._check()
        assert index.select(0, b"", b"a", 9000) == keys
