"""Decode text files that users provide, and escape text that is displayed to them."""

from __future__ import annotations

import re
from typing import Final

# C0 without the line feed, DEL, C1, line and paragraph separators, bidirectional controls, and surrogates.
CONTROLS: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
VERSION_DIGITS: Final = 6
"""Number of digits of a map version that people are shown."""


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, with or without a byte order mark. Raises UnicodeDecodeError.

    Without a mark, UTF-16 and UTF-32 are recognized only if the text begins with an ASCII character.
    """
    import json

    return data.decode(json.detect_encoding(data), errors)


def escape_controls(text: str) -> str:
    """Replace control characters other than the line feed by backslash escapes."""
    return CONTROLS.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def short_version(map_version: int) -> str:
    """Abbreviate a map version to its last digits, as in "…012906". A restart of the manager makes it long."""
    digits = str(map_version)
    return digits if len(digits) <= VERSION_DIGITS else f"…{digits[-VERSION_DIGITS:]}"


def one_line(text: str) -> str:
    """Replace all characters that are not printable, including line ends and tabs, by backslash escapes."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
