"""Load a cluster with numbered keys before a measurement. Each value is derived from its key's number."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

from experiments.shared.progress import progress
from zkv import Client
from zkv.client.plans import Many
from zkv.client.translate import call_error
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.shardmap import ShardMap

STEP: Final = 8192
"""Keys in one call."""


def key_of(number: int) -> str:
    """Return the key with this number. All experiments that fill a cluster name their keys like this."""
    return f"key:{number:012d}"


def value_of(number: int, size: int) -> bytes:
    """Return a different value for each number. It starts with a letter, so no store can keep it as an integer."""
    return b"v%015d".ljust(size, b"x") % number if size > 16 else b"v%0*d" % (size - 1, number)


def fill(
    kv: Client,
    keys: range,
    value_bytes: int,
    ttl_of: Callable[[int], float | None] | None = None,
    *,
    label: str = "filling",
) -> float:
    """Put the keys with these numbers. Return how long that took, in seconds.

    `ttl_of(number)` returns the TTL of a key in seconds, or None to leave the key out.
    """
    began_s = time.monotonic()
    with progress(label, "keys") as show:
        for first in range(keys.start, keys.stop, STEP):
            numbers = range(first, min(first + STEP, keys.stop))
            if ttl_of is None:
                kv.mput({key_of(number): value_of(number, value_bytes) for number in numbers})
            else:
                put_with_ttls(kv, ((number, ttl_of(number)) for number in numbers), value_bytes)
            show(numbers.stop - keys.start, len(keys))
    return time.monotonic() - began_s


def put_with_ttls(kv: Client, rows: Iterable[tuple[int, float | None]], value_bytes: int) -> None:
    """Put keys in one call, each with its own TTL. Rows whose TTL is None are left out.

    This sends the same as a pipeline of puts, but makes no object for each put, so a million keys take only seconds.
    """
    chosen = [(number, ttl_s) for number, ttl_s in rows if ttl_s is not None]

    def finish(call: Call, _: ShardMap) -> None:
        if call.failures:
            raise call_error(call, kv.manager)

    values = [value_of(number, value_bytes) for number, _ in chosen]
    ttls = [max(1, round(1000 * ttl_s)) for _, ttl_s in chosen]
    if chosen:
        kv._run(Many(operations.PUT, [key_of(number) for number, _ in chosen], finish, values=values, ttls=ttls))
