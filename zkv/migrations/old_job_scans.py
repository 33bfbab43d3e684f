"""Recognise the keys that may be jobs of zkv 0.1, so that a scan for such jobs can skip the shards without any.

A client of zkv 0.7 scans for these jobs when it first uses a queue, and about once a minute afterwards. Without the
counts in the store, each of these scans would examine all keys of its namespace. The next release can delete them.

Invariant: the count of a shard is the number of keys in its table, tombstones included, for which `is_old_job` holds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zkv.core.columns import types_in

_QUEUE: Final = "zkv:queue:"
_JOB: Final = ":job:"


def is_old_job(key: object) -> bool:
    """Return whether a key may be an old job, in any namespace. If this holds for a prefix, it holds for its keys."""
    return type(key) is str and _QUEUE in key and _JOB in key


def may_have_old_job(keys: Sequence[Any]) -> bool:
    """Return False if `is_old_job` certainly holds for no key of a column. For most columns this is one pass in C."""
    try:
        return is_old_job("".join(keys))
    except TypeError:
        return str in types_in(keys)
