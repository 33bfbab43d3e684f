"""Parse the ids of entries as Redis does. Here an id is one number of 128 bits, and the verbs take it packed."""

from __future__ import annotations

import re
from typing import Final

from zkv.core.protocol.streams import STREAM_ID_BYTES, unpack_id
from zkv.gateway.resp.replies import CommandError

PART: Final = 2**64
LAST_ID: Final = PART**2 - 1
_ID: Final = re.compile(rb"\s{0,32}\+?([0-9]{1,40})(?:-\+?([0-9]{1,40}))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"


def parsed_id(text: bytes, sequence: int = 0) -> int:
    """Parse an id. `sequence` completes one that has only milliseconds."""
    match = _ID.fullmatch(text)
    if match:
        ms = int(match[1])
        sequence = int(match[2] or sequence)
        if max(ms, sequence) < PART:
            return ms * PART + sequence
    raise CommandError(_INVALID_ID)


def id_text(number: int) -> str:
    """Return an id as the client takes it."""
    return f"{number // PART}-{number % PART}"


def interval_bound(text: bytes, *, is_start: bool) -> int:
    """Return the first or the last id of an interval."""
    if text in (b"-", b"+"):
        return 0 if text == b"-" else LAST_ID
    default_sequence = 0 if is_start else PART - 1
    bound = parsed_id(text.removeprefix(b"("), default_sequence)
    if text.startswith(b"("):  # the id itself is excluded
        bound += 1 if is_start else -1
        if not 0 <= bound <= LAST_ID:
            side = "start" if is_start else "end"
            raise CommandError(f"ERR invalid {side} ID for the interval")
    return bound


def packed(number: int) -> bytes:
    """Return an id as the verbs take it."""
    return number.to_bytes(STREAM_ID_BYTES)


def packed_id(text: bytes) -> bytes:
    """Parse an id, and return it packed."""
    return packed(parsed_id(text))


def shown_id(entry_id: bytes) -> bytes:
    """Return a packed id as a reply shows it."""
    return b"%d-%d" % unpack_id(entry_id)
