"""The stored form of tuple keys and internal keys."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.core import keys
from zkv.core.namespaces import MARKER_BYTES, hidden_from
from zkv.core.shardmap import shard_of, shards_of

STRINGS = st.text("\0\1a\xff\U0001f600", max_size=3) | st.lists(st.sampled_from(b"\0\1\xff"), max_size=3).map(bytes)
NUMBERS = (
    st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.sampled_from((0, -0.0, 1, 1.0, 2**53, 2**53 + 1, 2.0**53, 2**64 - 1, 2.0**64, -(2**63)))
)
TUPLES = st.builds(lambda first, rest: (first, *rest), STRINGS, st.lists(STRINGS | NUMBERS, max_size=3))


def rank(key):
    return [(0 if type(element) is bytes else 1 if type(element) is str else 2, element) for element in key]


@given(TUPLES)
def test_tuple_is_restored_from_its_stored_form(key):
    assert keys.unpack_tuple(keys.pack_tuple(key)) == key


@given(TUPLES, TUPLES)
def test_stored_forms_have_the_order_and_the_prefixes_of_their_tuples(left, other):
    a, b = keys.pack_tuple(left), keys.pack_tuple(other)
    assert (a < b, a == b) == (rank(left) < rank(other), left == other)
    assert b.startswith(a) == (other[: len(left)] == left) == (a <= b < a + keys.END)


@given(NUMBERS, NUMBERS)
def test_ints_and_floats_are_ordered_together(left, other):
    assert (keys.pack_elements([left]) < keys.pack_elements([other])) == (left < other)


@given(TUPLES)
def test_tuple_key_is_in_the_shard_of_its_partition(key):
    stored, shard = keys.pack_tuple(key), shard_of(key[0], 1000)
    assert shards_of([stored, b"a"], 1000)[0] == shards_of([stored, "a"], 1000)[0] == shard


def test_stored_forms_never_change():
    assert keys.pack_tuple(("a\0", b"b", 1, -0.5)) == (
        b"\0zkv:ns::t\2a\0\xff\0\0\1b\0\0\3\xbf\xf0\0\0\0\0\0\0\x80\0\3\x40\x1f\xff\xff\xff\xff\xff\xff\x80\0"
    )
    assert keys.internal_key(258, b"id") == b"\0zkv:ns::x\1\2id"


@pytest.mark.parametrize("key", [(), (1,), ("a", None), ("a", True), ("a", math.nan), ("a", 2**64), ("a",) * 33])
def test_invalid_tuple_is_refused(key):
    with pytest.raises(ValueError):
        keys.pack_tuple(key)


@pytest.mark.parametrize("prefix", [b"", MARKER_BYTES, keys.PREFIX, keys.INTERNAL_PREFIX])
def test_no_bytes_prefix_selects_tuple_keys_or_internal_keys(prefix):
    assert keys.internal_key(1).startswith(hidden_from(prefix))
    assert keys.pack_tuple(("a",)).startswith(hidden_from(prefix))
