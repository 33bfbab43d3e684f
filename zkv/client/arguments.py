"""Checks the arguments of operations: a wrong one raises UsageError before anything is sent."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from zkv.client.results import Key
from zkv.core import operations
from zkv.core.durations import Duration, seconds
from zkv.core.namespaces import MARKER, is_reserved
from zkv.core.protocol import wire
from zkv.core.settings import MAX_KEY_BYTES
from zkv.errors import UsageError
from zkv.values import check_keys
from zkv.values.codes import short

TTL_LIMIT_S: Final = 100 * 366 * 86400
"""Longest time to live: a hundred years."""
READ_OPS: Final = {"primary": operations.GET, "any": operations.GET_ANY, "stale": operations.GET_STALE}


def read_op(read: str) -> int:
    """Return the operation for a value of `read`. Raises UsageError."""
    if read not in READ_OPS:
        raise UsageError(f'read is {read!r}, it must be "primary", "any" or "stale"')
    return READ_OPS[read]


def ack_level(ack: str | None) -> int:
    """The wire's number for an acknowledgement level. Raises UsageError."""
    if ack is None:
        return wire.ACK_DEFAULT
    if ack not in wire.ACK_LEVELS:
        raise UsageError(f'ack is {ack!r}, it must be "all" or "primary"')
    return wire.ACK_LEVELS[ack]


def checked_key(key: Key) -> Key:
    """Return the key. Raises UsageError if it is invalid."""
    if type(key) is not str or not key.isascii() or len(key) > MAX_KEY_BYTES or key < "\1":
        key = check_keys((key,))[0]
        _reject_reserved(key)
    return key


def checked_keys(keys: Sequence[Key]) -> Sequence[Key]:
    """A copy of the keys. Raises UsageError."""
    if isinstance(keys, str | bytes):
        raise UsageError(f"keys are a sequence of keys, not one: write [{keys!r}]")
    keys = check_keys(list(keys))  # a copy, because the caller may change the keys during the call
    with suppress(TypeError):  # str and bytes keys are mixed
        if not keys or ((lowest := min(keys)) and ord(lowest[:1])):  # no key begins with NUL, as the marker does
            return keys
    for key in keys:
        _reject_reserved(key)
    return keys


def _reject_reserved(key: Key) -> None:
    if is_reserved(key):
        raise UsageError(
            f"the key {short(key)} begins with {MARKER!r}, which is reserved for the stored keys of namespaces: open "
            "the client with namespace=… instead"
        )


def warn_if_pattern(prefix: Key) -> None:
    """Warn that a prefix such as `user:*` is no pattern. This is no error, because a key may contain a *."""
    text = prefix if isinstance(prefix, str) else prefix.decode("latin-1")
    before, star, _ = text.partition("*")
    if not star:
        return
    frame, level = sys._getframe(1), 2
    while frame.f_back is not None and frame.f_globals["__name__"].startswith("zkv."):
        frame, level = frame.f_back, level + 1
    start = before if isinstance(prefix, str) else before.encode("latin-1")
    warnings.warn(
        f"{prefix!r} is a prefix, not a pattern, and its * stands for itself: "
        f"write {start!r} for the keys that begin with that",
        stacklevel=level,
    )


def checked_ttl_ms(ttl_s: Duration | None, *, required: bool = False) -> int:
    """Return a time to live in milliseconds; 0: for ever. Raises UsageError."""
    if ttl_s is None and not required:
        return 0
    ttl_s = seconds(ttl_s)
    if not isinstance(ttl_s, int | float) or isinstance(ttl_s, bool) or not 0.001 <= ttl_s <= TTL_LIMIT_S:
        raise UsageError(
            f"ttl_s is {ttl_s!r}: it must be a number of seconds from 0.001 to {TTL_LIMIT_S}; "
            + ("persist() has a key stay for ever" if required else "without it the key stays for ever")
        )
    return round(1000 * ttl_s)


def checked_version(version: Any) -> int:
    """Return the version. Raises UsageError if it is invalid."""
    if type(version) is not int or not 0 <= version < 2**64:
        raise UsageError(f"a version is a number that a read or a write returned, not {version!r}")
    return version


def put_condition(if_absent: bool, if_present: bool, if_version: int | None) -> tuple[int, int | None]:
    """Return the operation and the operand of a put with a condition. Raises UsageError for more than one condition."""
    given = bool(if_absent) + bool(if_present) + (if_version is not None)
    if given > 1:
        raise UsageError("choose one of if_absent, if_present and if_version")
    if if_absent:
        return operations.PUT_IF_ABSENT, None
    if if_present:
        return operations.PUT_IF_PRESENT, None
    return (operations.PUT, None) if if_version is None else (operations.PUT_IF_VERSION, checked_version(if_version))
