"""Parsing and validation of the placement file."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.wording import raises
from zkv.core.placement.layout import LayoutError, parse


def text(shards: Any, nodes: Any = ("a", "b", "c")) -> str:
    return json.dumps({"nodes": nodes, "shards": shards})


def test_parse_accepts_numbers_ranges_and_unassigned_shards() -> None:
    layout = parse(text({"0": ["a", "b"], "3-4": [], "1-2": ["c"]}))
    assert layout.nodes == ("a", "b", "c")
    assert layout.shards == (("a", "b"), ("c",), ("c",), (), ())
    assert layout.empty == [3, 4]


INVALID = {
    "not-an-object": ("[]", "nodes"),
    "extra-key": ('{"nodes": ["a"], "shards": {}, "more": 1}', "shards"),
    "nodes-not-a-list": (text({}, "abc"), "nodes"),
    "no-nodes": (text({"0": ["a"]}, []), "4096"),
    "duplicate-node": (text({"0": ["a"]}, ["a", "a"]), " a "),
    "shards-not-an-object": (text([]), '"shards"'),
    "no-shards": (text({}), '"shards"'),
    "replicas-not-a-list": (text({"0": "a"}), '"0"'),
    "duplicate-replica": (text({"0": ["a", "a"]}), '"0"'),
    "unlisted-node": (text({"0": ["a", "z"]}), " z"),
    "not-a-number": (text({"x": ["a"]}), '"x"'),
    "negative": (text({"-1": ["a"]}), '"-1"'),
    "reversed-range": (text({"4-1": ["a"]}), '"4-1"'),
    "gap": (text({"0": ["a"], "2": ["a"]}), " 1 .* 2"),
    "overlap": (text({"0-3": ["a"], "2": ["a"]}), " 2 "),
    "duplicate-key": ('{"nodes": ["a"], "shards": {"0": ["a"], "0": ["a"]}}', '"0"'),
    "too-many-shards": (text({"0-99999": ["a"]}), "65536"),
    "nothing-assigned": (text({"0": []}), "shard"),
    "too-many-replicas": (text({"0": [str(n) for n in range(17)]}, [str(n) for n in range(17)]), "17.*16"),
    "deep-nesting": ("[" * 100_000, "JSON"),
}
"""Invalid files, each with a pattern for the value that the error must name."""


@pytest.mark.parametrize("case", INVALID)
def test_invalid_file_is_rejected_with_a_one_line_reason(case: str) -> None:
    content, value = INVALID[case]
    with raises(LayoutError) as refused:
        parse(content)
    assert refused.match(value)
    assert "\n" not in str(refused.value)


def test_syntax_error_gives_the_line_number() -> None:
    with pytest.raises(LayoutError, match=r"JSON\D* 2\b") as refused:
        parse('{"nodes": ["a"],\n "shards": {"0": ["a"],}}')
    assert "\n" not in str(refused.value)


@given(st.text(max_size=60) | st.recursive(st.none() | st.integers() | st.text(max_size=5), st.lists).map(json.dumps))
def test_arbitrary_text_raises_only_layout_error(given: str) -> None:
    with pytest.raises(LayoutError):
        parse(given)


def test_parse_rejects_a_number_with_too_many_digits():
    with pytest.raises(LayoutError):
        parse('{"nodes": ["a"], "shards": ' + "1" * 5000 + "}")
