"""Keys: str or bytes, no longer than any cluster may allow. Each node knows the limit of its own cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core.settings import MAX_KEY_BYTES
from zkv.errors import TooLarge, UsageError
from zkv.values.codes import name_of, short
from zkv.values.forms import plain


def check_keys(keys: Sequence[Any], limit_bytes: int = MAX_KEY_BYTES) -> Sequence[Any]:
    """Return the keys, if each is a str or bytes of at most `limit_bytes` as UTF-8. Raises UsageError or TooLarge.

    A str and a bytes key are distinct, as in a dict, even where their bytes are the same. Empty keys are allowed. Keys
    of a subclass, such as members of an Enum that are str, become plain ones.
    """
    if not keys:
        return keys
    kinds = set(map(type, keys))
    # For the common columns each check is one loop in C.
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
            raise UsageError(f"a key must be str or bytes, not {name_of(type(key))}: {short(key)}")
        if length > limit_bytes:
            raise TooLarge(f"the key {short(key)} has {length} bytes, the limit is {limit_bytes}")
    return keys if kinds <= {str, bytes} else list(map(plain, keys))


def utf8_length(text: str, what: str) -> int:
    """Length of a text as UTF-8. Raises UsageError for a text that has no such form."""
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        raise UsageError(f"the {what} {short(text)} is not valid Unicode (a lone surrogate): use bytes") from None
