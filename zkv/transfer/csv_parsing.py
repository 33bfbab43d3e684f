"""Splits lines into rows and cells, under one of three conventions for quoting.

csv         RFC 4180: a cell in quotation marks may contain delimiters and line breaks, and doubles its own marks
none        every line is a row, and quotation marks are text
backslash   the same, with the escapes of PostgreSQL's COPY and MySQL's INTO OUTFILE

Spreadsheets quote the cells of tab-separated files, and databases do not. A file that both could have written is
refused, unless its marks follow a writer's rule and join no lines that could be rows.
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
_NEEDS_QUOTES: Final = re.compile('[\t\r\n"]')
_PLAIN_VALUE: Final = re.compile(r"[-+\d.,:eE ]*|NA|nan|-?inf|true|false", re.IGNORECASE)
"""What a writer that quotes all text leaves without quotes."""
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
            at += len(cell) + 1  # the cell and its delimiter
            if is_quoted:
                at += 2 + cell.count('"')  # the quotes around it, and the doubled ones within it


class Sample(NamedTuple):
    """Some consecutive lines."""

    lines: list[Line]
    is_complete: bool
    """Whether they reach to the end of the file. Otherwise they may end within a row."""

    @classmethod
    def take(cls, lines: Iterator[Line]) -> Sample:
        """Consume the next lines, and return them."""
        taken = []
        size = 0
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
        may_be_cut_off = not self.is_complete and dialect.quoting == "csv"
        closing = [(end, '"')] if may_be_cut_off else []  # ends a cell that is cut off
        while lines:
            try:
                yield from (row for row in parse_rows(chain(lines, closing), dialect) if row.filled)
                return
            except BadInput as error:
                if error.line < end:
                    yield None
                del lines[: error.line + 1 - lines[0][0]]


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
        self._lines = lines
        self._dialect = dialect
        self.first_line = self._last_line = self._length = self._cells = 0
        self._texts: list[str] = []

    def __iter__(self) -> Iterator[str]:
        for number, text in self._lines:
            self._last_line = number
            if not self.first_line:
                self.first_line = number
                text = text.lstrip(BOM)  # each of several joined files may have one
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
            starts_within_quotes = self._last_line > self.first_line
            opening = '^[^"]*"?|' if starts_within_quotes else ""
            found = re.finditer(f'{opening}"[^"]*"?|({re.escape(delimiter)})', text)
            self._cells += sum(1 for _ in islice((token for token in found if token[1]), CELLS_LIMIT + 1))
        else:
            self._cells += text.count(delimiter)
        if self._cells > CELLS_LIMIT:
            raise csv.Error(f"more than {CELLS_LIMIT:,} cells")

    def end_row(self, cells: list[str]) -> CsvRow:
        """Return the row that consists of the lines since the last call."""
        row = CsvRow(self.first_line, self._last_line, cells, "".join(self._texts))
        self.first_line = 0
        self._length = 0
        self._cells = 0
        self._texts = []
        return row


def _unescaped_rows(texts: Iterator[str], dialect: Dialect) -> Iterator[list[str]]:
    """Yield the cells of each row. A backslash also makes a delimiter or a line break part of a cell."""
    delimiter = re.escape(dialect.delimiter)
    # Before Python 3.11.5, a lookahead within a possessive repeat can consume a character (CPython issue 100061).
    character = rf"[^\\\r\n{delimiter}]++|\r\\\n"  # of CR LF, MySQL escapes only the LF
    cell = re.compile(rf"{' *' * dialect.skips_spaces}((?:{character}|\\.)*+)({delimiter})?", re.DOTALL)
    endings: set[bool] = set()
    for text in texts:
        parts = [text]
        while _continues(parts[-1]) and (text := next(texts, "")):
            parts.append(text)
        row = "".join(parts)
        cells = []
        at = 0
        if row.rstrip("\r\n") == r"\.":  # the end of the data in the output of pg_dump
            yield []
            continue
        if row.endswith("\n"):
            endings.add(row.endswith("\r\n"))
            if len(endings) > 1:
                raise csv.Error("some rows end with CR LF and others with LF, so a CR may belong to a value")
        while found := cell.match(row, at):
            cells.append(Null() if found[1] == r"\N" else re.sub(r"(?s)\\(.)", _unescaped, found[1]))
            at = found.end()
            if not found[2]:
                break
        if row[at:].strip("\r\n"):
            raise csv.Error("it ends with a backslash" if row[at] == "\\" else "it has a bare carriage return")
        yield cells


def _continues(text: str) -> bool:
    """Return whether a line ends with a carriage return or an escaped character."""
    return text.endswith("\r") or (len(text) - 1 - len(text[:-1].rstrip("\\"))) % 2 == 1


def _unescaped(escape: re.Match[str]) -> str:
    return _ESCAPES.get(escape[1], escape[1])


# --- tab-separated files ----------------------------------------------------------------------------------------------


def parse_tab_rows(lines: Iterator[Line], dialect: Dialect, notes: list[str]) -> Iterator[CsvRow]:
    """Yield the rows of a tab-separated file whose quoting is unknown. Raises BadInput.

    Both readings agree up to the first cell that starts with a quotation mark, so the lines from there on decide.
    """
    above = ""
    has_bare_marks = False
    for row in parse_rows(lines, dialect._replace(quoting="none")):
        if _OPENING_MARK.search(row.text):
            break
        above = row.text if row.filled else above
        has_bare_marks = has_bare_marks or '"' in row.text
        yield row
    else:
        return
    sample = Sample.take(chain([(row.line, row.text)], lines))
    quoting, is_certain = _choose(sample, above, has_bare_marks=has_bare_marks)
    notes.append(
        f"quotation marks, as in line {row.line}, were read as those of CSV; --quoting none keeps them as text"
        if quoting == "csv"
        else f"quotation marks, as in line {row.line}, were kept as text; --quoting csv reads them as those of CSV"
    )
    for row in parse_rows(chain(sample.lines, lines), dialect._replace(quoting=quoting)):
        if not is_certain and _could_be_rows(row):
            raise _ambiguous(row)
        yield row


def quoting_of_start(sample: Sample) -> str:
    """Return the quoting under which to look for the header of a file that starts with `sample`. Raises BadInput."""
    above = [text for _, text in takewhile(lambda line: not _OPENING_MARK.search(line[1]), sample.lines)]
    rest = sample._replace(lines=sample.lines[len(above) :])
    if not rest.lines or len(above) > SAMPLE_LINES // 2:  # too little is left to choose, and the header is above
        return "none"
    last = next(filter(str.strip, reversed(above)), "")
    return _choose(rest, last, has_bare_marks=any('"' in text for text in above))[0]


def _choose(sample: Sample, above: str, *, has_bare_marks: bool) -> tuple[str, bool]:
    """Return the quoting of lines of which the first has an opening mark, and whether later rows need no check.

    `above` is the row above them, or "". `has_bare_marks` says whether an earlier cell has a mark within it.
    """
    parsed = list(sample.rows(Dialect("\t")))
    rows = [row for row in parsed if row is not None]
    first = parsed[0] if parsed else None
    if first and not above and _is_quoted_throughout(first):
        return "csv", True  # a damaged row further down is then reported
    if len(rows) < len(parsed):
        return "none", True
    doubtful = list(filter(_could_be_rows, rows))
    is_certain = any(_NEEDS_QUOTES.search("".join(row.cells)) for row in rows if not _could_be_rows(row))
    texts = [text for _, text in sample.lines]
    if "\t" in above:
        texts.append(above)
    if not _is_table(texts):
        return "csv", is_certain  # only quotes can explain lines of different widths
    if has_bare_marks or any('"' in cell for _, cell in _cells(rows, quoted=False)):
        return "none", True
    if is_certain:
        return "csv", True
    if doubtful and all(map(_has_alike_keys, doubtful)):
        return "none", True
    if doubtful or not _follows_a_rule(rows, is_after_plain_row=bool(above)):
        raise _ambiguous((doubtful or rows)[0])
    return "csv", False


def _cells(rows: Iterable[CsvRow], *, quoted: bool) -> list[tuple[int, str]]:
    """Return the column and the text of the cells that are, or are not, in quotation marks."""
    written = (enumerate(row.written_cells()) for row in rows)
    return [(column, cell) for cells in written for column, (cell, is_quoted) in cells if is_quoted == quoted]


def _is_quoted_throughout(row: CsvRow) -> bool:
    return len(row.cells) > 1 and not _cells([row], quoted=False)


def _follows_a_rule(rows: Sequence[CsvRow], *, is_after_plain_row: bool) -> bool:
    """Return whether the quoted cells are those with a comma or semicolon, as in Excel, or all text of a column."""
    bare = _cells(rows, quoted=False)
    reasons = [mark for mark in ",;" if not any(mark in cell for _, cell in bare)]
    columns = {column for column, cell in _cells(rows, quoted=True) if cell and not any(map(cell.count, reasons))}
    exceptions = [cell for column, cell in bare if cell and column in columns]
    if columns and is_after_plain_row:  # a writer that quotes all text would have quoted a header too
        return len(rows) > 1 and not exceptions
    return all(map(_PLAIN_VALUE.fullmatch, exceptions))


def _is_table(texts: Iterable[str]) -> bool:
    """Return whether lines have the same number of cells, apart from empty ones at the end, and more than one."""
    filled = list(filter(str.strip, texts))
    tabs = min((text.count("\t") for text in filled), default=0)
    return tabs > 0 and all(text.rstrip().count("\t") <= tabs for text in filled)


def _lines(row: CsvRow) -> list[str]:
    """Return the lines of a row, without a mark that stands alone, such as the one that closes a sample."""
    lines = [text for text in re.split("[\r\n]+", row.text) if text.strip()]
    return lines[:-1] if len(lines) > 2 and lines[-1] == '"' else lines


def _could_be_rows(row: CsvRow) -> bool:
    """Return whether a row has several lines, of which the first and the last could be rows of one table."""
    if row.last_line == row.line:
        return False
    lines = _lines(row)
    return len(lines) > 1 and _is_table([lines[0], lines[-1]])


def _has_alike_keys(row: CsvRow) -> bool:
    """Return whether a row has over two lines, whose keys have one pattern, such as "a:0" for "user:42"."""
    keys = [text.partition("\t")[0] for text in _lines(row)]
    patterns = {re.sub(r"\d+", "0", re.sub(r"[^\W\d]+", "a", key)) for key in keys}
    return len(keys) > 2 and len(patterns) == 1 and '""' not in row.text


def _ambiguous(row: CsvRow) -> BadInput:
    cause = (
        f"lines {row.line} to {row.last_line} could be one row with a quoted cell, or several rows with quotation "
        "marks in their text"
        if row.last_line > row.line
        else "the quotation marks could enclose a cell, or be part of its text"
    )
    return BadInput(f"{cause}: pass --quoting csv or --quoting none", row.line)
