"""Detects the format and the encoding of a file, and reads its text once, with a limit on the length of lines."""

from __future__ import annotations

import codecs
import io
import json
import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import IO, Final

from zkv.core.settings import MAX_VALUE_BYTES
from zkv.dump.format import SIGNATURE
from zkv.transfer.compression import SUFFIXES, open_decompressed
from zkv.transfer.records import BadInput, ReadOptions

LINE_LIMIT: Final = 2 * MAX_VALUE_BYTES
"""The maximum length of a line, a CSV row or an item of a JSON array, in characters. The largest value fits if it is
written in base64.
"""
BOM: Final = "\ufeff"
_PIECE_CHARACTERS: Final = 2**16
_UNDECODABLE: Final = "zkv-undecodable"
"""An error handler that yields a lone surrogate, which valid text never has, so that errors are found by line."""
codecs.register_error(_UNDECODABLE, lambda error: ("\udcff", getattr(error, "end", 0)))
_INVALID: Final = re.compile("[\udc80-\udcff]")
_NOT_WINDOWS_1252: Final = re.compile(
    "[^\0-\x7f\udc80-\udcff]|[\udcc0-\udcff]{4}|[\udc81\udc87-\udc8b\udc8d-\udc90\udc9d\udc9f]"
)
"""In text that was decoded as UTF-8: valid sequences indicate a damaged or mixed file, runs of other bytes indicate
another script, and the listed bytes are accented letters in the encodings of DOS and the classic Mac OS.
"""

_SAVE_AS_CSV: Final = "save the sheet as CSV, and import that file"
_OTHER_FILES: Final = {
    rb"PK\x03\x04": f"a workbook (.xlsx, .ods) or a ZIP archive: {_SAVE_AS_CSV}",
    rb"\xd0\xcf\x11\xe0": f"an Excel workbook (.xls): {_SAVE_AS_CSV}",
    rb"\x1f\x8b": "compressed twice: use `gzip -dc FILE | zkv import -`",
    rb"\x28\xb5\x2f\xfd": "compressed with zstd: use `zstd -dc FILE | zkv import -`",
    rb"(?s:.{257})ustar(?:\0|  \0)": "a tar archive: use `tar -xOf FILE NAME | zkv import -`",
    rb"REDIS00": "a Redis snapshot: start a Redis server with it, and import from redis://HOST:PORT",
    re.escape(SIGNATURE): "a zkv dump: use `zkv admin load`",
}
_FORMATS: Final = {
    **dict.fromkeys((".csv", ".tsv", ".tab", ".psv"), "csv"),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "jsonl"),
}
_ARRAY_OF_ROWS: Final = re.compile(r"[\s\ufeff]*\[\s*\[[^][]*\]\s*(,\s*\[|\]\s*\Z)")

Line = tuple[int, str]
"""The number of a line, and its text or a piece of it, including the line ending."""


class TextInput:
    """A binary file or pipe that is read as text. Raises BadInput. Assumptions are appended to `notes`."""

    def __init__(self, file: IO[bytes], name: str, options: ReadOptions, notes: list[str]) -> None:
        start, self._file = open_decompressed(file)
        for signature, what in _OTHER_FILES.items():
            if re.match(signature, start):
                raise BadInput(f"the file is {what}")
        path = PurePath(name.lower())
        self.suffix = PurePath(path.stem).suffix if path.suffix in SUFFIXES else path.suffix
        """The extension of the file's name, apart from that of a compression."""
        self._encoding = options.encoding or json.detect_encoding(start)
        try:
            text = start.decode(self._encoding, "replace")
        except (LookupError, UnicodeError):
            raise BadInput(f"--encoding {self._encoding!r} is unknown: use a name such as utf-8 or cp1251") from None
        text = "".join(io.StringIO(text, newline="").readlines()[options.skip_lines :])
        is_json = re.match(r"[\s\ufeff]*(\{|\[\s*(\{|\]\s*\Z))", text) or _ARRAY_OF_ROWS.match(text)
        self.format = options.format or _FORMATS.get(self.suffix, "jsonl" if is_json else "csv")
        self.starts_with_array = bool(re.match(r"[\s\ufeff]*\[", text))
        self.starts_with_open_object = bool(re.match(r"[\s\ufeff]*\{([^\r\n]*[,:{\[])?[ \t]*[\r\n]", text))
        """Whether the first line starts a JSON object that continues in the next line."""
        self._skip_lines = options.skip_lines
        self._notes = notes
        self._may_be_1252 = self.format == "csv" and self._encoding == "utf-8" and not options.encoding
        self._first_1252_line = 0
        if options.skip_lines:
            notes.append(f"skipped up to line {options.skip_lines}")

    def lines(self) -> Iterator[Line]:
        """Yield the lines. Call either this or `pieces`, once."""
        pieces: list[str] = []
        current = length = 0
        for number, piece in self.pieces():
            if number != current and pieces:
                line = "".join(pieces)
                pieces = []
                length = 0
                yield current, line
            current = number
            length = length + len(piece)
            if length > LINE_LIMIT:
                raise BadInput(f"the line has more than {LINE_LIMIT:,} characters: split the value", number)
            pieces.append(piece)
        if pieces:
            yield current, "".join(pieces)

    def pieces(self) -> Iterator[Line]:
        """Yield the lines in pieces of limited length."""
        errors = "surrogateescape" if self._may_be_1252 else _UNDECODABLE
        text = io.TextIOWrapper(self._file, self._encoding, errors, newline="")
        number = 0
        end = "\n"
        try:
            while piece := text.readline(_PIECE_CHARACTERS):
                # A piece may end between the CR and the LF of one line ending.
                if end == "\n" or (end == "\r" and piece != "\n"):
                    number += 1
                end = piece[-1]
                if number <= self._skip_lines:
                    continue
                if "\0" in piece:
                    raise BadInput("the line has a NUL character: remove it, or pass --encoding for UTF-16", number)
                yield number, piece if piece.isascii() else self._decoded(piece, number)
        except UnicodeError as error:  # UTF-16 without a byte order mark
            raise BadInput(f"the file is not {self._encoding} text ({error}): check --encoding") from None

    def _decoded(self, piece: str, number: int) -> str:
        """Check a piece that is not ASCII. The first one decides between UTF-8 and Windows-1252."""
        if self._may_be_1252 and not _NOT_WINDOWS_1252.search(piece):
            if not self._first_1252_line:
                self._first_1252_line = number
                self._notes.append(
                    "the file is not UTF-8 and was read as Windows-1252; --encoding selects another encoding"
                )
            return piece.encode("utf-8", "surrogateescape").decode("cp1252")
        self._may_be_1252 = False
        if self._first_1252_line or _INVALID.search(piece):
            advice = "save the file as UTF-8, or name its encoding with --encoding"
            cause = f"the line is not valid {self._encoding.removesuffix('-sig')} text: {advice}"
            raise BadInput(cause, self._first_1252_line or number)
        return piece
