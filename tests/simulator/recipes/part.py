"""The part that runs programs with the real `AsyncClient`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from tests.simulator.hosts.host import Host
from tests.simulator.hosts.part import Activity
from tests.simulator.recipes.calls import Calls
from tests.simulator.recipes.locks import Locks
from tests.simulator.recipes.mirrors import Mirrors
from tests.simulator.recipes.programs import Programs
from tests.simulator.recipes.short_lived_keys import wait_after_visit


class RecipePart(Programs):
    """Each program has a task for each role, and a second one for the role that the seed favours."""

    required_counters = (
        *(f"programs {what}" for what in ("killed", "paused", "cut off", "that passed their trials")),
        *(f"calls of {name}" for name in ("one operation", "update", "transact", "an atomic pipeline")),
        *(f"locks {what}" for what in ("acquired", "renewed", "lost")),
        "commit groups of programs",
        "tasks cancelled",
        "mirrors checked",
        "waits for short-lived keys",
    )

    def start(self) -> None:
        calls = Calls(self)
        locks = Locks(self)
        mirrors = Mirrors(self)
        private: list[Activity] = [calls.cancel_write, calls.cancel_pop, calls.update_expiring, mirrors.follow_unasked]
        private += locks.take_over, locks.keep, locks.share, locks.give_up, locks.cancel
        private.append(partial(wait_after_visit, self))
        members: list[Activity] = [*[calls.transact] * 4, calls.batch, calls.update]
        crowd: Activity = partial(self.crowd, [partial(self.interrupt, work) for work in members])
        self._trials = [crowd, calls.read_all, calls.update, calls.cancel_write, *self.rng.sample(private, 3)]
        if self.sim.settings.history_bytes < 2**20:
            self._trials.append(mirrors.fall_behind)
        self._trials += *[locks.lose_reply] * 3, calls.stall
        shared: list[list[Activity]] = [
            [calls.single, calls.update, calls.transact, calls.batch, calls.read_all],
            [calls.update, calls.transact],
            [*[locks.contend] * 3, locks.lose_reply],
            [mirrors.write, mirrors.follow],
        ]
        self._roles: list[list[Activity]] = [[partial(self.interrupt, work) for work in role] for role in shared]
        self._roles.append([*private, *[calls.gather, calls.cancel_write, crowd] * 3])
        self._roles.append(self.rng.choice(self._roles))
        super().start()

    def start_target(self) -> Host:
        host = self.new_host()
        for activities in self._roles:
            self.repeat(host, activities)
        return host

    def trials(self) -> tuple[Host, Sequence[Activity]]:
        return self.rng.choice(self.targets), self._trials
