"""The events that must wake the workers of a group promptly, as cases of `transactions.waiters` (SAFETY 55)."""

from __future__ import annotations

from typing import Any, Final

from tests.simulator.groups.accounts import GroupName
from tests.simulator.groups.actors import GroupOptions, SimGroup
from tests.simulator.transactions.waiters import DELAYS_S, HIDE_S, NEVER_S, PROMPT_MS, Case, Owner, steps_of
from zkv.client.plans import Procedure
from zkv.client.streams.stream import StreamOperations
from zkv.errors import GroupDeleted

CASES: Final = 5


class _GroupCase(Case):
    """Workers wait for one entry each."""

    def _group(self, owner: Owner, hide_s: float = NEVER_S, tries: int | None = None) -> SimGroup:
        return SimGroup(owner, GroupOptions(GroupName(self.key, b"group"), hide_s, tries))

    def _add_entries(self, owner: Any, number: int) -> Procedure[Any]:
        return steps_of(StreamOperations(owner, self.key), "add_many", range(number))

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        return self._group(owner)._take_steps(1, timeout_s)


class _NewEntry(_GroupCase):
    """Entries are added, alone or in a transaction."""

    def choose(self) -> tuple[Any, ...]:
        return (self.rng.choice((0, 0, 1, 3)),)

    def cause(self, owner: Owner) -> Procedure[float]:
        return self._add(owner, lambda target: self._add_entries(target, self.waiters), self.variant[0])


class _ExpiredClaim(_GroupCase):
    """One entry passes from worker to worker, because none completes it."""

    reports_silence = False  # another worker may hold the entry at that moment
    passes_on = True

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        return self._group(owner, HIDE_S)._take_steps(1, timeout_s)

    def cause(self, owner: Owner) -> Procedure[float]:
        yield from self._add_entries(owner, 1)
        return (self.waiters - 1) * (HIDE_S + PROMPT_MS / 1000)


class _ReturnedBatch(_GroupCase):
    """A worker releases a batch, shortens its claim, or revives it. The batch is one run, and serves all waiters."""

    needs_preparation = True

    def choose(self) -> tuple[Any, ...]:
        return self.rng.choice(DELAYS_S), self.rng.choice(("release", "extend", "revive"))

    def prepare(self, owner: Owner) -> Procedure[None]:
        self._holder = self._group(owner, tries=1 if self.variant[1] == "revive" else None)
        yield from self._add_entries(owner, self.waiters)
        self._jobs = yield from self._holder._claim_steps(self.waiters)

    def cause(self, owner: Owner) -> Procedure[float]:
        group = self._holder
        (delay_s, method) = self.variant
        if method == "extend":
            yield from steps_of(group, "extend", *self._jobs, hide_s=delay_s)
        else:
            yield from steps_of(group, "release", *self._jobs, delay_s=delay_s)
        if method == "revive":
            yield from steps_of(group, "revive", *(yield from steps_of(group, "dead")))
        return float(delay_s)


class _Deletion(_GroupCase):
    """The group is deleted, or its stream is replaced by one with new entries."""

    needs_preparation = True

    def choose(self) -> tuple[Any, ...]:
        return (self.rng.choice(("group", "stream")),)

    def prepare(self, owner: Owner) -> Procedure[None]:
        self._seen = yield from self._group(owner)._open_steps()

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        group = self._group(owner)
        group._seen = self._seen  # a worker that is not open yet would create the group again
        try:
            return (yield from group._take_steps(1, timeout_s))
        except GroupDeleted:
            if self.variant[0] == "stream":
                raise
            return True

    def cause(self, owner: Any) -> Procedure[float]:
        if self.variant[0] == "group":
            yield self._group(owner)._plan("delete")
        else:
            yield from steps_of(StreamOperations(owner, self.key), "clear")
            yield from self._add_entries(owner, self.waiters)
        return 0.0


KINDS: Final = (_NewEntry, _NewEntry, _ExpiredClaim, _ReturnedBatch, _ReturnedBatch, _Deletion)
