"""Reads the rows of a CSV file as records. Cells are kept as text, and every row is either imported or reported."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain, takewhile
from typing import Final

from zkv.errors import UsageError
from zkv.text.render import counted
from zkv.text.tuple_keys import parse_tuple
from zkv.transfer.csv_delimiter import find_delimiter
from zkv.transfer.csv_layout import find_header, normalized
from zkv.transfer.csv_parsing import CsvRow, Dialect, Null, Sample, parse_rows, parse_tab_rows, quoting_of_start
from zkv.transfer.records import BadInput, ReadOptions, Record, check_roles, ttl_to_ms
from zkv.transfer.text_input import BOM, Line, TextInput
from zkv.values import TYPED
from zkv.values.codes import short

_ESCAPE: Final = re.compile(r"\\[\\ntrN]")
_REMARKS: Final = {
    "joined": "cells span several lines in {}",
    "escaped": "backslashes were kept as text in {}; --quoting backslash reads the escapes of databases",
    "unquoted": "quotation marks around cells were removed in {}; --quoting none keeps them",
    "enclosed": "quotation marks around the key were kept in {}; export the file without ENCLOSED BY",
    "named": "the key is the name of its column in {}; that may be the header of a joined file",
}


def read_csv(text: TextInput, options: ReadOptions, notes: list[str]) -> Iterator[Record]:
    """Yield the record of each row, and append to `notes` what was assumed and skipped. Raises BadInput."""
    remarks = _Remarks()
    lines, declared = _after_preamble(text.lines(), remarks)
    sample = Sample.take(lines)
    delimiter = options.delimiter or declared or find_delimiter(sample, text.suffix, options)
    dialect = Dialect(delimiter, options.quoting or "csv")
    infers_quoting = delimiter == "\t" and not options.quoting
    first_rows = _first_rows(sample, dialect, infers_quoting=infers_quoting)
    header = _find_header(first_rows, delimiter, options, notes)
    if header is not None and all(cell.startswith(" ") for cell in header.cells[1:]):
        dialect = dialect._replace(skips_spaces=True)
        notes.append("spaces after delimiters were removed, because the header has them too")
    columns = _Columns(header, options, notes) if header else None
    remarks.key_name = columns.key_name if columns else None
    lines = chain(sample.lines, lines)
    for row in parse_tab_rows(lines, dialect, notes) if infers_quoting else parse_rows(lines, dialect):
        if not row.filled:
            remarks.empty_rows += 1
        elif header is None or row.line > header.line:
            if not first_rows and options.header is None:
                raise BadInput(
                    "the first row is too far down or too long to look for a header: pass --no-header", row.line
                )
            columns = columns or _Columns(row, options, notes, is_header=False)
            try:
                record = columns.record(row)
            except UsageError as error:
                raise BadInput(str(error), row.line) from None
            remarks.examine(row, record, options.quoting, delimiter)
            yield record
    notes += remarks.notes()


def _after_preamble(lines: Iterator[Line], remarks: _Remarks) -> tuple[Iterator[Line], str]:
    """Skip empty lines and a `sep=` line. Return the other lines, and the delimiter that it declares or ""."""
    for number, line in lines:
        if declared := re.fullmatch(r'\ufeff?"?sep=([^"\r\n])"?\1*\s*', line, re.IGNORECASE):
            return lines, declared[1]
        if line.lstrip(BOM).strip():
            return chain([(number, line)], lines), ""
        remarks.empty_rows += 1
    return lines, ""


def _first_rows(sample: Sample, dialect: Dialect, *, infers_quoting: bool) -> list[CsvRow]:
    """Return the rows of a sample that are not empty, up to the first invalid one."""
    if infers_quoting:
        dialect = dialect._replace(quoting=quoting_of_start(sample))
    return [row for row in takewhile(bool, sample.rows(dialect)) if row]


def _find_header(rows: list[CsvRow], delimiter: str, options: ReadOptions, notes: list[str]) -> CsvRow | None:
    titles, header = find_header(rows, options) if rows else ([], None)
    notes += [f"line {row.line} was skipped as a title: {short(delimiter.join(row.filled))}" for row in titles]
    if header:
        notes.append(f"line {header.line} was taken as the header: {short(header.filled)}")
    else:
        notes.append("no line was taken as a header")
    return header


class _Remarks:
    """Counts the rows that were imported as they stand, but may not be what the user means."""

    def __init__(self) -> None:
        self.empty_rows = 0
        self.key_name: str | None = None
        """The name of the key's column in the header."""
        self._counts: Counter[str] = Counter()
        self._first: dict[str, CsvRow] = {}

    def examine(self, row: CsvRow, record: Record, quoting: str | None, delimiter: str) -> None:
        """Examine a row that was read with the given --quoting, if any."""
        if isinstance(record.key, str) and record.key != record.key.strip():
            self._add("padded", row)
        if row.last_line > row.line:
            self._add("joined", row)
        if not quoting and (_ESCAPE.search(row.text) if delimiter == "\t" else r"\N" in row.cells):
            self._add("escaped", row)
        if not quoting and delimiter == "|" and '|"' in f"|{row.text}":  # sqlite3 and psql do not quote
            self._add("unquoted", row)
        if quoting == "backslash" and isinstance(record.key, str) and re.fullmatch('".*"', record.key):
            self._add("enclosed", row)
        if isinstance(record.key, str) and record.key.casefold() == self.key_name:
            self._add("named", row)

    def _add(self, kind: str, row: CsvRow) -> None:
        self._counts[kind] += 1
        self._first.setdefault(kind, row._replace(cells=[], text=""))

    def notes(self) -> Iterator[str]:
        counts = self._counts
        if self.empty_rows:
            yield f"{counted(self.empty_rows, 'empty row')} skipped"
        if counts["padded"]:
            yield f"spaces at the start or the end were kept in {counted(counts['padded'], 'key')}"
        for kind, remark in _REMARKS.items():
            if row := self._first.get(kind):
                lines = f"lines {row.line} to {row.last_line}" if row.last_line > row.line else f"line {row.line}"
                yield remark.format(f"{counted(counts[kind], 'row')}, the first in {lines}")


class _Columns:
    """The columns of a file, as given by its header or its first row, and their roles."""

    def __init__(self, first: CsvRow, options: ReadOptions, notes: list[str], *, is_header: bool = True) -> None:
        self._line, self._of_tuples = first.line, options.tuple_keys
        self._names = [cell.strip() for cell in first.cells] if is_header else [""] * len(first.cells)
        while is_header and not self._names[-1]:
            self._names.pop()
        self._normalized = list(map(normalized, self._names))
        self._ttl = self._find(options.ttl_column, "ttl") if options.ttl_column else None
        self._key = self._find(options.key_column, "key")
        self.key_name = self._normalized[self._key]
        self._value = None if options.as_dict else self._find(options.value_column, "value")
        roles = {"key": self._key, "value": self._value, "ttl": self._ttl}
        if len(self._names) > 1 or self._ttl is not None:  # a list of keys has no other column for the value
            check_roles(roles, self._describe, options, first.line)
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
        if normalized(key) in self._normalized and sorted(map(normalized, cells[:width])) == sorted(self._normalized):
            raise UsageError(
                f"the row repeats the header in line {self._line}: import joined files one by one, or pass --no-header "
                "if both rows are data"
            )
        values = [None if type(cell) is Null else cell for cell in cells]
        value = dict(zip(self._names, values, strict=False)) if self._value is None else values[self._value]
        ttl = "" if self._ttl is None else cells[self._ttl].strip()
        # Only whole seconds: 1.500 and 1,500 mean different numbers in different countries.
        ttl = re.sub(r"(?<=\d)\.0$", "", ttl)  # as pandas writes a column with gaps
        if ttl and not re.fullmatch(r"[0-9]{1,12}", ttl):
            raise UsageError(f"the TTL {short(ttl)} is not a whole number of seconds: correct it, or leave it empty")
        ttl_ms = ttl_to_ms(int(ttl)) if ttl else 0
        return Record(parse_tuple(key) if self._of_tuples else key, TYPED.encode(value), ttl_ms=ttl_ms, line=row.line)

    def _find(self, column: str | None, role: str) -> int:
        """Return the index of the column that an option selects by name or by number."""
        flag, names = f"--{role}-column", self._normalized
        if column is None:
            free = [index for index in range(len(names)) if role == "key" or index not in (self._key, self._ttl)]
            default = free[0] if free else int(self._key == 0)
            if role in names and names[default:][:1] != [role]:
                cause = f"column {names.index(role) + 1} is named {role!r}, but the default is column {default + 1}"
                raise BadInput(f"{cause}: pass {flag}", self._line)
            if role == "value" and len(free) > 1 and (self._key, default) != (0, 1):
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
