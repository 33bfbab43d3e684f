"""Parses the objects of a JSON file one at a time, whether they are lines, array items or fields."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, cast

from zkv.errors import UsageError
from zkv.transfer.records import BadInput
from zkv.transfer.text_input import BOM, LINE_LIMIT, Line
from zkv.values.codes import short

JsonObject = tuple[int, int, dict[str, Any]]
"""The line at which an object starts, its number in an array (or 0), and its fields."""

_LONG_CHARACTERS: Final = 2**20
"""Parsing takes many times the memory of the text, so the first field of a longer object is checked beforehand."""
_READ_CHARACTERS: Final = 2**16
_TOKEN_CHARACTERS: Final = 16
"""An error this close to the end of the text that has been read may be caused by an incomplete token."""
_SPACE: Final = re.compile(r"[ \t\r\n\ufeff]*")
_FIRST_FIELD: Final = re.compile(r'\{\s*"([^"\\]{0,200})"')
_ADVICE: Final = "write one JSON object in each line, or one array of objects; `jq -c` can convert other JSON"


def located(cause: object, line: int, item: int) -> BadInput:
    """Return the error for an invalid object."""
    return BadInput(f"item {item:,} of the array: {cause}" if item else str(cause), line)


def objects_of_lines(lines: Iterable[Line], names: Container[str] | None) -> Iterator[JsonObject]:
    """Yield the object of each line that is not empty. `names` are the valid fields, if known. Raises BadInput."""
    for number, line in lines:
        start = _skip_space(line, 0)
        if start == len(line) or line.isspace():
            continue
        with _parsing(number, 0):
            _check_start(line, start, names)
            try:
                fields, end = _DECODER.raw_decode(line, start)
                if _skip_space(line, end) < len(line):
                    raise json.JSONDecodeError("Extra data", line, end)
            except json.JSONDecodeError as error:
                column = error.pos + 1
                if line.startswith(BOM):
                    column -= 1
                raise UsageError(f"invalid JSON at column {column} ({error.msg}): {_ADVICE}") from None
        yield number, 0, fields


def objects_of_arrays(pieces: Iterator[Line], names: Container[str] | None) -> Iterator[JsonObject]:
    """Yield the items of an array, and of those that follow it in a joined file. See `objects_of_lines`."""
    text = _Text(pieces)
    item = 0
    while text.peek():
        text.expect("[")
        has_more = text.peek() != "]" or text.expect("]") == ","
        while has_more:
            text.peek()
            line = text.line
            item = item + 1
            with _parsing(line, item):
                fields = text.take_object(names)
            yield line, item, fields
            has_more = text.expect(",]") == ","


def indented_objects(pieces: Iterator[Line], names: Container[str] | None) -> Iterator[JsonObject]:
    """Yield objects that follow each other and may span several lines, as `jq` writes them."""
    text = _Text(pieces)
    while text.peek():
        line = text.line
        with _parsing(line, 0):
            fields = text.take_object(names)
        yield line, 0, fields


def members_of_object(pieces: Iterator[Line]) -> Iterator[tuple[int, str, Any]]:
    """Yield the line, the name and the value of each field of a file that is one object. Raises BadInput."""
    text = _Text(pieces)
    if not text.peek():
        return
    if text.peek() != "{":
        cause = f"the file starts with {text.peek()!r}, and not with a JSON object"
        raise BadInput(f"{cause}: pass --skip-lines, or remove --format json-map", text.line)
    text.expect("{")
    has_more = text.peek() != "}"
    if not has_more:
        text.expect("}")
    while has_more:
        if text.peek() != '"':
            text.expect('"')  # raises the error
        line = text.line
        with _parsing(line, 0):
            name = text.take_value()
            text.expect(":")
            text.peek()
            value = text.take_value()
        yield line, name, value
        has_more = text.expect(",}") == ","
    if text.peek():
        raise BadInput("the file continues after its first object: remove --format json-map", text.line)


class _Text:
    """A position in a text, of which only the part that is being parsed is in memory."""

    def __init__(self, pieces: Iterator[Line]) -> None:
        self._pieces = pieces
        self._buffer = ""
        self._at = 0
        self.line = 0
        """The number of the line at the position."""

    def peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        while True:
            self._advance(_skip_space(self._buffer, self._at))
            if self._at < len(self._buffer) or not self._read_more():
                return self._buffer[self._at : self._at + 1]

    def expect(self, allowed: str) -> str:
        """Consume the next character, which must be one of `allowed`, and return it."""
        found = self.peek()
        if not found or found not in allowed:
            what = f"has {found!r}" if found else "ends"
            wanted = " or ".join(map(repr, allowed))
            raise BadInput(f"invalid JSON: the file {what} where {wanted} must follow: {_ADVICE}", self.line)
        self._at += 1
        return found

    def take_object(self, names: Container[str] | None) -> dict[str, Any]:
        """Parse the object at the position. `names` are its valid fields, if known."""
        return cast("dict[str, Any]", self.take_value(lambda: _check_start(self._buffer, self._at, names)))

    def take_value(self, check: Callable[[], None] = lambda: None) -> Any:
        """Parse the value at the position, and read more text while that may complete it. Call `check` before."""
        while True:
            check()
            try:
                value, end = _DECODER.raw_decode(self._buffer, self._at)
            except json.JSONDecodeError as error:
                is_cut = error.pos > len(self._buffer) - _TOKEN_CHARACTERS or error.msg.startswith("Unterminated")
                if len(self._buffer) - self._at > LINE_LIMIT:
                    raise UsageError(f"it has more than {LINE_LIMIT:,} characters: split the value") from None
                if not (is_cut and self._read_more()):
                    raise UsageError(f"invalid JSON ({error.msg}): {_ADVICE}") from None
                continue
            # The beginning of a number is a valid number too.
            if isinstance(value, int | float) and end > len(self._buffer) - _TOKEN_CHARACTERS:
                length = end - self._at
                if self._read_more():
                    continue
                end = self._at + length
            self._advance(end)
            return value

    def _advance(self, to: int) -> None:
        self.line += self._buffer.count("\n", self._at, to)
        self._at = to

    def _read_more(self) -> bool:
        """Double the text after the position, so that parsing it again takes linear time. Return False at the end."""
        parts = [self._buffer[self._at :]]
        wanted = max(_READ_CHARACTERS, min(len(parts[0]), LINE_LIMIT + 1 - len(parts[0])))
        for number, piece in self._pieces:
            self.line = self.line or number
            parts.append(piece)
            wanted = wanted - len(piece)
            if wanted <= 0:
                break
        self._buffer = "".join(parts)
        self._at = 0
        return len(parts) > 1


def _skip_space(text: str, at: int) -> int:
    found = _SPACE.match(text, at)
    assert found is not None
    return found.end()


def _check_start(text: str, at: int, names: Container[str] | None) -> None:
    """Raise UsageError if the beginning of a value shows that it is no valid record."""
    if at == len(text):
        raise UsageError("the file ends before it: check that the file is complete")
    if text.startswith("[", at) and not text.startswith("{", _skip_space(text, at + 1)):
        raise UsageError(
            f"{short(text[at : at + 100].strip())} is not a JSON object: write each row as an object, as a data "
            "frame's to_json(orient='records') does"
        )
    if not text.startswith("{", at):
        raise UsageError(f"{short(text[at : at + 100].strip())} is not a JSON object: {_ADVICE}")
    if names is None or len(text) - at < _LONG_CHARACTERS:
        return
    found = _FIRST_FIELD.match(text, at)
    if found and found[1] not in names:
        raise UsageError(
            f"the field {short(found[1])} is unknown: if it holds the entries, extract them with `jq`; if it is "
            "a key, pass --format json-map; and otherwise pass --key-column, and --value-column or --as-dict"
        )


@contextmanager
def _parsing(line: int, item: int) -> Iterator[None]:
    """Convert the errors of parsing one object to BadInput."""
    try:
        yield
    except BadInput:
        raise
    except UsageError as error:
        raise located(error, line, item) from None
    except (ValueError, RecursionError):
        cause = "the object has too long a number or is nested too deeply: write the value as a string"
        raise located(cause, line, item) from None


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise UsageError(f"the field {short(name)} appears twice: remove one of them")
        fields[name] = value
    return fields


def _finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise UsageError(f"the number {short(text)} is too large for a float: write it as a string")
    return number


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_unique_fields, parse_float=_finite)
