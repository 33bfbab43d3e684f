"""Parse the requests of one connection: arrays of bulk strings, and inline commands.

hiredis is not used, because it parses replies. It accepts any nesting, and allocates an array as soon as it has read
its length, so that a request of 16 bytes occupies it for more than a second.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from zkv.gateway import limits

Request = list[bytes]
_HEADER_BYTES: Final = 24
"""No valid line with a length is longer."""
_STEP_ARGUMENTS: Final = 4096
_SMALL_CHUNK_BYTES: Final = 4096
"""Input is merged up to this size, because each piece costs about 40 bytes more."""
_SHORT_BYTES: Final = 512
_SHORT_COUNTS: Final = {b"*%d\r\n" % count: count for count in range(1, 10)}
"""The size and the first lines of short requests. Both are within the limits that hold before AUTH."""
_LENGTH_LINES: Final = [b"$%d" % length for length in range(_SHORT_BYTES)]
_SHORT_GET: Final = rb"\*2\r\n\$3\r\n(?:GET|get)\r\n\$\d{1,3}\r\n[^\r\n]{0,%d}+\r\n" % (_SHORT_BYTES - 1)
_GET_LINES: Final = 5
_GETS: Final = re.compile(rb"(?:%b){%d,%d}" % (_SHORT_GET, limits.SHORTEST_BATCH, limits.RUN_COMMANDS))
_HTTP_REQUEST: Final = re.compile(rb"\S++ /\S*+ HTTP/\d\.\d")
_ARRAY: Final = ord("*")
_BULK: Final = ord("$")
_WORD: Final = re.compile(
    rb"""\s*+([^\s"']*+)(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\'|\\(?!'))*)')?(?:\s|$)""", re.DOTALL
)
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class BadRequest(Exception):
    """The input violates the protocol or a limit, so the connection cannot continue."""


class GetRun(NamedTuple):
    """GET requests that follow each other."""

    keys: list[bytes]
    size: int
    """The number of bytes that they occupy in the input."""


class RequestParser:
    """Turns a stream of bytes into requests. Its work and memory are proportional to the bytes that it was fed."""

    def __init__(self) -> None:
        self._data = b""
        self._start = 0
        """The first byte of `_data` that has not been parsed."""
        self._chunks: list[bytes] = []
        """The input after `_data`."""
        self.unparsed_bytes = 0
        self._needed = 1
        """The number of unparsed bytes below which parsing cannot advance."""
        self._arguments: Request = []
        self._lacking = 0
        """The number of arguments that the current request still lacks."""
        self.request_bytes = 0
        """The size of the arguments of the current request, or of the one that was just returned."""

    @property
    def can_advance(self) -> bool:
        """Whether `next_request` has something to do without more input."""
        return self.unparsed_bytes >= self._needed

    @property
    def held_bytes(self) -> int:
        """The memory for the input that has not been returned as a request."""
        held = self._start + self.unparsed_bytes
        if self._lacking:  # the arguments of an incomplete request
            held += self.request_bytes + limits.ARGUMENT_OVERHEAD_BYTES * len(self._arguments)
        return held

    def feed(self, data: bytes) -> None:
        """Add input."""
        if self._chunks and len(self._chunks[-1]) + len(data) <= _SMALL_CHUNK_BYTES:
            self._chunks[-1] += data
        else:
            self._chunks.append(data)
        self.unparsed_bytes += len(data)

    def next_request(self, is_trusted: bool) -> Request | None:
        """Parse briefly, and return a request if that completes one. Needs `can_advance`. Raises BadRequest."""
        if len(self._data) - self._start < self._needed:
            self._join_chunks()
        start = self._start
        if self._lacking:
            request = self._parse_array(is_trusted)
        elif self._data[start] == _ARRAY:
            request = self._split_short_array() or self._parse_array(is_trusted)
        else:
            request = self._parse_line(is_trusted)
        self.unparsed_bytes -= self._start - start
        if self._start == len(self._data):
            self._data = b""
            self._start = 0
        return request or None

    def peek_gets(self) -> GetRun | None:
        """Return the next requests, without consuming them, if they are a run of GETs with short keys of one line."""
        if not self._data:
            self._join_chunks()
        if self._lacking:  # the input continues an incomplete request
            return None
        found = _GETS.match(self._data, self._start)
        if found is None:
            return None
        lines = found[0].split(b"\r\n")  # for each GET: "*2", "$3", "GET", the length of the key, and the key
        length_lines = lines[3::_GET_LINES]
        keys = lines[4::_GET_LINES]
        # A shorter run is left to `next_request`, because the command after it may be able to join its batch.
        if found.end() < len(self._data) and len(keys) < limits.RUN_COMMANDS:
            return None
        # The expression does not compare a key with its announced length.
        if length_lines != [*map(_LENGTH_LINES.__getitem__, map(len, keys))]:
            return None
        return GetRun(keys, found.end() - self._start)

    def consume(self, run: GetRun) -> None:
        """Advance past the requests that `peek_gets` has just returned."""
        self._start += run.size
        self.unparsed_bytes -= run.size
        self._needed = 1
        if self._start == len(self._data):
            self._data = b""
            self._start = 0

    def _join_chunks(self) -> None:
        rest = self._data[self._start :]
        self._data = b"".join([rest, *self._chunks] if rest else self._chunks)
        self._start = 0
        self._chunks.clear()

    def _split_short_array(self) -> Request | None:
        """Do what `_parse_array` does, but faster, if the request is short and complete and no argument has a CRLF."""
        window = self._data[self._start : self._start + _SHORT_BYTES]
        count = _SHORT_COUNTS.get(window[:4])
        if count is None:
            return None
        # The first line has the count. Each argument then has a line with its length, and one with its bytes.
        lines = window.split(b"\r\n", 2 * count + 1)
        rest = lines.pop()
        arguments = lines[2::2]
        lengths = [*map(len, arguments)]
        if len(arguments) < count:  # the request does not end within the window
            return None
        if lines[1::2] != [*map(_LENGTH_LINES.__getitem__, lengths)]:  # for example, an argument has a CRLF
            return None
        self._start += len(window) - len(rest)
        self._needed = 1
        self.request_bytes = sum(lengths)
        return arguments

    def _parse_array(self, is_trusted: bool) -> Request | None:
        data = self._data
        start = self._start
        if not self._lacking:
            end = data.find(b"\r\n", start, start + _HEADER_BYTES)
            if end < 0:
                self._await_line(_HEADER_BYTES, "invalid multibulk length")
                return None
            digits = data[start + 1 : end]
            if not digits.removeprefix(b"-").isdigit():
                raise BadRequest("invalid multibulk length")
            count = int(digits)
            if count > limits.REQUEST_ARGUMENTS:
                raise BadRequest("invalid multibulk length")
            if count > limits.UNAUTHENTICATED_ARGUMENTS and not is_trusted:
                raise BadRequest("unauthenticated multibulk length")
            start = end + 2
            self._lacking = max(count, 0)
            self._arguments = []
            self.request_bytes = 0
        most = limits.REQUEST_BYTES if is_trusted else limits.UNAUTHENTICATED_BYTES
        arguments = self._arguments
        lacking = self._lacking
        size = self.request_bytes
        self._needed = 1
        # One call parses a limited number of arguments, and leaves the others for later calls.
        later = lacking - _STEP_ARGUMENTS if lacking > _STEP_ARGUMENTS else 0
        while lacking > later and start < len(data):
            if data[start] != _BULK:
                raise BadRequest(f"expected '$', got '{chr(data[start])}'")
            end = data.find(b"\r\n", start, start + _HEADER_BYTES)
            if end < 0:
                self._start = start
                self._await_line(_HEADER_BYTES, "invalid bulk length")
                break
            digits = data[start + 1 : end]
            if not digits.isdigit():
                raise _bad_bulk_length(is_trusted)
            length = int(digits)
            if size + length > most:
                raise _bad_bulk_length(is_trusted)
            stop = end + length + 4  # a CRLF comes before the argument, and another after it
            if stop > len(data):
                self._needed = stop - start
                break
            if data[stop - 2 : stop] != b"\r\n":
                raise BadRequest("expected CRLF after a bulk string")
            arguments.append(data[end + 2 : stop - 2])
            start = stop
            size += length
            lacking -= 1
        self._start = start
        self._lacking = lacking
        self.request_bytes = size
        if lacking:
            return None
        self._arguments = []
        return arguments

    def _parse_line(self, is_trusted: bool) -> Request | None:
        most = limits.LINE_BYTES if is_trusted else limits.UNAUTHENTICATED_BYTES
        end = self._data.find(b"\n", self._start, self._start + most)
        if end < 0:
            self._await_line(most, "too big inline request")
            return None
        line = self._data[self._start : end].strip()
        self._start = end + 1
        self._needed = 1
        if _HTTP_REQUEST.fullmatch(line):
            raise BadRequest("this port does not speak HTTP")
        self.request_bytes = len(line)
        return _split_words(line)

    def _await_line(self, most_bytes: int, problem: str) -> None:
        present = len(self._data) - self._start
        if present >= most_bytes:
            raise BadRequest(problem)
        self._needed = present + 1


def _bad_bulk_length(is_trusted: bool) -> BadRequest:
    return BadRequest("invalid bulk length" if is_trusted else "unauthenticated bulk length")


def _split_words(line: bytes) -> Request:
    """Return the arguments of an inline command, which may be quoted as in redis-cli."""
    words = []
    start = 0
    while start < len(line):
        word = _WORD.match(line, start)
        if word is None:
            raise BadRequest("unbalanced quotes in request")
        plain, double, single = word.groups(b"")
        words.append(plain + _ESCAPE.sub(_unescaped, double) + single.replace(b"\\'", b"'"))
        start = word.end()
    return words


def _unescaped(escape: re.Match[bytes]) -> bytes:
    code = escape[1]
    if len(code) > 1:  # an "x" and two hexadecimal digits
        return bytes.fromhex(code[1:].decode())
    return _ESCAPED.get(code, code)
