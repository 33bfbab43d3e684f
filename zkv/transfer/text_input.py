"""Detects the format and the encoding of a file, and reads its lines with a limit on their length."""

from __future__ import annotations

import codecs
import io
import json
import re
from collections.abc import Generator
from pathlib import PurePath
from typing import IO, Final

from zkv.core.settings import MAX_VALUE_BYTES
from zkv.dump.format import SIGNATURE
from zkv.transfer.records import BadInput, ReadOptions

LINE_LIMIT: Final = 2 * MAX_VALUE_BYTES
"""The maximum length of a line or a CSV row in characters. The largest value fits if it is written in base64."""
_CHUNK_BYTES: Final = 2**20
_UNDECODABLE: Final = "zkv-undecodable"
"""An error handler that yields a lone surrogate, which valid text never has, so that errors are found by line."""
codecs.register_error(_UNDECODABLE, lambda error: ("\udcff", getattr(error, "end", 0)))

_SAVE_AS_CSV: Final = "save the sheet as CSV, and import that file"
_OTHER_FILES: Final = {
    b"PK\x03\x04": f"a workbook (.xlsx, .ods) or a ZIP archive: {_SAVE_AS_CSV}",
    b"\xd0\xcf\x11\xe0": f"an Excel workbook (.xls): {_SAVE_AS_CSV}",
    b"\x1f\x8b": "compressed: use `gzip -dc FILE | zkv import -`",
    b"\x28\xb5\x2f\xfd": "compressed: use `zstd -dc FILE | zkv import -`",
    b"REDIS00": "a Redis snapshot: start a Redis server with it, and import from redis://HOST:PORT",
    SIGNATURE: "a zkv dump: use `zkv admin load`",
}
_FORMATS: Final = {".csv": "csv", ".tsv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "jsonl"}


class TextInput:
    """A seekable binary file that is read as text. Raises BadInput. Assumptions are appended to `notes`."""

    def __init__(self, file: IO[bytes], name: str, options: ReadOptions, notes: list[str]) -> None:
        self._file = file
        self._skip_lines = options.skip_lines
        start = file.read(4096)
        for signature, what in _OTHER_FILES.items():
            if start.startswith(signature):
                raise BadInput(f"the file is {what}")
        self._encoding = options.encoding or json.detect_encoding(start)
        try:
            is_json = re.match(r"[\s\ufeff]*(\{|\[\s*\{)", start.decode(self._encoding, "replace"))
        except (LookupError, UnicodeError):
            raise BadInput(f"--encoding {self._encoding!r} is unknown: use a name such as utf-8 or cp1251") from None
        self.format = options.format or _FORMATS.get(PurePath(name).suffix.lower(), "jsonl" if is_json else "csv")
        if self.format == "csv" and self._encoding == "utf-8" and not options.encoding and self._is_windows_1252():
            self._encoding = "cp1252"
            notes.append("the file is not UTF-8 and was read as Windows-1252; --encoding selects another encoding")
        if options.skip_lines:
            notes.append(f"skipped up to line {options.skip_lines}")

    def lines(self) -> Generator[tuple[int, str], None, None]:
        """Read the file from its start, and yield the number and the text of each line, including its line ending."""
        self._file.seek(0)
        text = io.TextIOWrapper(self._file, self._encoding, _UNDECODABLE, newline="")
        try:
            for number, line in enumerate(iter(lambda: text.readline(LINE_LIMIT + 1), ""), 1):
                if len(line) > LINE_LIMIT:
                    raise BadInput(f"the line has more than {LINE_LIMIT:,} characters: split the value", number)
                if number <= self._skip_lines:
                    continue
                if "\0" in line:
                    raise BadInput("the line has a NUL character: remove it, or pass --encoding for UTF-16", number)
                if "\udcff" in line:
                    advice = "save the file as UTF-8, or name its encoding with --encoding"
                    raise BadInput(
                        f"the line is not valid {self._encoding.removesuffix('-sig')} text: {advice}", number
                    )
                yield number, line.removeprefix("\ufeff") if number == 1 or self.format == "jsonl" else line
        except UnicodeError as error:  # UTF-16 without a byte order mark
            raise BadInput(f"the file is not {self._encoding} text ({error}): check --encoding") from None
        finally:
            if not self._file.closed:
                text.detach()

    def _is_windows_1252(self) -> bool:
        """Return whether the file has bytes that are invalid in UTF-8, and looks like Western European text.

        Valid UTF-8 sequences indicate a damaged or mixed file. Runs of non-ASCII bytes indicate another script, and the
        listed bytes are accented letters in the encodings of DOS and the classic Mac OS.
        """
        self._file.seek(0)
        decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        found = False
        while True:
            chunk = self._file.read(_CHUNK_BYTES)
            text = decoder.decode(chunk, final=not chunk)
            if not text.isascii():
                if re.search(
                    "[^\0-\x7f\udc80-\udcff]|[\udcc0-\udcff]{4}|[\udc81\udc87-\udc8b\udc8d-\udc90\udc9f]", text
                ):
                    return False
                found = True
            if not chunk:
                return found
