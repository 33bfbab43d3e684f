"""Show the entries of a stream as Redis does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from zkv import StreamEntry
from zkv.errors import ZkvError
from zkv.gateway.commands.pops import item
from zkv.gateway.failures import unreadable
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply

ERROR_FIELD: Final = b"zkv-error"


def _fields(value: Any) -> list[bytes]:
    """Return the fields and values of an entry. A text or a number that Python has added is the field "value"."""
    if type(value) is dict:
        value = value.items()
    elif type(value) is not list:
        return [b"value", item(value)]
    if not all(type(pair) in (list, tuple) and len(pair) == 2 for pair in value):
        raise unreadable(value)
    return [item(part) for pair in value for part in pair]


def shown_entries(entries: Sequence[StreamEntry]) -> Reply:
    """Return the id and the fields of each entry. Raises WRONGTYPE if Redis has no form for one."""
    return [[entry.id.encode(), _fields(entry.value)] for entry in entries]


def delivered_fields(encoded: Any, decode: Callable[[Any], Any]) -> Reply:
    """Return the fields of a stored value, which is None if its entry has been removed.

    A delivery has already changed its group, so one entry that Redis has no form for must not fail the others. That
    entry gets a single field that says what is wrong with it.
    """
    try:
        return NULL_ARRAY if encoded is None else _fields(decode(encoded))
    except (CommandError, ZkvError) as error:
        return [ERROR_FIELD, str(error).encode(errors="replace")]
