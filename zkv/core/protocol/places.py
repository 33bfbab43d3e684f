"""Define the order of the items of a sorted set.

A *place* is a packed score followed by a packed member. Places are ordered by score. Among equal scores, str and bytes
members are ordered together by their bytes, as in Redis, and numbers come after them. Of a str and its own UTF-8, the
bytes come first.

This differs from the order of the packed places themselves, in which the type of a member comes before its contents.
"""

from __future__ import annotations

from typing import Final

from zkv.core.keys import NUMBER_BYTES

BYTES: Final = b"\1"
TEXT: Final = b"\2"
NUMBER: Final = b"\3"
"""How a packed member of each type begins."""
CONTENTS_AT: Final = NUMBER_BYTES + 1


def type_in(place: bytes) -> bytes:
    """Return the type of the member of a place, or b"" if it has only a score."""
    return place[NUMBER_BYTES:CONTENTS_AT]


def order_of(place: bytes) -> tuple[bytes, bool, bytes, bytes]:
    """Return the key by which places are sorted."""
    member_type = type_in(place)
    return place[:NUMBER_BYTES], member_type == NUMBER, place[CONTENTS_AT:], member_type
