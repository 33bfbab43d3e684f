"""Finds the header of a CSV file among its first rows. A file that is ambiguous is refused."""

from __future__ import annotations

import re
from itertools import takewhile
from typing import Final

from zkv.transfer.csv_parsing import CsvRow
from zkv.transfer.records import BadInput, ReadOptions
from zkv.values.codes import short

_TITLE_ROWS: Final = 20
"""The header is sought among this many rows."""
_COLUMN_WORD: Final = re.compile(
    r"(key|val|value|id|uid|uuid|sku|ean|isbn|code|no|nr|number|ref|(user|first|last|full|host|file)?name|user|customer"
    r"|product|item|article|account|mail|email|phone|address|city|country|countries|capital|region|title|label|text"
    r"|description|comment|note|message|content|data|url|path|slug|token|word|term|definition|translation|setting"
    r"|parameter|property|price|cost|amount|qty|quantity|count|total|stock|score|age|size|weight|colou?r|status|type"
    r"|category|tag|role|date|time|timestamp|year|ttl)s?|(col|column|field)\d+|k|v"
)
_UNNAMED: Final = re.compile(r"(Unnamed: \d+(\.\d+)?|\.\.\.\d+)?")
"""No name, or the name that pandas or R's readr has given to a column without one."""


def is_unnamed(name: str) -> bool:
    """Return whether a cell of a header gives its column no real name."""
    return bool(_UNNAMED.fullmatch(name.strip()))


def normalized(name: str) -> str:
    """Return the form in which column names are compared."""
    return " ".join(name.split()).casefold()


def find_header(rows: list[CsvRow], options: ReadOptions) -> tuple[list[CsvRow], CsvRow | None]:
    """Return the title rows and the header of a file that starts with `rows`. Raises BadInput.

    A title has text only in its first cell. A row with a key and an empty value looks the same, so such a row is
    skipped only above a header that has been recognized by its names, or with --header above an empty row.
    """
    if options.header is False:
        return [], None
    titles = list(takewhile(lambda row: row.filled == row.cells[:1] or _is_comment(row), rows[:_TITLE_ROWS]))
    rest = rows[len(titles) :]
    is_set_apart = bool(titles and rest) and rest[0].line > titles[-1].line + 1  # an empty row follows the titles
    is_announced = options.header and is_set_apart
    if rest and (is_header(rest[0], options) or is_announced):
        return titles, rest[0]
    titles = list(takewhile(lambda row: len(row.cells) == 1, rows))
    if len(titles) == len(rows):
        raise BadInput(f"the row {short(rows[0].cells)} has only one column: pass --delimiter", rows[0].line)
    first, *others = rows[len(titles) :]
    if options.header and first.filled != first.cells[:1]:
        return titles, first
    later = next((row for row in others[:_TITLE_ROWS] if is_header(row, options)), None)
    if later:
        raise BadInput(
            f"the row {short(later.cells)} looks like a header, but there are rows above it: pass --skip-lines "
            f"{later.line - 1} to skip them, or --header or --no-header to say what line {first.line} is",
            later.line,
        )
    if first.filled == first.cells[:1] and (options.header or not _is_data(first, others)):
        advice = f"pass --skip-lines {first.line} to skip it, or --no-header to import it"
        raise BadInput(f"the row {short(first.cells)} could be a title or data: {advice}", first.line)
    if _column_names(options):
        return titles, first  # the caller reports which of the names is missing
    if not titles and not options.as_dict and _is_data(first, others):
        return [], None
    skip = f"--skip-lines {first.line - 1} " if titles else ""
    raise BadInput(
        f"the row {short(first.cells)} could be a header or data: pass --header or {skip}--no-header", first.line
    )


def _is_comment(row: CsvRow) -> bool:
    return row.cells[0].startswith("# ")


def _column_names(options: ReadOptions) -> set[str]:
    columns = options.key_column, options.value_column, options.ttl_column
    return {normalized(column) for column in columns if column and not column.isdecimal()}


def is_header(row: CsvRow, options: ReadOptions) -> bool:
    """Return whether a row has the names that the options select, or else usual column names in its first two cells."""
    names = _column_names(options)
    if names:
        return names <= set(map(normalized, row.cells))
    named = [cell for cell in row.cells if not is_unnamed(cell)]
    return len(named) > 1 and all(map(_is_column_name, named[:2]))


def _is_column_name(cell: str) -> bool:
    """Return whether a cell is like "SKU", "productId" or "Unit price (EUR)"."""
    words = re.split(r"[\s_-]+|(?<=[a-z])(?=[A-Z])", cell.partition("(")[0].strip())
    return len(words) <= 3 and all(map(str.isalpha, words[:-1])) and bool(_COLUMN_WORD.fullmatch(words[-1].lower()))


def _is_data(first: CsvRow, others: list[CsvRow]) -> bool:
    """Return whether the first row has a key like "user:1" or a numeric value, as the next row does."""
    rows = [first, *others[:1]]
    if _is_column_name(first.cells[0]) or any(len(row.cells) != len(first.cells) for row in rows):
        return False
    return all(re.fullmatch(r"[^\s\d@:]*[\d@:]\S*", row.cells[0]) for row in rows) or all(
        re.fullmatch(r"[-+]?\d[\d.,]*", row.cells[1].strip()) for row in rows
    )
