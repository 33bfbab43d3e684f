"""Start more transactions on one key in one client than any window on their path has room for (SAFETY 58)."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from zkv.checkers.violations import Violation
from zkv.client.contention.key_queues import LAPSE_MS
from zkv.client.plans import Procedure
from zkv.core.client.sending import WINDOW
from zkv.errors import ZkvError
from zkv.sim.processes import ClientProcess
from zkv.sim.transactions.functions import Actions, RecordingTransaction

SHARE_OF_RUNS: Final = 0.3
CALLERS: Final = 3 * WINDOW
TIMEOUT_S: Final = 3.9
MAX_RUNS: Final = 2.5
"""The limit for the mean number of runs of a function. One run shows its keys, and one is in its turn."""


class Crowds:
    """The crowds of one run. Their transactions are part of its history."""

    def __init__(self, actions: Actions, run: Callable[[ClientProcess, Procedure[None]], None]) -> None:
        self._actions, self._run, self._sim = actions, run, actions.sim
        self._rng = random.Random(f"{actions.sim.seed} crowds")
        self.is_enabled = self._rng.random() < SHARE_OF_RUNS

    def schedule(self, new_client: Callable[[], ClientProcess], in_fault_phase: Callable[[], bool]) -> None:
        """Let one or two crowds arrive while there are faults."""

        def arrive() -> None:
            if in_fault_phase():
                client, action = new_client(), self._rng.choice(self._actions.transactions)
                self._sim.counters["crowds"] += 1
                for _ in range(CALLERS):
                    self._run(client, action(client))

        for _ in range(self._rng.choice((1, 2)) if self.is_enabled else 0):
            self._sim.clock.after(self._rng.uniform(0.0, 1500.0), arrive)

    def check_healed(self, client: ClientProcess, wait: Callable[[Callable[[], bool], float], bool]) -> None:
        """Check that a crowd in a healthy cluster wastes little work, and leaves nothing in the client's queues."""
        if not self.is_enabled:
            return
        outcomes: list[ZkvError | None] = []
        runs, last_end_ms, longest_gap_ms = 0, self._sim.clock.now_ms, 0.0

        def function(tx: RecordingTransaction) -> Procedure[None]:
            nonlocal runs
            runs += 1
            yield from self._actions.count(tx)

        def call() -> Procedure[None]:
            nonlocal last_end_ms, longest_gap_ms
            outcomes.append((yield from self._actions.transact(client, function, TIMEOUT_S)))
            longest_gap_ms = max(longest_gap_ms, self._sim.clock.now_ms - last_end_ms)
            last_end_ms = self._sim.clock.now_ms

        for _ in range(CALLERS):
            self._run(client, call())
        if not wait(lambda: len(outcomes) == CALLERS, 3000 * TIMEOUT_S):
            raise Violation("stuck-call", f"only {len(outcomes)} of {CALLERS} transactions on one key have ended")
        if len(self._actions.committer_of(client).shared.queues):
            raise Violation("no-convergence", "the transactions of a client have ended, and have left turns behind")
        if runs > MAX_RUNS * CALLERS and longest_gap_ms < LAPSE_MS:  # over slower links, turns lapse
            raise Violation("unavailable", f"{CALLERS} transactions on one key ran {runs} times: {outcomes}")
        self._sim.counters["crowds checked"] += 1
