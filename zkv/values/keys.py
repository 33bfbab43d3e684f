"""Validate str and bytes keys against the largest limit that a cluster can have. Nodes enforce the configured limit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core.columns import types_in
from zkv.core.settings import MAX_KEY_BYTES, ClusterSettings
from zkv.errors import TooLarge, UsageError
from zkv.values.codes import name_of, short
from zkv.values.forms import plain


def check_keys(keys: Sequence[Any], limit_bytes: int = MAX_KEY_BYTES) -> Sequence[Any]:
    """Return `keys` if each is a str or bytes of at most `limit_bytes` in UTF-8.

    Otherwise raise UsageError or TooLarge.

    As in a dict, a str key and a bytes key are distinct even if their bytes are the same. Empty keys are allowed.
    Instances of subclasses, such as members of a str Enum, are converted to plain str or bytes.
    """
    if not keys:
        return keys
    kinds = types_in(keys)
    # Fast path: for columns of one type, each check is a single loop in C.
    if kinds == {str}:
        if all(map(str.isascii, keys)) and max(map(len, keys)) <= limit_bytes:
            return keys
    elif kinds == {bytes} and max(map(len, keys)) <= limit_bytes:
        return keys
    for key in keys:
        if isinstance(key, str):
            length = utf8_length(key, "key")
        elif isinstance(key, bytes):
            length = len(key)
        else:
            raise UsageError(f"a key must be str, bytes or a tuple, not {name_of(type(key))}: {short(key)}")
        if length > limit_bytes:
            raise key_too_large(key, length, limit_bytes)
    return keys if kinds <= {str, bytes} else list(map(plain, keys))


def key_too_large(key: Any, length: int, limit_bytes: int = MAX_KEY_BYTES) -> TooLarge:
    """Return the error for a key of `length` bytes. Unless the caller has a lower limit, no cluster accepts it."""
    limit = str(limit_bytes)
    if limit_bytes == MAX_KEY_BYTES:
        limit = f"{ClusterSettings().key_limit_bytes:,} by default (--key-limit-bytes), and at most {MAX_KEY_BYTES:,}"
    return TooLarge(f"the key {short(key)} has {length:,} bytes, but the limit is {limit}")


def utf8_length(text: str, what: str) -> int:
    """Return the length of `text` in UTF-8. Raise UsageError if it cannot be encoded."""
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        raise UsageError(f"the {what} {short(text)} is not valid Unicode (a lone surrogate): use bytes") from None
