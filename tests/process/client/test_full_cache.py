"""A full cache of plain keys and collections returns each of them whole or not at all, and stays within its limit."""

import random
from itertools import accumulate
from typing import NamedTuple

import pytest

from tests.process.support import WAIT_S

pytestmark = [pytest.mark.process, pytest.mark.slow]
LIMIT_BYTES = 8_000_000
KEYS = 4000
"""Their items have about four times the bytes of the limit."""
REQUESTS_PER_TURN = 250
TURNS = 16


class Shape(NamedTuple):
    kind: str
    items: int
    item_bytes: int
    percent_of_keys: float


COLLECTIONS = ("hash", "deque", "sorted set")
SHAPES = (
    Shape("value", 1, 100, 49),
    Shape("value", 1, 4000, 15),
    Shape("value", 1, 100_000, 1.5),
    *(Shape(kind, 10, 30, 10) for kind in COLLECTIONS),
    *(Shape(kind, 1000, 30, 0.5) for kind in COLLECTIONS),
    *(Shape(kind, 20, 10_000, 1) for kind in ("hash", "deque")),
    Shape("sorted set", 100, 500, 1),  # a member is part of a key, whose length is limited
)
READS = {
    "value": lambda kv, key: kv.get(key),
    "hash": lambda kv, key: kv.hash(key).copy(),
    "deque": lambda kv, key: kv.deque(key)[:],
    "sorted set": lambda kv, key: kv.sorted_set(key).range_by_rank(),
}
FILLS = {
    "value": lambda kv, key, value: kv.put(key, value),
    "hash": lambda kv, key, fields: kv.hash(key).update(fields),
    "deque": lambda kv, key, items: kv.deque(key).extend(items),
    "sorted set": lambda kv, key, scores: kv.sorted_set(key).update(scores),
}


def contents(key, shape):
    items = [(b"%d %s" % (number, key.encode())).ljust(shape.item_bytes, b".") for number in range(shape.items)]
    if shape.kind == "hash":
        return {b"field%d" % number: item for number, item in enumerate(items)}
    if shape.kind == "sorted set":
        return [(item, float(number)) for number, item in enumerate(items)]
    return items if shape.kind == "deque" else items[0]


def test_full_cache_returns_whole_objects_and_stays_within_its_limit(steady_cluster):
    rng = random.Random(1)
    shapes = rng.choices(SHAPES, [shape.percent_of_keys for shape in SHAPES], k=KEYS)
    objects = [(f"object:{number}", shape) for number, shape in enumerate(shapes)]
    popularity = list(accumulate(rank**-0.9 for rank in range(1, KEYS + 1)))
    cluster = steady_cluster(3, shards=1024, memory_limit=LIMIT_BYTES, eviction="lru")
    kinds_found = set()
    with cluster.client(namespace="{cache}", timeout_s=WAIT_S) as kv:
        for _ in range(TURNS):
            for key, shape in rng.choices(objects, cum_weights=popularity, k=REQUESTS_PER_TURN):
                found = READS[shape.kind](kv, key)
                if found:
                    assert found == contents(key, shape)
                    kinds_found.add(shape.kind)
                else:
                    FILLS[shape.kind](kv, key, contents(key, shape))
            nodes = cluster.health()["nodes"]
            used_bytes = max(node["bytes"] for node in nodes)
            assert used_bytes <= LIMIT_BYTES
    assert kinds_found == set(READS)
    assert any(node["evicted"] for node in nodes)
    assert used_bytes >= 0.8 * LIMIT_BYTES
