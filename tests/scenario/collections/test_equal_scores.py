"""Members with equal scores are ordered by their bytes in every search, whatever their types."""

import random

import pytest

from tests.scenario.collection_calls import C
from tests.scenario.collection_runner import CollectionRunner, shrink_pages
from tests.scenario.transaction_calls import cluster
from tests.simulator.transactions.model_collections import order_among_equal_scores

TEXTS = ["", "\0", "a", "a\0", "a\0b", "ab", "b", "z", "é"]
MEMBERS = [*TEXTS, *map(str.encode, TEXTS), b"a\x80", b"\0\xff", b"\xff", 3, -1.5]


def check_reads(scores, items, rng):
    ordered = sorted(items.items(), key=lambda item: (item[1], order_among_equal_scores(item[0])))
    for reverse in (False, True):
        expected = ordered[::-1] if reverse else ordered
        start = rng.randrange(len(items) + 1)
        stop = rng.randrange(start, len(items) + 2)
        assert scores.range_by_rank(reverse=reverse) == expected
        assert scores.range_by_rank(start, stop, reverse=reverse) == expected[start:stop]
        between = [item for item in expected if item[1] >= 1]
        assert scores.range_by_score(1, reverse=reverse, offset=start // 2, limit=5) == between[start // 2 :][:5]
        assert [scores.rank(member, reverse=reverse) for member, _ in expected] == list(range(len(items)))
    return ordered


def check_changes(scores, items, rng):
    scores.update(items)
    while items:
        ordered = check_reads(scores, items, rng)
        start = rng.randrange(len(items))
        removed = ordered[start : start + 4]
        assert scores.remove_by_rank(start, start + 4) == len(removed)
        rest = [item for item in ordered if item not in removed]
        lowest = scores.pop_min(2)
        highest = scores.pop_max(2)
        assert lowest == rest[: len(lowest)]
        assert highest == rest[::-1][: len(highest)]
        items = dict(rest[len(lowest) : len(rest) - len(highest)])
        assert scores.length() == len(items)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("limit", "size"), [("MAX_ITEMS", 4096), ("MAX_ITEMS", 3), ("PAGE_BYTES", 40)])
def test_searches_and_removals_follow_the_order_of_the_bytes(monkeypatch, limit, size, seed):
    shrink_pages(monkeypatch, limit, size)
    rng = random.Random(f"{limit} {size} {seed}")
    items = {member: rng.randrange(seed + 1) for member in rng.sample(MEMBERS, 19)}
    check_changes(CollectionRunner(cluster()).sorted_set(C), items, rng)


def test_transaction_sees_its_own_members_in_that_order():
    kv = CollectionRunner(cluster())
    kv.sorted_set(C).update({"a": 0, b"b": 0, "d": 0})

    def change(tx):
        scores = tx.sorted_set(C)
        scores.update({b"c": 0, "bb": 0})
        scores.remove("a")
        return [member for member, _ in scores.range_by_rank(1)], scores.rank(b"c")

    assert kv.transact(change) == (["bb", b"c", "d"], 2)
