"""Reads the rows of a CSV file as records. Cells are kept as text, and every row is either imported or reported."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from typing import Final

from zkv.errors import UsageError
from zkv.text.render import counted
from zkv.text.tuple_keys import parse_tuple
from zkv.transfer.csv_layout import CsvRow, find_delimiter, find_header, normalized, parse_rows, sample_rows
from zkv.transfer.records import BadInput, ReadOptions, Record, ttl_to_ms
from zkv.transfer.text_input import TextInput
from zkv.values import TYPED
from zkv.values.codes import short

_SAMPLE_LINES: Final = 1000
_SAMPLE_CHARACTERS: Final = 2**20


def read_csv(text: TextInput, options: ReadOptions, notes: list[str]) -> Iterator[Record]:
    """Yield the record of each row, and append to `notes` what was assumed and skipped. Raises BadInput."""
    sample = _sample(text)
    declared = re.fullmatch(r'"?sep=([^"\r\n])"?\1*\s*', sample[0][1], re.IGNORECASE) if sample else None
    start = sample.pop(0)[0] if declared else 0
    delimiter = options.delimiter or (declared[1] if declared else find_delimiter(sample))
    rows = sample_rows(sample, delimiter)
    titles, header = find_header(rows, options) if rows else ([], None)
    notes += [f"line {row.line} was skipped as a title: {short(delimiter.join(row.filled))}" for row in titles]
    skip_spaces = header is not None and all(cell.startswith(" ") for cell in header.cells[1:])
    if header:
        notes.append(f"line {header.line} was taken as the header: {short(header.filled)}")
    else:
        notes.append("no line was taken as a header")
    if skip_spaces:
        notes.append("spaces after delimiters were removed, because the header has them too")
    columns = _Columns(header, options, notes) if header else None
    empty = padded = 0
    for row in parse_rows((line for line in text.lines() if line[0] > start), delimiter, skip_spaces=skip_spaces):
        if not row.filled:
            empty += 1
        elif header is None or row.line > header.line:
            if not rows and options.header is None:
                raise BadInput(
                    "the first row is too far down or too long to look for a header: pass --no-header", row.line
                )
            columns = columns or _Columns(row, options, notes, is_header=False)
            try:
                record = columns.record(row)
            except UsageError as error:
                raise BadInput(str(error), row.line) from None
            padded += isinstance(record.key, str) and record.key != record.key.strip()
            yield record
    notes += [f"{counted(empty, 'empty row')} skipped"] * bool(empty)
    notes += [f"spaces at the start or the end were kept in {counted(padded, 'key')}"] * bool(padded)


def _sample(text: TextInput) -> list[tuple[int, str]]:
    """Return the first lines, not counting empty ones at the start."""
    sample: list[tuple[int, str]] = []
    size = 0
    with closing(text.lines()) as lines:
        for number, line in lines:
            if sample or line.strip():
                sample.append((number, line))
                size += len(line)
            if len(sample) >= _SAMPLE_LINES or size >= _SAMPLE_CHARACTERS:
                break
    return sample


class _Columns:
    """The columns of a file, as given by its header or its first row, and their roles."""

    def __init__(self, first: CsvRow, options: ReadOptions, notes: list[str], *, is_header: bool = True) -> None:
        self._line, self._of_tuples = first.line, options.tuple_keys
        self._names = [cell.strip() for cell in first.cells] if is_header else [""] * len(first.cells)
        while is_header and not self._names[-1]:
            self._names.pop()
        self._normalized = list(map(normalized, self._names))
        self._key = self._find(options.key_column, "key", 0)
        self._value = None if options.as_dict else self._find(options.value_column, "value", int(self._key == 0))
        self._ttl = self._find(options.ttl_column, "ttl", 0) if options.ttl_column else None
        if self._value is None and ("" in self._names or len(set(self._names)) < len(self._names)):
            raise BadInput("--as-dict needs a header with a different name for each column: add the names", first.line)
        value = "the whole row" if self._value is None else self._describe(self._value)
        notes.append(f"the key is {self._describe(self._key)}, and the value is {value}")
        unused = [index for index in range(len(self._names)) if index not in (self._key, self._value, self._ttl)]
        if unused and self._value is not None:
            listed = ", ".join(map(self._describe, unused[:10])) + ", …" * (len(unused) > 10)
            notes.append(f"not imported: {listed}; --as-dict stores all columns")

    def record(self, row: CsvRow) -> Record:
        """Return the record of a row. Raises UsageError."""
        cells, width = row.cells, len(self._names)
        if len(cells) < width or any(map(str.strip, cells[width:])):
            raise UsageError(
                f"the row {short(cells)} has {counted(len(cells), 'cell')}, but line {self._line} has {width}: put "
                "quotes around cells that contain the delimiter, and complete or remove short rows"
            )
        key = cells[self._key]
        if not key.strip():
            raise UsageError(f"the row {short(cells)} has no key: fill it in, or pass --key-column")
        if normalized(key) == self._normalized[self._key] and list(map(normalized, cells[:width])) == self._normalized:
            raise UsageError(f"the row repeats the header in line {self._line}: remove it, or pass --no-header")
        value = dict(zip(self._names, cells, strict=False)) if self._value is None else cells[self._value]
        ttl = "" if self._ttl is None else cells[self._ttl].strip()
        # Only whole seconds: 1.500 and 1,500 mean different numbers in different countries.
        if ttl and not re.fullmatch(r"[0-9]{1,12}", ttl):
            raise UsageError(f"the TTL {short(ttl)} is not a whole number of seconds: correct it, or leave it empty")
        ttl_ms = ttl_to_ms(int(ttl)) if ttl else 0
        return Record(parse_tuple(key) if self._of_tuples else key, TYPED.encode(value), ttl_ms=ttl_ms, line=row.line)

    def _find(self, column: str | None, role: str, default: int) -> int:
        """Return the index of the column that an option selects by name or by number."""
        flag, names = f"--{role}-column", self._normalized
        if column is None:
            if role in names and names[default:][:1] != [role]:
                cause = f"column {names.index(role) + 1} is named {role!r}, but the default is column {default + 1}"
                raise BadInput(f"{cause}: pass {flag}", self._line)
            if role == "value" and self._key > 0 and len(names) > 2:
                raise BadInput(f"several columns could hold the value: pass {flag} or --as-dict", self._line)
            column = str(default + 1)
        elif names.count(normalized(column)) > 1:
            raise BadInput(f"several columns are named {column!r}: pass a number to {flag}", self._line)
        elif normalized(column) in names:
            return names.index(normalized(column))
        if column.isdecimal() and 1 <= int(column) <= len(names):
            return int(column) - 1
        found = short(self._names) if any(names) else counted(len(names), "column")
        raise BadInput(f"there is no column {column!r}, only {found}: check {flag} and --delimiter", self._line)

    def _describe(self, index: int) -> str:
        return f"column {short(self._names[index]) if self._names[index] else index + 1}"
