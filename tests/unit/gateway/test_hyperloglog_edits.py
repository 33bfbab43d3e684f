"""Editing a sparse HyperLogLog gives the same bytes as decoding and encoding it."""

import random

import pytest

from zkv.gateway.formats import hyperloglog
from zkv.gateway.formats.hyperloglog import Sketch, ranks_of, with_ranks


def after_checked_edits(sketch, edits):
    text = sketch.encode()
    for ranks in edits:
        sketch = Sketch(text)
        expected = sketch.encode() if sketch.add(ranks) else None
        assert with_ranks(text, ranks) == expected
        text = expected or text
    return text


@pytest.mark.parametrize("indexes", [range(30), range(16354, 16384), range(200, 600), range(16384)], ids=str)
def test_edits_split_and_join_runs(indexes):
    rng = random.Random(1)
    ranks = 1, 1, 1, 1, 1, 2, 2, 32
    edits = [{rng.choice(indexes): rng.choice(ranks) for _ in range(rng.randrange(3))} for _ in range(150)]
    assert len(after_checked_edits(Sketch(), edits)) < 3000


@pytest.mark.parametrize("edits", [[{5: 33}], [{index: 1} for index in range(5000, 5040, 2)]], ids=["rank", "length"])
def test_string_becomes_dense_beyond_the_limits_of_the_sparse_form(edits):
    sketch = Sketch()
    sketch.add(dict.fromkeys(range(0, 2960, 2), 1))
    assert len(sketch.encode()) < 3000 < len(after_checked_edits(sketch, edits))


def test_one_element_is_added_without_decoding_the_string(monkeypatch):
    text = with_ranks(None, ranks_of(b"%d" % number for number in range(1000)))
    monkeypatch.delattr(hyperloglog, "Sketch")
    assert with_ranks(text, {7: 30}) is not None
