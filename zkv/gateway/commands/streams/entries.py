"""Show the entries of a stream as Redis does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from zkv import StreamEntry
from zkv.errors import ZkvError
from zkv.gateway.failures import unreadable
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply
from zkv.values.for_redis import entry_fields

ERROR_FIELD: Final = b"zkv-error"


def shown_entries(entries: Sequence[StreamEntry]) -> Reply:
    """Return the id and the fields of each entry. Raises WRONGTYPE if Redis has no form for one."""
    return [[entry.id.encode(), entry_fields(unreadable, entry.value)] for entry in entries]


def delivered_fields(encoded: Any, decode: Callable[[Any], Any]) -> Reply:
    """Return the fields of a stored value, which is None if its entry has been removed.

    A delivery has already changed its group, so one entry that Redis has no form for must not fail the others. That
    entry gets a single field that says what is wrong with it.
    """
    try:
        return NULL_ARRAY if encoded is None else entry_fields(unreadable, decode(encoded))
    except (CommandError, ZkvError) as error:
        return [ERROR_FIELD, str(error).encode(errors="replace")]
