"""The plans that read or change one string, which the commands on strings and on bitmaps share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.core.limits import MIB, SHARE_BYTES
from zkv.gateway.execution.plans import KeyCommand, TransactionCommand
from zkv.gateway.formats.data import Name, bulk, stored
from zkv.gateway.resp.replies import CommandError, Reply

_REDIS_STRING_BYTES: Final = 512 * MIB


def read(key: Name, convert: Callable[[Any], Reply] = bulk) -> KeyCommand:
    """Return a plain read of the value, which `convert` turns into the reply."""
    return KeyCommand(key, lambda kv: kv.get(key), convert, is_direct=True, writes=False, is_get=True)


def examine(key: bytes, reply_for: Callable[[bytes], Reply]) -> KeyCommand:
    """Return a read whose reply is a function of the string, which is empty if the key is missing."""
    return read(stored(key), lambda value: reply_for(bulk(value) or b""))


def rewrite(key: bytes, change: Callable[[bytes | None], tuple[bytes | None, Reply]]) -> TransactionCommand:
    """Return a plan that keeps the expiry. `change` returns the new string, or None to write nothing, and the reply."""
    name = stored(key)

    async def run(tx: AsyncTransaction) -> Reply:
        new, reply = change(bulk(await tx.get(name)))
        if new is not None:
            await tx.put(name, stored(new), keep_ttl=True)
        return reply

    return TransactionCommand([name], run)


def padded(text: bytes | None, length: int) -> bytes:
    """Return a string with at least this length. Raises CommandError if a transaction could not write it."""
    if length > _REDIS_STRING_BYTES:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    if max(length, len(text or b"")) >= SHARE_BYTES:
        raise CommandError(
            "ERR the zkv gateway changes parts only of strings within the cluster's --value-limit-bytes, "
            f"and below {SHARE_BYTES // MIB} MiB"
        )
    return (text or b"").ljust(length, b"\0")


def bounds_of(start: int, end: int, length: int) -> tuple[int, int]:
    """Return the bounds of the slice for an inclusive range. As in Redis 7.0, an end before the string means 0."""
    start, end = (max(index + length, 0) if index < 0 else index for index in (start, end))
    stop = min(end + 1, length)
    return min(start, stop), stop
