"""Plans for what is built on keys: values as they are stored, at the primary, and acknowledged by all copies, whatever
options the client has."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from zkv.client.plans import Many
from zkv.client.translate import error_of, rejection_of
from zkv.core.client.calls import Call, OpResult
from zkv.core.durations import Duration, seconds
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import UsageError, ZkvError


def raw_plan(client: Any, op: int | bytes, keys: Sequence[str], **columns: Any) -> Many[list[OpResult | ZkvError]]:
    """Its outcome has an answer or an error for each key."""

    def finish(call: Call, shard_map: ShardMap) -> list[OpResult | ZkvError]:
        found: list[OpResult | ZkvError] = []
        for key, version, value, status, source in zip(keys, *call.columns(), strict=True):
            refusal = rejection_of(status, value, source, key, shard_map) if status > wire.UNMET else None
            found.append(refusal or OpResult(status, version, value, source))
        for index, failure in call.failures.items():
            found[index] = error_of(failure, client.manager)
        return found

    return Many(op, keys, finish, ack=wire.ACK_ALL, **columns)


def raise_errors(outcome: Iterable[Any]) -> list[OpResult]:
    """Raises the first error."""
    found = list(outcome)
    for one in found:
        if isinstance(one, ZkvError):
            raise one
    return found


def checked_ms(name: str, duration: Duration, min_s: float = 0.0) -> int:
    """Return the argument `name` in milliseconds. Raises UsageError."""
    given_s = seconds(duration)
    if isinstance(given_s, bool) or not isinstance(given_s, int | float) or not min_s <= given_s <= 1e9:
        raise UsageError(f"{name} is {duration!r}, it must be a number of seconds, {min_s:g} or more")
    return round(1000 * given_s)
