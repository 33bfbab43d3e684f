"""Plans for what is built on keys: values as they are stored, at the primary, and acknowledged by all copies, whatever
options the client has."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from zkv.client.plans import Many
from zkv.client.translate import error_of, refusal_of
from zkv.core.client.calls import Answer, Call
from zkv.core.durations import Duration, seconds
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import UsageError, ZkvError


def exchange(client: Any, op: int | bytes, keys: Sequence[str], **columns: Any) -> Many[list[Answer | ZkvError]]:
    """Its outcome has an answer or an error for each key."""

    def finish(call: Call, shard_map: ShardMap) -> list[Answer | ZkvError]:
        found: list[Answer | ZkvError] = []
        for key, version, value, status, source in zip(keys, *call.columns(), strict=True):
            refusal = refusal_of(status, value, source, key, shard_map) if status > wire.UNMET else None
            found.append(refusal or Answer(status, version, value, source))
        for place, failure in call.failures.items():
            found[place] = error_of(failure, client.manager)
        return found

    return Many(op, keys, finish, ack=wire.ACK_ALL, **columns)


def answers(outcome: Iterable[Any]) -> list[Answer]:
    """Raises the first error."""
    found = list(outcome)
    for one in found:
        if isinstance(one, ZkvError):
            raise one
    return found


def checked_ms(name: str, duration: Duration, least_s: float = 0.0) -> int:
    """Return the argument `name` in milliseconds. Raises UsageError."""
    given_s = seconds(duration)
    if isinstance(given_s, bool) or not isinstance(given_s, int | float) or not least_s <= given_s <= 1e9:
        raise UsageError(f"{name} is {duration!r}, it must be a number of seconds, {least_s:g} or more")
    return round(1000 * given_s)
