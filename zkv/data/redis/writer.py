"""Writes the plan of an export to Redis.

Invariants:

- A key appears whole and with its expiry, or not at all, and its old value stays until then. A string takes one
  command. A collection is built under another name, and is renamed only after all its commands have succeeded.
- An unfinished collection always has an expiry, so even a killed export leaves nothing for good. If it vanishes
  between two transactions, the export fails, and never publishes its remainder.
- Unless the user has agreed to overwrite a key, the command that writes it has the condition that it is missing.
- Other keys are deleted only after all keys have been written, and only those that the plan has found.
- If Redis has a memory limit, the export stops before a transaction that might make it evict keys.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from math import isfinite
from typing import Final, Literal

from zkv.data.redis.commands import SET_STRING
from zkv.data.redis.plan import ExportPlan, PlannedKey
from zkv.data.redis.server import Command
from zkv.data.redis.target import RedisTarget
from zkv.data.tally import Loaded, LoadTally
from zkv.errors import ZkvError

ASIDE_TTL_MS: Final = 10 * 60_000
"""How long an unfinished collection outlives the last write to it."""
BATCH_BYTES: Final = 512 * 1024
"""A transaction ends with the command that reaches this size."""
_ARGUMENT_BYTES: Final = 64
"""What an argument counts besides its length, which also bounds the number of commands in a transaction."""
_COPIES: Final = 3
"""Redis can hold a batch as input, as queued commands and as data at the same time."""

Overwrite = Literal["none", "found", "all"]
"""Which keys may be replaced. "found" means those that Redis had when the plan was made."""


class RedisWriter:
    """Carries out a plan. Its methods raise ZkvError or the errors of redis-py.

    `now_ms` returns the date to which the plan's expiries refer. They are sent as durations, so Redis's clock does not
    matter. Each batch is sent within `uninterrupted()`, so that none is on its way while the writer cleans up.
    """

    def __init__(
        self,
        target: RedisTarget,
        plan: ExportPlan,
        overwrite: Overwrite,
        now_ms: Callable[[], int],
        tally: LoadTally,
        uninterrupted: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._target = target
        self._plan = plan
        self._overwrite = overwrite
        self._now_ms = now_ms
        self._tally = tally
        self._uninterrupted = uninterrupted
        self._building: list[Command] = []
        """The commands of the batch that build collections."""
        self._asides: set[bytes] = set()
        """The collections that are being built, and have not been published."""
        self._complete: list[tuple[PlannedKey, bytes]] = []
        """The keys that the batch publishes, each with its value or with the name under which it was built."""
        self._batch_bytes = 0
        self._has_limit = False
        self.deleted = 0
        self.late = 0
        """The number of keys that were kept because another client had created them since the plan was made."""

    def write(self) -> int:
        """Write all keys, and return how many keys Redis has evicted meanwhile."""
        self._target.reconnect()
        for page in self._plan.other_pages(of_leftovers=True):
            self._target.send("UNLINK", *page)
        before = self._target.memory()
        self._has_limit = isfinite(before.free_bytes)
        try:
            self._write_keys()
        finally:
            self._remove_asides()
        return max(0, self._target.memory().evicted_keys - before.evicted_keys)

    def delete_others(self) -> None:
        """Delete the keys that Redis had and the plan lacks."""
        for page in self._plan.other_pages():
            with self._uninterrupted():
                self.deleted += self._target.send("UNLINK", *page)

    def _write_keys(self) -> None:
        for key, commands in self._plan.writes():
            if key.existed and self._overwrite == "none":
                self._tally.settle(0, Loaded(kept=1))
            elif key.is_collection:
                aside = self._plan.aside(key.name)
                for command, arguments in commands:
                    self._build(aside, command, arguments)
                self._complete.append((key, aside))
            else:
                ((_, (value,)),) = commands
                self._complete.append((key, value))
                self._count([key.name, value])
            if self._batch_bytes >= BATCH_BYTES:
                self._send_batch()
        self._send_batch()

    def _build(self, aside: bytes, command: str, arguments: list[bytes]) -> None:
        if self._batch_bytes >= BATCH_BYTES:
            self._send_batch()
            self._building.append(("RENAME", aside, aside))  # it changes nothing, but fails if the key has vanished
        self._asides.add(aside)
        self._building.append((command, aside, *arguments))
        self._count([aside, *arguments])

    def _count(self, arguments: list[bytes]) -> None:
        self._batch_bytes += sum(map(len, arguments)) + _ARGUMENT_BYTES * len(arguments)

    def _send_batch(self) -> None:
        lack = self._target.lack_of_memory(_COPIES * self._batch_bytes) if self._has_limit else None
        if lack:
            raise ZkvError(lack)
        with self._uninterrupted():
            if self._building:
                self._target.transact([*self._building, *(("PEXPIRE", each, ASIDE_TTL_MS) for each in self._asides)])
            if self._complete:
                self._publish()
        self._building = []
        self._complete = []
        self._batch_bytes = 0

    def _publish(self) -> None:
        now_ms = self._now_ms()
        commands: list[Command] = []
        deciding: list[tuple[PlannedKey, int]] = []
        """Each key that has not expired, with the index of the command that tells whether it was written."""
        for key, content in self._complete:
            may_replace = self._overwrite == "all" or key.existed
            ttl_ms = key.expires_ms - now_ms if key.expires_ms else None
            if ttl_ms is None or ttl_ms > 0:
                commands += _publishing(key, content, ttl_ms, may_replace=may_replace)
                deciding.append((key, len(commands) - 1))
            elif may_replace:  # the old value must not outlive the one that replaces it
                commands.append(("UNLINK", key.name))
            if key.is_collection:
                commands.append(("UNLINK", content))
        with self._tally.sending(len(self._complete)):
            replies = self._target.transact(commands)
        written = sum(bool(replies[index]) for _, index in deciding)
        late = len(deciding) - written
        self.late += late
        self._asides -= {content for key, content in self._complete if key.is_collection}
        expired = len(self._complete) - len(deciding)
        self._tally.settle(len(self._complete), Loaded(keys=written, expired=expired, kept=late))

    def _remove_asides(self) -> None:
        """If Redis does not answer, they expire. The error that has stopped the export is then the one to report."""
        from redis import RedisError

        if self._asides:
            with suppress(RedisError, ZkvError):
                self._target.reconnect()
                self._target.send("UNLINK", *self._asides)


def _publishing(key: PlannedKey, content: bytes, ttl_ms: int | None, *, may_replace: bool) -> list[Command]:
    """Return the commands that give a key its content. The reply to the last is true if the key was written."""
    if key.is_collection:
        expiry = ("PEXPIRE", content, ttl_ms) if ttl_ms else ("PERSIST", content)
        return [expiry, ("RENAME" if may_replace else "RENAMENX", content, key.name)]
    options = ["PX", ttl_ms] if ttl_ms else []
    if not may_replace:
        options.append("NX")
    return [(SET_STRING, key.name, content, *options)]
