"""Splits lines into rows and cells, under one of three conventions for quoting.

    csv         RFC 4180: a cell in quotation marks may contain delimiters and line breaks, and doubles its own marks
    none        every line is a row, and quotation marks are text
    backslash   the same, with the escapes of PostgreSQL's COPY and MySQL's INTO OUTFILE

Spreadsheets quote the cells of tab-separated files, and databases do not. `choose_quoting` tells them apart.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, takewhile
from typing import Final, NamedTuple

from zkv.core.settings import MAX_VALUE_BYTES
from zkv.transfer.records import BadInput
from zkv.transfer.text_input import BOM, LINE_LIMIT, Line

CELLS_LIMIT: Final = 2**20
"""Maximum number of cells in a row. A cell takes up to 60 times the memory of its text."""
SAMPLE_LINES: Final = 1000
SAMPLE_CHARACTERS: Final = 2**20
_OPENING_MARK: Final = re.compile('(?:^\ufeff*|\t)"')
_ESCAPES: Final = dict(zip("0bfnrtvZ", "\0\b\f\n\r\t\v\x1a", strict=True))


class Null(str):
    """The empty cell that `\\N` stands for."""

    __slots__ = ()


class Dialect(NamedTuple):
    """How rows are written."""

    delimiter: str
    quoting: str = "csv"
    skips_spaces: bool = False


class CsvRow(NamedTuple):
    """The cells of a row, and the lines at which it starts and ends."""

    line: int
    last_line: int
    cells: list[str]
    text: str
    """The row as it is written. Of a long row, only the first lines."""

    @property
    def filled(self) -> list[str]:
        """The cells that are not blank."""
        return [cell for cell in self.cells if cell.strip()]

    def written_cells(self) -> Iterator[tuple[str, bool]]:
        """Yield each cell of a row with the quoting `csv`, and whether it is in quotation marks."""
        at = 0
        for cell in self.cells:
            is_quoted = self.text.startswith('"', at)
            yield cell, is_quoted
            at += len(cell) + 1 + (2 + cell.count('"')) * is_quoted


class Sample(NamedTuple):
    """Some consecutive lines."""

    lines: list[Line]
    is_complete: bool
    """Whether they reach to the end of the file. Otherwise they may end within a row."""

    @classmethod
    def take(cls, lines: Iterator[Line]) -> Sample:
        """Consume the next lines, and return them."""
        taken, size = [], 0
        for line in lines:
            taken.append(line)
            size += len(line[1])
            if len(taken) >= SAMPLE_LINES or size >= SAMPLE_CHARACTERS:
                return cls(taken, is_complete=False)
        return cls(taken, is_complete=True)

    def rows(self, dialect: Dialect) -> Iterator[CsvRow | None]:
        """Yield the rows that are not empty, and None for each line that starts no valid row."""
        lines = [(number, text[:SAMPLE_CHARACTERS]) for number, text in self.lines]
        end = lines[-1][0] + 1 if lines else 0
        closing = [(end, '"')] * (not self.is_complete and dialect.quoting == "csv")  # for a cell that is cut off
        while lines:
            try:
                yield from (row for row in parse_rows(lines + closing, dialect) if row.filled)
                return
            except BadInput as error:
                if error.line < end:
                    yield None
                lines = [line for line in lines if line[0] > error.line]


def parse_rows(lines: Iterable[Line], dialect: Dialect) -> Iterator[CsvRow]:
    """Yield all rows, including empty ones. Raises BadInput."""
    texts = _RowTexts(lines, dialect)
    if dialect.quoting == "backslash":
        rows: Iterator[list[str]] = _unescaped_rows(iter(texts), dialect)
    else:
        csv.field_size_limit(MAX_VALUE_BYTES)
        rows = csv.reader(
            texts,
            delimiter=dialect.delimiter,
            quoting=csv.QUOTE_MINIMAL if dialect.quoting == "csv" else csv.QUOTE_NONE,
            skipinitialspace=dialect.skips_spaces,
            strict=True,
        )
    try:
        for cells in rows:
            yield texts.end_row(cells)
    except csv.Error as error:
        advice = "check that each quoted cell is closed and doubles its own quotes, or pass --delimiter or --quoting"
        raise BadInput(f"the row is not valid CSV ({error}): {advice}", texts.first_line) from None


class _RowTexts:
    """Hands lines to a parser, and keeps the row that it is reading within the limits."""

    def __init__(self, lines: Iterable[Line], dialect: Dialect) -> None:
        self._lines, self._dialect = lines, dialect
        self.first_line = self._last_line = self._length = self._cells = 0
        self._texts: list[str] = []

    def __iter__(self) -> Iterator[str]:
        for number, text in self._lines:
            self._last_line = number
            if not self.first_line:
                self.first_line, text = number, text.lstrip(BOM)  # each of several joined files may have one
            if self._length < SAMPLE_CHARACTERS:
                self._texts.append(text)
            self._length += len(text)
            if self._length > LINE_LIMIT:
                raise csv.Error(f"more than {LINE_LIMIT:,} characters")
            if self._length > CELLS_LIMIT:
                self._count_cells(text)
            yield text

    def _count_cells(self, text: str) -> None:
        delimiter = self._dialect.delimiter
        if self._dialect.quoting == "csv":
            opening = '^[^"]*"?|' * (self._last_line > self.first_line)  # such a line starts within a quoted cell
            found = re.finditer(f'{opening}"[^"]*"?|({re.escape(delimiter)})', text)
            self._cells += sum(1 for _ in islice((token for token in found if token[1]), CELLS_LIMIT + 1))
        else:
            self._cells += text.count(delimiter)
        if self._cells > CELLS_LIMIT:
            raise csv.Error(f"more than {CELLS_LIMIT:,} cells")

    def end_row(self, cells: list[str]) -> CsvRow:
        """Return the row that consists of the lines since the last call."""
        row = CsvRow(self.first_line, self._last_line, cells, "".join(self._texts))
        self.first_line, self._length, self._cells, self._texts = 0, 0, 0, []
        return row


def _unescaped_rows(texts: Iterator[str], dialect: Dialect) -> Iterator[list[str]]:
    """Yield the cells of each row. A backslash also makes a delimiter or a line break part of a cell."""
    delimiter = re.escape(dialect.delimiter)
    cell = re.compile(rf"{' *' * dialect.skips_spaces}((?:[^\\\r\n{delimiter}]++|\\.)*+)({delimiter})?", re.DOTALL)
    for text in texts:
        parts = [text]
        while _continues(parts[-1]) and (text := next(texts, "")):
            parts.append(text)
        row, cells, at = "".join(parts), [], 0
        while found := cell.match(row, at):
            cells.append(Null() if found[1] == r"\N" else re.sub(r"(?s)\\(.)", _unescaped, found[1]))
            at = found.end()
            if not found[2]:
                break
        if row[at:].strip("\r\n"):
            raise csv.Error("it ends with a backslash")
        yield cells


def _continues(text: str) -> bool:
    """Return whether the last character of a line is escaped."""
    return (len(text) - 1 - len(text[:-1].rstrip("\\"))) % 2 == 1


def _unescaped(escape: re.Match[str]) -> str:
    return _ESCAPES.get(escape[1], escape[1])


# --- tab-separated files ----------------------------------------------------------------------------------------------


def parse_tab_rows(lines: Iterator[Line], dialect: Dialect, notes: list[str]) -> Iterator[CsvRow]:
    """Yield the rows of a tab-separated file whose quoting is unknown. Raises BadInput.

    Both readings agree up to the first cell that starts with a quotation mark, so the lines from there on decide.
    """
    width, has_bare_marks = 0, False
    for row in parse_rows(lines, dialect._replace(quoting="none")):
        if _OPENING_MARK.search(row.text):
            break
        width, has_bare_marks = len(row.cells) if row.filled else width, has_bare_marks or '"' in row.text
        yield row
    else:
        return
    sample = Sample.take(chain([(row.line, row.text)], lines))
    quoting = choose_quoting(sample, width, has_bare_marks=has_bare_marks)
    notes.append(
        f"quotation marks, as in line {row.line}, were read as those of CSV; --quoting none keeps them as text"
        if quoting == "csv"
        else f"quotation marks, as in line {row.line}, were kept as text; --quoting csv reads them as those of CSV"
    )
    for row in parse_rows(chain(sample.lines, lines), dialect._replace(quoting=quoting)):
        if row.line > sample.lines[-1][0] and _swallowed_rows(row):
            raise _ambiguous_quotes(row)
        yield row


def quoting_of_start(sample: Sample) -> str:
    """Return the quoting that `parse_tab_rows` would choose for a file that starts with `sample`. Raises BadInput."""
    above = list(takewhile(lambda line: not _OPENING_MARK.search(line[1]), sample.lines))
    width = next((text.count("\t") + 1 for _, text in reversed(above) if text.strip()), 0)
    rest = sample._replace(lines=sample.lines[len(above) :])
    return choose_quoting(rest, width, has_bare_marks=any('"' in text for _, text in above))


def choose_quoting(sample: Sample, width: int, *, has_bare_marks: bool) -> str:
    """Return the quoting of tab-separated lines, of which the first has a cell that starts with a quotation mark.

    `width` is that of the row above them, or 0. `has_bare_marks` says whether an earlier cell has a mark within it.
    """
    quoted = list(sample.rows(Dialect("\t")))
    rows = [row for row in quoted if row is not None]
    if len(rows) < len(quoted):
        return "none"
    widths = {text.count("\t") + 1 for _, text in sample.lines if text.strip()}
    if len(widths) > 1 or (width > 1 and widths != {width} and {len(row.cells) for row in rows} == {width}):
        return "csv"  # only quotes can explain lines of different widths
    if has_bare_marks or not all(map(_is_quoted_as_writers_do, rows)):
        return "none"
    joined = [row for row in rows if row.last_line > row.line]
    if not joined or len({len(row.cells) for row in rows} | widths) > 1:
        return "csv"
    if all(_swallowed_rows(row) > 1 for row in joined) and not any('""' in row.text for row in rows):
        return "none"
    raise _ambiguous_quotes(joined[0])


def _is_quoted_as_writers_do(row: CsvRow) -> bool:
    """Return whether a row quotes all its text, or else just the cells that need it. Excel also quotes commas."""
    cells = list(row.written_cells())
    if any('"' in cell and not is_quoted for cell, is_quoted in cells):
        return False
    needless = any(is_quoted and cell and not re.search('[\t\r\n",;]', cell) for cell, is_quoted in cells)
    return not needless or all(is_quoted or _is_plain_value(cell) for cell, is_quoted in cells)


def _is_plain_value(cell: str) -> bool:
    """Return whether a writer that quotes all text would leave a cell without quotes."""
    return bool(re.fullmatch(r"[-+\d.,:eE ]*|NA|nan|-?inf|true|false", cell, re.IGNORECASE))


def _swallowed_rows(row: CsvRow) -> int:
    """Return the number of further lines of a row if all of them look like rows of their own, and otherwise 0."""
    if row.last_line == row.line:
        return 0
    lines = [text.split("\t") for text in re.split(r"\r\n|\r|\n", row.text) if text]
    is_alike = len({(len(cells), _shape(cells)) for cells in lines}) == 1 and len(lines[0]) == len(row.cells) > 1
    return (len(lines) - 1) * is_alike


def _shape(cells: Sequence[str]) -> str:
    """Return the pattern of a row's key, such as "a:0" for "user:42"."""
    return re.sub(r"\d+", "0", re.sub(r"[^\W\d]+", "a", cells[0]))


def _ambiguous_quotes(row: CsvRow) -> BadInput:
    return BadInput(
        f"lines {row.line} to {row.last_line} could be one row with a quoted cell, or several rows with quotation "
        "marks in their text: pass --quoting csv or --quoting none",
        row.line,
    )
