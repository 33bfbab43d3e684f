"""A column of packed elements is decoded as its elements would be one by one."""

import pytest

from zkv.core.keys import pack_element, pack_elements, unpack_column, unpack_numbers

COLUMNS = [
    [],
    [""],
    ["", "", "a"],
    ["name", "Zoë", "東京", "\2", "\2\2"],
    ["a\0", "\0\0\2b", "c"],
    ["a", b"b", "c"],
    ["a", 5, "c"],
    [b"\0\0\2", b"", b"\xff"],
    [1, 2.5, -(2**63)],
]


@pytest.mark.parametrize("elements", COLUMNS, ids=repr)
def test_column_keeps_its_elements_and_their_types(elements):
    found = unpack_column(list(map(pack_element, elements)))
    assert list(map(repr, found)) == list(map(repr, elements))


def test_numbers_are_read_from_the_beginning_of_longer_encodings():
    numbers = [0, -1.5, 2**64 - 1, float("inf")]
    assert unpack_numbers([pack_elements((number, "member")) for number in numbers]) == numbers
