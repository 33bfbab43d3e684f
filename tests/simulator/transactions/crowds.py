"""Start many transactions on the same keys in one client.

A large crowd has more callers than any window on their path has room for (SAFETY 58). A small one mixes all kinds of
transactions, so that they meet in commit groups (SAFETY 68).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, cast

from tests.checkers.violations import Violation
from tests.simulator.processes import ClientProcess
from tests.simulator.transactions.collection_actions import CollectionActions, Name
from tests.simulator.transactions.commit_groups import REFUSED_MEMBERS
from tests.simulator.transactions.functions import Action, Actions, Function, RecordingTransaction
from tests.simulator.transactions.random_calls import BLIND
from zkv.client.plans import Pause, Procedure
from zkv.core.client.sending import WINDOW
from zkv.errors import ZkvError

SHARE_OF_RUNS: Final = 0.3
CALLERS: Final = 3 * WINDOW
TIMEOUT_S: Final = 3.9
MAX_RUNS: Final = 2.5
"""The limit for the mean number of runs of a function. One run shows its keys, and one is in its turn."""


class Crowds:
    """The large crowds of one run. Their transactions are part of its history."""

    def __init__(self, actions: Actions, run: Callable[[ClientProcess, Procedure[None]], None]) -> None:
        self._actions = actions
        self._run = run
        self._sim = actions.sim
        self._rng = random.Random(f"{actions.sim.seed} crowds")
        self.is_enabled = self._rng.random() < SHARE_OF_RUNS

    def schedule(self, new_client: Callable[[], ClientProcess], in_fault_phase: Callable[[], bool]) -> None:
        """Let one or two crowds arrive while there are faults."""

        def arrive() -> None:
            if in_fault_phase():
                client = new_client()
                action = self._rng.choice(self._actions.transactions)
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
        runs = 0
        refused_before = self._sim.counters[REFUSED_MEMBERS]

        def function(tx: RecordingTransaction) -> Procedure[None]:
            nonlocal runs
            runs += 1
            yield from self._actions.count(tx)

        def call() -> Procedure[None]:
            outcomes.append((yield from self._actions.transact(client, function, TIMEOUT_S)))

        for _ in range(CALLERS):
            self._run(client, call())
        if not wait(lambda: len(outcomes) == CALLERS, 3000 * TIMEOUT_S):
            raise Violation("stuck-call", f"only {len(outcomes)} of {CALLERS} transactions on one key have ended")
        if len(self._actions.committer_of(client).shared.queues):
            raise Violation("no-convergence", "the transactions of a client have ended, and have left turns behind")
        runs -= self._sim.counters[REFUSED_MEMBERS] - refused_before  # each must run once more, alone (SAFETY 68)
        if runs > MAX_RUNS * CALLERS:
            raise Violation("unavailable", f"{CALLERS} transactions on one key ran {runs} times: {outcomes}")
        self._sim.counters["crowds checked"] += 1


class SmallCrowds:
    """The small crowds of one run. Most of their functions update one of two cells, or both, and then do more."""

    def __init__(
        self,
        actions: Actions,
        collections: CollectionActions,
        run: Callable[[ClientProcess, Procedure[None]], None],
        others: Sequence[Action] = (),
    ) -> None:
        """`others` are further actions that may be part of a crowd."""
        self._actions = actions
        self._collections = collections
        self._run = run
        self._rng = actions.rng
        self._others = [*actions.transactions, *[actions._pipeline, collections._atomic_pipeline] * 3]
        self._others += collections._blind, collections._short, *others

    def gather(self, client: ClientProcess) -> Procedure[None]:
        """Start the callers of one crowd."""
        actions = self._actions
        rng = self._rng
        calls = partial(self._call_model, client, rng.choice(self._collections.names))
        functions: list[Function] = [actions._append, actions._transfer, actions.count, actions._swap, *[calls] * 5]
        rests = rng.sample(functions, rng.choice((0, 1, 1, 2)))
        other = rng.choice(self._others)
        other_share = rng.choice((0.0, 0.0, 0.2, 0.2, 0.8))
        hot = actions.cells[: rng.choice((1, 2))]
        for _ in range(rng.randint(5, 10)):
            cells = rng.sample(hot, rng.choice((1, 1, len(hot))))
            action = other if rng.random() < other_share else self._updating(cells, rests)
            self._run(client, action(client))
            yield Pause(rng.choice((0.0, 0.0, 0.0, 0.001)))

    def _updating(self, cells: Sequence[bytes], rests: Sequence[Function]) -> Action:
        actions = self._actions
        rng = self._rng

        def function(tx: RecordingTransaction) -> Procedure[None]:
            yield from tx.get(*cells)
            for key in cells if rng.random() < 0.9 else ():
                tx.put(key, actions._new_value(), actions._ttl_ms())
            if rests:
                yield from rng.choice(rests)(tx)

        def action(client: ClientProcess) -> Procedure[None]:
            yield from actions.transact(client, function, 1.5)

        return actions._transaction_of(function) if rng.random() < 0.4 else action

    def _call_model(self, client: ClientProcess, name: Name, tx: RecordingTransaction) -> Procedure[None]:
        """Make a few calls on a modelled key, which a plain call sometimes changes before the commit."""
        collections = self._collections
        for _ in range(self._rng.choice((1, 2, 3))):
            yield from collections._call(tx, collections._any_call(name, is_plain=False))
        if self._rng.random() < 0.15:
            rival = collections._plain(client, [collections._draw(name, BLIND[name.kind])])
            self._actions.sim.clock.after(0.0, partial(self._run, client, cast("Procedure[None]", rival)))
