"""Define how a Redis client finds a field, member or item, whatever type a Python program has given it.

The *spellings* of a text are the str, its UTF-8, and the number that a Redis client sees as that text. A gateway sends
a name as `BY_TEXT` followed by the packed contents of the str. The primary replaces it by the first spelling that the
collection has, or else by the str. A deque is searched for all spellings of a text that is the only item of a list.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final

from zkv.core.keys import pack_element, pack_number
from zkv.core.protocol.places import BYTES, TEXT

BY_TEXT: Final = b"\4"
_NUMBER: Final = re.compile(rb"-?(?:inf|[0-9]{1,309}(?:\.[0-9]{1,340})?)")
_TERMINATOR: Final = b"\0\0"


class ByText(str):
    """A field, member or item that stands for any of its spellings."""

    __slots__ = ()

    def packed(self) -> bytes:
        """Return it as the name in a call."""
        return BY_TEXT + pack_element(self)[len(TEXT) :]


def decimal_text(number: float) -> bytes:
    """Return the shortest text of a float that has no exponent, as INCRBYFLOAT writes it."""
    text = repr(number).removesuffix(".0")
    if "e" in text:
        text = format(Decimal(text), "f")
    return text.encode()


def number_of(text: bytes) -> int | float | None:
    """Return the float or the int of up to 64 bits that a Redis client sees as `text`, or None."""
    if not _NUMBER.fullmatch(text) or text == b"-0":
        return None
    if text.lstrip(b"-").isdigit():
        whole = int(text)
        if b"%d" % whole == text and -(2**63) <= whole < 2**64:
            return whole
    number = float(text)
    return number if decimal_text(number) == text else None


def other_names(name: bytes) -> list[bytes]:
    """Return the packed spellings of a name that begins with `BY_TEXT`, except for the str."""
    contents = name[len(BY_TEXT) :]
    number = number_of(contents.removesuffix(_TERMINATOR))
    if number is None:
        return [BYTES + contents]
    return [BYTES + contents, pack_number(number)]


def spellings_of(text: str) -> list[str | bytes | int | float]:
    """Return the spellings of a text as stored values."""
    data = text.encode()
    number = number_of(data)
    return [text, data] if number is None else [text, data, number]
