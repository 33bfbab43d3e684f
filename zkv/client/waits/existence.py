"""`Client.wait`: wait until keys exist. Missing keys are watched instead of polled."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any, Final, cast

from zkv.client.arguments import checked_keys
from zkv.client.namespaces import user_key
from zkv.client.plans import FetchMap, FullClient, Many, Step, operation
from zkv.client.results import Key, StoredKey
from zkv.client.translate import call_error
from zkv.client.waits.key_watch import FailingKeyWatch, divide_keys
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.durations import Duration, seconds
from zkv.core.shardmap import ShardMap
from zkv.errors import TimedOut, Unavailable, UsageError, WatchLost, ZkvError
from zkv.runtime.clock import now_s

LEAST_CHECK_S: Final = 0.5
"""A request gets at least this timeout, even if the wait has less time left."""


class WaitOperations:
    """The client operation that waits for keys."""

    manager: str
    namespace: str | None
    timeout_s: float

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
        """Check the keys, and watch the missing ones. Only a check after the deadline shows that they do not exist."""
        until_s = now_s() + limit_s
        missing = dict.fromkeys(wanted)
        has_checked = False
        while missing and now_s() < until_s:
            with suppress(TimedOut, WatchLost):
                if has_checked:
                    yield from self._watch_steps(missing, until_s)
                else:
                    yield from self._check_steps(missing, until_s)
            has_checked = True
        try:
            if missing:
                yield from self._check_steps(missing, until_s)
        except (TimedOut, Unavailable) as error:
            name_whole_wait(error, "could not check the keys", limit_s)
            raise
        if missing:
            names = ", ".join(repr(user_key(key)) for key in list(missing)[:3])
            if len(missing) > 3:
                names += ", …"
            what = f"{len(missing)} keys do" if len(missing) > 1 else "1 key does"
            raise TimedOut(f"{what} not exist after {limit_s:g} s: {names}", outcome_unknown=False)

    def _check_steps(self, missing: dict[StoredKey, None], until_s: float) -> Generator[Step, Any, list[StoredKey]]:
        """Remove the keys that exist from `missing`, and return them."""
        keys = list(missing)
        flags = yield Many(operations.EXISTS, keys, self._exists_flags, timeout_s=self._request_timeout_s(until_s))
        found = list(compress(keys, flags))
        for key in found:
            del missing[key]
        return found

    def _watch_steps(self, missing: dict[StoredKey, None], until_s: float) -> Generator[Step, Any, None]:
        """Remove the keys from `missing` as they are written, until none is left or the time is over."""
        client = cast("FullClient", self)
        shard_map = yield FetchMap(self._request_timeout_s(until_s))
        watches = [FailingKeyWatch(client, keys) for keys in divide_keys(client, missing, shard_map)]
        try:
            for watch in watches:
                yield from watch.start_steps(self._request_timeout_s(until_s))
                watch._raise_if_replaced(shard_map)  # the keys must then be divided again
            found = yield from self._check_steps(missing, until_s)  # only now, so that no put is missed
            while missing and (left_s := until_s - now_s()) > 0:
                for watch in watches:
                    watch.discard(found)
                changes = yield from watches[0].changes_steps(left_s, watches[1:])
                found = [key for key, _, value in changes if value is not None]
                for key in found:
                    missing.pop(key, None)
        finally:
            for watch in watches:
                watch.stop()

    def _request_timeout_s(self, until_s: float) -> float:
        least_s = LEAST_CHECK_S + cast(FullClient, self)._shared_state().allowance_ms() / 1000
        return min(max(until_s - now_s(), least_s), self.timeout_s)

    def _exists_flags(self, call: Call, _: ShardMap) -> list[Any]:
        if call.failures:
            raise call_error(call, self.manager)
        return list(call.columns()[1])


def name_whole_wait(error: ZkvError, failure: str, limit_s: float) -> None:
    """Add the length of a wait to the error of its last request, which quotes only that request's short timeout."""
    if limit_s:
        error.args = (f"{failure} within {limit_s:g} s; the last request failed: {error.args[0]}",)


def checked_wait_s(timeout_s: Duration | None, default_s: float) -> float:
    """Return the time to wait in seconds, or `default_s` if `timeout_s` is None. Raise UsageError if it is invalid."""
    if timeout_s is None:
        return default_s
    timeout_s = seconds(timeout_s)
    if isinstance(timeout_s, bool) or not isinstance(timeout_s, int | float) or not timeout_s >= 0:
        raise UsageError(f"timeout_s must be a non-negative number of seconds, not {timeout_s!r}")
    return timeout_s
