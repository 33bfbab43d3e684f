"""`Client.update`: read a value, compute the next one, and store it by compare-and-swap, retrying on conflicts."""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from copy import deepcopy
from typing import Any, Final, NamedTuple

from zkv.client.arguments import ack_level, checked_key, checked_ttl_ms
from zkv.client.namespaces import user_key
from zkv.client.plans import Many, One, Pause, Step, operation
from zkv.client.results import Key, StoredKey
from zkv.client.translate import call_error, check_status
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.durations import Duration
from zkv.core.shardmap import ShardMap
from zkv.errors import TimedOut, Unsupported, UsageError
from zkv.runtime.clock import now_ms
from zkv.values import Encoding
from zkv.values.codes import short

FIRST_BACKOFF_MS: Final = 1.0
MAX_BACKOFF_MS: Final = 64.0
"""After a conflict, the client sleeps for a random time up to the backoff, which doubles between these bounds."""
_GET_AND_TTL: Final = bytes((operations.GET, operations.TTL))


class _Current(NamedTuple):
    """An entry as it was read."""

    version: int
    value: Any
    """The encoded value, or None if the key does not exist."""
    expires_ms: float | None
    """The expiry time by this process's clock, or None if the key does not expire."""


class UpdateOperations:
    """The client operation for an atomic read-modify-write of one key."""

    manager: str
    _codec: Encoding
    _ack: int
    _timeout_ms: Callable[[Duration | None], float]

    @operation
    def update(
        self,
        key: Key,
        function: Callable[[Any], Any],
        default: Any = None,
        *,
        ttl_s: Duration | None = None,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> Generator[Step, Any, Any]:
        """Atomically replace the value of `key` with `function(value)`, and return the new value.

        If the key does not exist, `function` receives `default`, or a copy of it if it is a list, dict or set. If
        another client writes the key concurrently, `function` is called again with the newer value, so it should have
        no side effects. It must be a plain function, not a coroutine function. If it raises, nothing is written. The
        key keeps its expiry unless `ttl_s` is given.

        `timeout_s` covers all attempts, and at most one result is stored. After an error, such as TimedOut under heavy
        contention, `outcome_unknown` tells whether a result may have been stored.

        >>> kv.update("cart", lambda items: [*items, "tea"], default=[])
        ['tea']
        >>> kv.update("cart", lambda items: [*items, "milk"], default=[])
        ['tea', 'milk']
        """
        if not callable(function):
            raise UsageError(
                f"function must be a callable that maps the old value to the new one, not {short(function)}"
            )
        checked, ttl_ms, limit_ms = checked_key(key), checked_ttl_ms(ttl_s), self._timeout_ms(timeout_s)
        level = self._ack if ack is None else ack_level(ack)

        def steps() -> Generator[Step, Any, Any]:
            attempts = _Attempts(checked, self.manager, level, limit_ms)
            while True:
                current = yield attempts.read()
                if current is not None:
                    missing = current.value is None
                    value = function(_copy_default(default) if missing else self._codec.decode(current.value))
                    if (yield from attempts.swap(current, self._codec.encode(value), ttl_ms)):
                        return value
                yield attempts.back_off()

        return steps()


def _copy_default(default: Any) -> Any:
    """Copy a container, so that a function that modifies its argument affects no later attempt or call."""
    return deepcopy(default) if isinstance(default, list | dict | set) else default


class _Attempts:
    """The requests of one `update`, which share a deadline.

    Invariant: another attempt starts only after a node has replied that the condition of the last write did not hold.
    Every other failure of a write is raised, so at most one write takes effect.
    """

    def __init__(self, key: StoredKey, manager: str, ack: int, limit_ms: float) -> None:
        self._key, self._manager, self._ack, self._limit_ms = key, manager, ack, limit_ms
        self._deadline_ms = now_ms() + limit_ms
        self._backoff_ms = FIRST_BACKOFF_MS
        self._conflicts = 0

    def read(self) -> Many[_Current | None]:
        """Return a plan that reads the value and expiry from the primary.

        Its result is None if a write came in between.
        """

        def finish(call: Call, _: ShardMap) -> _Current | None:
            if call.failures:
                raise call_error(call, self._manager)
            (version, ttl_version), (value, left_ms), _statuses, _sources = call.columns()
            expires_ms = None if left_ms in (None, operations.NO_EXPIRY) else now_ms() + left_ms
            return _Current(version, value, expires_ms) if version == ttl_version else None

        return Many(_GET_AND_TTL, [self._key] * 2, finish, timeout_s=self._left_s())

    def swap(self, current: _Current, value: Any, ttl_ms: int) -> Generator[Step, Any, bool]:
        """Store the encoded value if the entry is still `current`. Return whether it was."""
        version = operations.MISSING_VERSION if current.value is None else current.version
        if not ttl_ms and current.expires_ms is not None:
            try:
                return bool((yield self._write(operations.PUT_KEEPING_TTL, version, value, 0)))
            except Unsupported:  # nothing was sent; zkv 0.1 cannot keep a TTL, so pass the time that is left
                ttl_ms = max(1, round(current.expires_ms - now_ms()))
        return bool((yield self._write(operations.PUT_IF_VERSION, version, value, ttl_ms)))

    def back_off(self) -> Pause:
        """Count a conflict, and return the pause before the next attempt."""
        self._conflicts += 1
        pause_ms = random.uniform(0, self._backoff_ms)
        self._backoff_ms = min(2 * self._backoff_ms, MAX_BACKOFF_MS)
        return Pause(min(pause_ms / 1000, self._left_s()))

    def _write(self, op: int, version: int, value: Any, ttl_ms: int) -> One[bool]:
        def finish(reply: OpResult, shard_map: ShardMap) -> bool:
            check_status(reply, self._key, shard_map)
            return not reply.status

        return One(
            op, self._key, finish, value=value, operand=version, timeout_s=self._left_s(), ack=self._ack, ttl_ms=ttl_ms
        )

    def _left_s(self) -> float:
        """Return the time until the deadline. Raise TimedOut if it has passed."""
        left_ms = min(self._deadline_ms - now_ms(), self._limit_ms)
        if left_ms <= 0:
            raise TimedOut(
                (
                    f"could not update {short(user_key(self._key))} within {self._limit_ms / 1000:g} s "
                    f"({self._conflicts} conflicts with other writes): raise timeout_s, or spread the updates over "
                    "more keys"
                ),
                outcome_unknown=False,
            )
        return left_ms / 1000
