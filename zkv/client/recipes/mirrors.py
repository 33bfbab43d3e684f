"""A dict in this process that follows the keys with a prefix."""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Generator, ItemsView, Iterator, Mapping, ValuesView
from functools import partial
from math import inf
from typing import Any, Final, Self

from zkv.client.notebook import brief, table
from zkv.client.plans import Awaiting, Blocking, Pause, Step, bind_operations, operation
from zkv.client.recipes.background import repeat
from zkv.client.recipes.change_feed import ChangeFeed, Changes
from zkv.client.recipes.forks import PerProcess, Process, this_process
from zkv.client.recipes.waits import checked_wait_s
from zkv.core.durations import Duration, seconds
from zkv.errors import ClosedError, TimedOut, UsageError, ZkvError
from zkv.runtime.clock import now_s

POLL_S: Final = 0.05
"""How soon it notices that somebody waits."""
CONFIRM_S: Final = 2.0
"""So often it asks all nodes whether there is more: a watch does not tell silence from peace."""


class MirrorOperations(Mapping[str, Any]):
    """For both faces."""

    def __init__(self, client: Any, prefix: str) -> None:
        if not isinstance(prefix, str):
            raise UsageError(f"the prefix of a mirror is a text, not {type(prefix).__name__}")
        self.prefix = prefix
        self._client, self._feed = client, ChangeFeed(client, prefix)
        self._values: dict[str, Any] = {}
        self._versions: dict[str, int] = {}
        self._confirmed_s = self._wanted_s = -inf
        self._is_closed = False
        self._running_in: Process | None = None
        """The process whose thread or task follows the keys. A forked child starts its own at its first read."""
        self._starting = PerProcess(threading.Lock)

    def __getitem__(self, key: str) -> Any:
        return self._values[key] if self._running_in == this_process() else self._current_values()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._current_values().copy())

    def __len__(self) -> int:
        return len(self._current_values())

    def items(self) -> ItemsView[str, Any]:
        """As they are now: later changes do not show in it.

        >>> with kv.mirror("config:") as config:
        ...     dict(config.items())
        {}
        """
        return self._current_values().copy().items()

    def values(self) -> ValuesView[Any]:
        return self._current_values().copy().values()

    values.__doc__ = items.__doc__

    def __repr__(self) -> str:
        state = "closed" if self._is_closed else f"{len(self._values)} keys"
        return f"<{type(self).__name__} of {self.prefix!r}: {state}>"

    def _repr_html_(self) -> str:
        rows = [(key, brief(value)) for key, value in sorted(self._values.copy().items())]
        return table(repr(self)[1:-1], ("key", "value"), rows)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._client, self.prefix)

    @property
    def age_s(self) -> float:
        """It has all that was written up to so many seconds ago. Mostly it is newer; while all is well this is below 3.

        >>> with kv.mirror("config:") as config:
        ...     config.age_s >= 0
        True
        """
        return now_s() - self._confirmed_s

    @operation
    def wait_for(
        self, version: int, key: str | None = None, *, timeout_s: Duration | None = None
    ) -> Generator[Step, Any, None]:
        """Return once it shows the write that was given this version, or something newer. Raises TimedOut.

        Versions of different keys cannot be compared, so it catches up with all that was acknowledged before this call.
        With the `key` that is spared if the version is here already.

        >>> with kv.mirror("config:") as config:
        ...     config.wait_for(kv.put("config:color", "green").version)
        ...     config["color"]
        'green'
        """
        if type(version) is not int:
            raise UsageError(f"version is {version!r}, it must be the `version` of what a write has returned")
        limit_s, began_s = checked_wait_s(seconds(timeout_s), self._client.timeout_s), now_s()
        self._current_values()
        while self._confirmed_s < began_s and (key is None or self._versions.get(key, -1) < version):
            self._wanted_s = max(self._wanted_s, began_s)
            if now_s() - began_s > limit_s:
                raise TimedOut(f"the mirror has not caught up after {limit_s:g} s", outcome_unknown=False)
            yield Pause(0.001)

    def close(self) -> None:
        """Stop following. So does a mirror that is forgotten, or whose client is closed.

        >>> kv.mirror("config:").close()
        """
        self._running_in, self._is_closed = None, True

    def _current_values(self) -> dict[str, Any]:
        if self._is_closed:
            raise ClosedError("this mirror is closed, or its client")
        if self._running_in != this_process():
            if not isinstance(self, Blocking):
                raise UsageError("this mirror has not begun in this process: enter it with `async with`")
            self._client._run(self._start_steps())
        return self._values

    def _start_steps(self) -> Generator[Step, Any, None]:
        feed, began_s = ChangeFeed(self._client, self.prefix), now_s()
        scanned: list[Changes] = []
        try:
            yield from feed.update_steps(scanned.append)
        except ClosedError:
            self.close()
            raise
        with self._starting.get():
            if self._running_in == this_process() and isinstance(self, Blocking):
                return  # another thread was faster
            self._feed = feed
            for changes in scanned:
                self._apply(feed, changes)
            repeat(self._client, 0.0, partial(_follow, weakref.ref(self), feed))
            self._confirmed_s, self._running_in = began_s, None if self._is_closed else this_process()

    def _update_steps(self, feed: ChangeFeed, *, confirms: bool) -> Generator[Step, Any, None]:
        began_s = now_s()
        try:
            yield from feed.update_steps(partial(self._apply, feed), 0.0 if confirms else POLL_S)
        except ClosedError:
            self.close()
            raise
        if confirms and feed is self._feed:
            self._confirmed_s = began_s

    def _apply(self, feed: ChangeFeed, changes: Changes) -> None:
        if feed is not self._feed:
            return  # the mirror was started again meanwhile
        values, versions = ({}, {}) if changes.is_snapshot else (self._values, self._versions)
        for key, version, stored in changes.rows:
            name = key[len(self.prefix) :]
            if stored is not None:
                try:
                    values[name], versions[name] = self._client._codec.decode(stored), version
                    continue
                except ZkvError as error:
                    logging.getLogger("zkv").warning("%r is left out of its mirror: %s", key, error)
            values.pop(name, None)
            versions.pop(name, None)
        self._values, self._versions = values, versions


def _follow(mirror_ref: weakref.ref[MirrorOperations], feed: ChangeFeed) -> Generator[Step, Any, bool]:
    mirror = mirror_ref()
    if mirror is None or mirror._is_closed or mirror._feed is not feed:
        return False
    yield from mirror._update_steps(feed, confirms=mirror._wanted_s > mirror._confirmed_s or mirror.age_s > CONFIRM_S)
    return True


class Mirror(MirrorOperations, Blocking):
    """A read-only mapping, by keys without the prefix, that a thread keeps current. A read asks nobody.

    It is a moment behind, each key by itself; while the cluster is away it keeps what it has. Don't change its values.

    >>> put = kv.put("config:color", "green")
    >>> with kv.mirror("config:") as config:
    ...     config["color"], config.get("size", 10)
    ('green', 10)
    """

    def __enter__(self) -> Self:
        self._current_values()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncMirror(MirrorOperations, Awaiting):
    """The same with a task, within `async with`. Only `wait_for` is awaited."""

    async def __aenter__(self) -> Self:
        await self._client._run(self._start_steps())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __enter__(self) -> Self:
        raise UsageError("the mirror of an AsyncClient is entered with `async with`")

    def __exit__(self, *_: object) -> None: ...


for _face in (Mirror, AsyncMirror):
    bind_operations(_face, lambda mirror, plan: mirror._client._run(plan))
