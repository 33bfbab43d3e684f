"""The records that readers produce, and the options that control the readers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import combinations
from typing import Any, NamedTuple

from zkv.client.internal.items import Item
from zkv.client.internal.keys import TTL_LIMIT_S, Key
from zkv.core.key_names import KeyName
from zkv.errors import UsageError
from zkv.values import Wire
from zkv.values.codes import short


class CollectionPart(NamedTuple):
    """Some items of a collection. Its parts are consecutive records, which differ only in their value."""

    kind: int
    items: list[Item]
    number: int = 1
    has_more: bool = False


class Record(NamedTuple):
    """A key with its value, or with a part of its collection. At most one of `expires_ms` and `ttl_ms` is set."""

    key: Key
    value: Wire | CollectionPart
    namespace: str | None = None
    expires_ms: int = 0
    """The date of the expiry, in milliseconds since the Unix epoch."""
    ttl_ms: int = 0
    """The time to live, which starts when the record is written."""
    line: int = 0
    """The line of the file at which the record starts, or 0 if it is not from a file."""

    @property
    def name(self) -> str:
        """The key and its namespace, for messages."""
        return KeyName(self.namespace, self.key).describe()


def in_parts(record: Record, kind: int, pages: Iterable[list[Item]]) -> Iterator[Record]:
    """Yield `record` with each page that is not empty as its value."""
    filled = filter(None, pages)
    page = next(filled, None)
    number = 1
    while page:
        following = next(filled, None)
        yield record._replace(value=CollectionPart(kind, page, number, has_more=following is not None))
        page = following
        number = number + 1


def starts_key(record: Record) -> bool:
    """Return whether a record is a value or the first part of a collection."""
    return not isinstance(record.value, CollectionPart) or record.value.number == 1


class ReadOptions(NamedTuple):
    """The options of `zkv import` that say how to read a file. Each field is named after its flag."""

    format: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    quoting: str | None = None
    header: bool | None = None
    skip_lines: int = 0
    key_column: str | None = None
    value_column: str | None = None
    ttl_column: str | None = None
    as_dict: bool = False
    tuple_keys: bool = False
    ttl_format: str | None = None
    time_zone: str | None = None


class BadInput(UsageError):
    """The input is invalid or ambiguous. `line` is 0 if the cause is not in a particular line."""

    quotes_input = True
    """The commands then print the message as it is, although a column's name may look like that of an option."""

    def __init__(self, cause: str, line: int = 0) -> None:
        super().__init__(f"line {line}: {cause}" if line else cause)
        self.line = line


def check_roles(roles: Mapping[str, Any], describe: Callable[[Any], str], options: ReadOptions, line: int = 0) -> None:
    """Raise BadInput if `roles` maps two of "key", "value" and "ttl" to the same column or field. None means unused.

    A key may be its own value if both options name its column, because no default has then displaced the real values.
    """
    for first, second in combinations(roles, 2):
        is_intended = "ttl" not in (first, second) and options.key_column and options.value_column
        if roles[first] is not None and roles[first] == roles[second] and not is_intended:
            cause = f"{describe(roles[first])} would be both the {first} and the {second.replace('ttl', 'TTL')}"
            raise BadInput(f"{cause}: select different ones with --{first}-column and --{second}-column", line)


def ttl_to_ms(seconds: float) -> int:
    """Convert a TTL to milliseconds. Raises UsageError if it is not in the allowed range."""
    if not 0.001 <= seconds <= TTL_LIMIT_S:
        raise UsageError(
            f"the TTL {short(seconds)} is invalid: give a number of seconds from 0.001 to {TTL_LIMIT_S}, or leave it "
            "out for a key that does not expire"
        )
    return round(seconds * 1000)
