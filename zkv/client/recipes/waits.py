"""`Client.wait`: wait until keys exist. Missing keys are watched instead of polled."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any, Final

from zkv.client.arguments import checked_keys
from zkv.client.events import events_of, tokens_plan, watch_plan
from zkv.client.namespaces import stored_key, user_key
from zkv.client.plans import FetchMap, Many, Pause, Step, as_shared_wait, operation
from zkv.client.results import Key, StoredKey
from zkv.client.translate import call_error
from zkv.core import operations
from zkv.core.client.calls import TIMED_OUT, Call
from zkv.core.durations import Duration, seconds
from zkv.core.keys import PARTITION_TYPES, is_tuple
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap, shards_of
from zkv.errors import TimedOut, UsageError
from zkv.runtime.clock import now_ms

POLL_S: Final = 0.005
"""The delay between two checks where polling is unavoidable."""
MIN_LONG_POLL_S: Final = 0.1
"""With less time than this left, nodes do not hold a long poll, so the keys are checked every `POLL_S`."""


class WaitOperations:
    """The client operation that waits for keys."""

    manager: str
    namespace: str | None
    timeout_s: float
    _shares_waits: Callable[[], bool]

    @operation
    def wait(
        self, keys: str | bytes | Sequence[Key], *, timeout_s: Duration | None = None
    ) -> Generator[Step, Any, None]:
        """Wait until all `keys` exist. `keys` is a sequence of keys, or a single str or bytes key.

        A tuple is taken as a sequence of keys, so pass a single tuple key in a list.

        The call returns as soon as the last missing key is written. A key counts even if it is deleted again during the
        wait. Raises TimedOut, naming some of the missing keys, after `timeout_s` seconds, by default the client's
        timeout.

        >>> put = kv.put("ready:1", True)
        >>> kv.wait(["ready:1"], timeout_s=5)
        >>> kv.wait(["ready:1", "ready:2"], timeout_s=0.5)
        Traceback (most recent call last):
        zkv.errors.TimedOut: 1 key does not exist after 0.5 s: 'ready:2'
        """
        wanted = checked_keys([keys] if isinstance(keys, str | bytes) else keys)
        return self._wait_steps(wanted, checked_wait_s(timeout_s, self.timeout_s))

    def _wait_steps(self, wanted: Sequence[StoredKey], limit_s: float) -> Generator[Step, Any, None]:
        deadline = now_ms() / 1000 + limit_s
        missing = dict.fromkeys(wanted)
        watched = _KeyWatch()
        while missing:
            left_s = deadline - now_ms() / 1000
            if left_s <= 0:
                names = ", ".join(repr(user_key(key)) for key in list(missing)[:3]) + (
                    ", …" if len(missing) > 3 else ""
                )
                what = f"{len(missing)} keys do" if len(missing) > 1 else "1 key does"
                raise TimedOut(f"{what} not exist after {limit_s:g} s: {names}", outcome_unknown=False)
            try:
                found = yield from self._find_steps(list(missing), watched, left_s)
            except TimedOut:
                continue  # the loop checks whether the overall deadline has passed too
            for key in found:
                del missing[key]

    def _find_steps(
        self, missing: list[StoredKey], watched: _KeyWatch, left_s: float
    ) -> Generator[Step, Any, list[StoredKey]]:
        """Return those of the `missing` keys that exist or are written during one long poll."""
        timeout_s = min(left_s, self.timeout_s)
        if watched.tokens is not None:
            plan = watched.plan(missing, self.manager, timeout_s)
            is_shared = not watched.is_in_doubt and timeout_s >= MIN_LONG_POLL_S and self._shares_waits()
            found = yield as_shared_wait(plan, left_s) if is_shared else plan
            if not found and timeout_s < MIN_LONG_POLL_S:
                yield Pause(min(timeout_s, POLL_S))  # nodes reply at once to such a short poll
            return list(found)
        tokens: dict[StoredKey, int] = {}
        if watched.has_checked:
            # Fetch the tokens before checking which keys exist, so that no put in between is missed.
            shard_map: ShardMap = yield FetchMap(timeout_s)
            stored = [stored_key(self.namespace, key) for key in missing]
            watched.shards = dict(zip(missing, shards_of(stored, len(shard_map.shards)), strict=True))
            shards = sorted(set(watched.shards.values()))
            now = yield tokens_plan(self.manager, ["\0"] * len(shards), shards, timeout_s)
            by_shard = dict(zip(shards, now, strict=True))
            tokens = {key: by_shard[shard] for key, shard in watched.shards.items()}
        exist = yield Many(operations.EXISTS, missing, self._exists_flags, timeout_s=timeout_s)
        if watched.has_checked:
            watched.tokens = tokens
        watched.has_checked = True  # start a watch only if the first check finds keys missing
        return [key for key, exists in zip(missing, exist, strict=True) if exists]

    def _exists_flags(self, call: Call, _: ShardMap) -> list[Any]:
        if call.failures:
            raise call_error(call, self.manager)
        return list(call.columns()[1])


class _KeyWatch:
    """The watch state of one `wait` call."""

    def __init__(self) -> None:
        self.has_checked = False
        """Whether the keys have been checked once."""
        self.is_in_doubt = False
        """Whether the last shared wait has asked for an ordinary request."""
        self.shards: dict[StoredKey, int] = {}
        self.tokens: dict[StoredKey, int] | None = None
        """Key -> watch token.

        None if the watch has not started, or if the nodes' history no longer reaches back to it.
        """

    def plan(self, missing: list[StoredKey], manager: str, timeout_s: float) -> Many[list[StoredKey]]:
        """Return a plan that polls each shard once for puts of the missing keys.

        A request covers all keys of the shard if they have a common prefix, and otherwise only the first. That is
        sufficient, because the caller needs all keys: the others are polled once the first exists.
        """
        assert self.tokens is not None
        tokens = self.tokens
        groups: dict[int, list[StoredKey]] = {}
        for key in missing:
            groups.setdefault(self.shards[key], []).append(key)
        requested: list[tuple[StoredKey, list[StoredKey]]] = []
        for keys in groups.values():
            same_type = [key for key in keys if _kind_of(key) == _kind_of(keys[0])]
            prefix = common_prefix(same_type)
            requested.append((prefix, same_type) if prefix else (keys[0], keys[:1]))
        prefixes = [prefix for prefix, _ in requested]
        since = [min(tokens[key] for key in keys) for _, keys in requested]

        def finish(call: Call, _: ShardMap) -> list[StoredKey]:
            return self._handle_reply(call, [keys for _, keys in requested], manager)

        return watch_plan(prefixes, since, list(groups), finish, timeout_s)

    def _handle_reply(self, call: Call, requested: list[list[StoredKey]], manager: str) -> list[StoredKey]:
        """Return the keys that were put, and advance the tokens for the next request."""
        if any(failure.kind != TIMED_OUT for failure in call.failures.values()):
            raise call_error(call, manager)
        created: list[StoredKey] = []
        gone = False
        versions, values, statuses, _ = call.columns()
        self.is_in_doubt = wire.NOT_READY in statuses
        for index, keys in enumerate(requested):
            if index in call.failures:
                continue
            gone |= statuses[index] == wire.GONE
            if values[index] is not None:
                put = {key for _, kind, key, _ in events_of(values[index], call.keys[index]) if kind == wire.PUT_EVENT}
                created += [key for key in keys if key in put]
            assert self.tokens is not None
            self.tokens.update((key, max(self.tokens[key], versions[index])) for key in keys)
        if gone:
            self.tokens = None
        return created


def _kind_of(key: StoredKey) -> StoredKey:
    """Return the shortest prefix that selects `key` in the client's namespace."""
    return key[: len(PARTITION_TYPES[0]) if is_tuple(key) else 0]


def common_prefix(keys: Sequence[Any]) -> StoredKey:
    """Return the longest common prefix of `keys`, which must all have the same type."""
    first, last = min(keys), max(keys)
    pairs = enumerate(zip(first, last, strict=False))
    prefix: StoredKey = first[: next((index for index, (element, other) in pairs if element != other), len(first))]
    return prefix


def checked_wait_s(timeout_s: Duration | None, default_s: float) -> float:
    """Return the time to wait in seconds, or `default_s` if `timeout_s` is None. Raise UsageError if it is invalid."""
    if timeout_s is None:
        return default_s
    timeout_s = seconds(timeout_s)
    if not isinstance(timeout_s, int | float) or not timeout_s >= 0:
        raise UsageError(f"timeout_s must be a non-negative number of seconds, not {timeout_s!r}")
    return timeout_s
