"""Format values as text or JSON, and format tables, sizes and counts.

The JSON fields of each `zkv-client` result are chosen by its command in `zkv.cli.commands`.
"""

from __future__ import annotations

import codecs
import re
import sys
from collections.abc import Sequence
from typing import Any, Final

from zkv.core.text import CONTROLS, one_line

__all__ = [
    "DIGITS_LIMIT",
    "as_json",
    "as_raw",
    "as_text",
    "byte_count",
    "collection_text",
    "counted",
    "encoding_of",
    "table",
]

DIGITS_LIMIT: Final = 100_000
"""Longer integers are printed in hexadecimal, because conversion to decimal takes quadratic time."""
_DECIMAL_BITS = int(DIGITS_LIMIT * 3.32)  # just below log2(10) bits for each digit
_PLAIN_MODULES = frozenset(("datetime", "decimal", "uuid"))
"""Modules whose types are shown as plain text, without the type's name."""


def encoding_of(stream: object) -> str:
    """Return the canonical name of a text stream's encoding."""
    return codecs.lookup(getattr(stream, "encoding", None) or "utf-8").name


def as_text(value: object) -> str:
    """Return a value as one printable line. Bytes are shown as text if they are printable UTF-8, otherwise as b'…'."""
    if type(value) is bytes:
        text = value.decode(errors="surrogateescape")
        return text if text.isprintable() else repr(value)
    if type(value) is str:
        return one_line(value)
    if type(value).__module__ in _PLAIN_MODULES:
        return _plain_text(value)
    try:
        text = repr(value)
    except ValueError:  # it is or contains an integer with too many digits
        text = hex(value) if isinstance(value, int) else as_json(value)
    return one_line(re.sub(r"\n\s*", " ", text))  # numpy breaks arrays into lines


def _plain_text(value: Any) -> str:
    """Return a date in ISO 8601 format, or a Decimal or UUID without its type name."""
    return str(value.isoformat() if hasattr(value, "isoformat") else value)


def as_raw(value: object) -> bytes:
    """Return the output of `--raw`: text and bytes unchanged, numbers as digits, and anything else as JSON."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, float) or (isinstance(value, int) and not isinstance(value, bool)):
        return as_text(value).encode()
    return (value if isinstance(value, str) else as_json(value)).encode()


def as_json(fields: object) -> str:
    """Return JSON on one line.

    Bytes become {"base64": "…"}, tuples and sets become lists, arrays become nested lists, objects become their fields,
    and durations become seconds. Dates and other types become text. An integer with too many digits becomes {"hex":
    "0x…"}. A dictionary with two keys that have the same text, such as 1 and "1", becomes a list of pairs.
    """
    import json

    text = json.dumps(_jsonable(fields), ensure_ascii=encoding_of(sys.stdout) != "utf-8")
    return CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _jsonable(value: Any) -> Any:
    if value is None or isinstance(value, str | bool):
        return value
    if isinstance(value, int):
        return value if value.bit_length() <= _DECIMAL_BITS else {"hex": hex(value)}
    if isinstance(value, float):
        # JSON has no NaN and no infinities.
        return value if value - value == 0 else repr(value)
    if isinstance(value, bytes):
        import base64

        return {"base64": base64.b64encode(value).decode()}
    if isinstance(value, dict):
        names = [key if isinstance(key, str) else as_text(key) for key in value]
        if len(set(names)) < len(names):
            return _jsonable(list(value.items()))
        return dict(zip(names, map(_jsonable, value.values()), strict=True))
    if isinstance(value, list | tuple | set | frozenset):
        return [_jsonable(item) for item in value]
    if hasattr(value, "tolist"):  # numpy
        return _jsonable(value.tolist())
    return value.total_seconds() if hasattr(value, "total_seconds") else as_text(value)


def table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format a table, with numeric columns aligned right and the others left."""
    cells = [[one_line(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(head, *cells, strict=True)]
    right = [bool(rows) and all(isinstance(row[at], int | float) for row in rows) for at in range(len(head))]
    lines = []
    for row in [list(head), *cells]:
        padded = (
            cell.rjust(width) if to_right else cell.ljust(width)
            for cell, width, to_right in zip(row, widths, right, strict=True)
        )
        lines.append("  ".join(padded).rstrip())
    return "\n".join(lines)


def byte_count(count: int) -> str:
    """Format a size: 1536 gives '1.5 KiB'."""
    size = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024 or unit == "GiB":
            break
        size /= 1024
    return f"{count} B" if unit == "B" else f"{size:.1f} {unit}"


def collection_text(kind: str, length: int) -> str:
    """Describe a collection: 'deque of 3 items'."""
    return f"{kind} of {counted(length, 'job' if kind == 'queue' else 'item')}"


def counted(number: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun: '1 shard', '2 shards'. `plural` is needed if it is irregular."""
    return f"{number} {singular if number == 1 else plural or singular + 's'}"


def rough_duration(duration_s: float) -> str:
    """Format a duration, rounded down, in the largest unit of which it has at least two."""
    for unit, unit_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if duration_s >= 2 * unit_s:
            return f"{duration_s // unit_s:.0f} {unit}"
    return f"{duration_s:.0f} s"
