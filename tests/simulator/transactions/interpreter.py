"""Run a procedure of the production client (`zkv.client.plans`) on a simulated client, in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from tests.simulator.patch import Patch
from tests.simulator.processes import MANAGER_PID, ClientProcess
from tests.simulator.transactions.namespace import InNamespace
from zkv.client.namespaces import in_namespace
from zkv.client.plans import (
    AnnounceFlush,
    Begin,
    Cancel,
    Detach,
    FetchMap,
    Many,
    One,
    Pause,
    Procedure,
    Protected,
    WaitAny,
)
from zkv.client.transactions.contention.parking import Park
from zkv.client.translate import call_of, outcome_of
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.errors import ZkvError
from zkv.runtime import clock as real_clock

RESUME_POLL_MS: Final = 10.0
"""How often a procedure looks whether its paused client has resumed."""
MIN_PARK_MS: Final = 0.001
"""A shorter wait might not advance the client's clock, because of rounding."""
DEFAULT_TIMEOUT_S: Final = 2.0
UNFINISHED: Final = object()


class Watched(NamedTuple):
    """A step that sends a plan, reports its call, and may stop waiting for it. Its result is then `UNFINISHED`."""

    plan: One[Any] | Many[Any]
    on_start: Callable[[ClientCore, Call], None]
    max_wait_ms: float | None


class PendingCall:
    """The result of the step `Begin`. It also stands for its own connection."""

    def __init__(self, client: ClientProcess, call: Call) -> None:
        self.call = call
        self.core = client.core
        self._client = client
        self.connection = self
        self.wake: Callable[[], None] = lambda: None
        client.start_call(call, ([], lambda: self.wake()))

    @property
    def done(self) -> bool:
        return self.call.done

    def give_up(self, _: object) -> None:
        """Abandon the call. The client's next step ends the wait for it."""
        if self._client.alive and not self.done:
            self.core.abandon(self.call)
            self._client.wake_in(0.0)

    def give_up_soon(self, _: object) -> None:
        """Do nothing, because a run must not depend on the time of a garbage collection."""


class Interpreter:
    """One running procedure. It stands still while its client is paused, and for good when its client dies."""

    def __init__(
        self,
        client: ClientProcess,
        procedure: Procedure[None],
        on_done: Callable[[], None],
        before_call: Callable[[ClientProcess, One[Any] | Many[Any]], None],
        *,
        has_namespace: bool = True,
    ) -> None:
        """`before_call` may kill or pause the client before a plan is sent."""
        self.client = client
        self._namespace = InNamespace.namespace if has_namespace else None
        self._procedures = [procedure]
        """The procedure, and those that it runs as steps."""
        self._time = SimpleNamespace(clock_gettime=lambda _: client.now_ms() / 1000)
        self._on_done = on_done
        self._before_call = before_call

    def start(self) -> None:
        """Run the procedure up to its first step."""
        self._when_running(partial(self._advance, lambda: None))

    def _when_running(self, action: Callable[[], None]) -> None:
        if self.client.alive and self.client.paused:
            self.client.sim.clock.after(RESUME_POLL_MS, partial(self._when_running, action))
        elif self.client.alive:
            action()

    def _resume(self, outcome: Callable[[], Any]) -> Any:
        """Run the procedure up to its next step, on the clock of its client."""
        patch = Patch()
        patch.set(real_clock, "time", self._time)
        try:
            try:
                result = outcome()
                resume = self._procedures[-1].send
            except ZkvError as error:
                result = error
                resume = self._procedures[-1].throw
            return resume(result)
        finally:
            patch.undo()

    def _advance(self, outcome: Callable[[], Any]) -> None:
        """Pass the result or the error of a step to the procedure, and begin its next step."""
        try:
            step = self._resume(outcome)
        except (StopIteration, ZkvError) as end:
            self._end_procedure(end)
            return
        if isinstance(step, Pause):
            self.client.sim.clock.after(1000 * step.seconds / self.client.rate, self.start)
        elif isinstance(step, Park):
            self._park(step)
        elif isinstance(step, Detach):
            self.client.sim.clock.after(
                0.0, Interpreter(self.client, step.steps, lambda: None, self._before_call).start
            )
            self._advance(lambda: True)
        elif isinstance(step, AnnounceFlush):
            self._advance(lambda: None)
        elif isinstance(step, Protected):
            self._procedures.append(step.steps)
            self._advance(lambda: None)
        elif isinstance(step, Begin | WaitAny | Cancel):
            self._run_on_pending_calls(step)
        elif isinstance(step, FetchMap) and self.client.core.map.version:
            self._advance(lambda: self.client.core.map)
        elif isinstance(step, FetchMap):
            self._call(step)
        elif isinstance(step, Watched):
            self._before_call(self.client, step.plan)
            self._when_running(partial(self._call, step.plan, step))
        else:
            assert isinstance(step, One | Many), f"the simulator cannot run the step {step!r}"
            self._before_call(self.client, step)
            self._when_running(partial(self._call, step))

    def _end_procedure(self, end: StopIteration | ZkvError) -> None:
        def outcome() -> Any:
            if isinstance(end, ZkvError):
                raise end
            return end.value

        self._procedures.pop()
        if self._procedures:
            self._advance(outcome)
        else:
            outcome()
            self._on_done()

    def _run_on_pending_calls(self, step: Begin | WaitAny | Cancel) -> None:
        if isinstance(step, Begin):
            self._before_call(self.client, step.plan)
            pending = PendingCall(self.client, self._call_of(self._as_sent(step.plan)))
            self._advance(lambda: pending)
        elif isinstance(step, WaitAny):
            self._wait_any(step.pending, 1000 * step.seconds)
        else:
            for pending in step.pending:
                pending.give_up(pending)
            self._advance(lambda: None)

    def _wait_any(self, calls: Sequence[PendingCall], wait_ms: float) -> None:
        client = self.client
        is_waiting = True

        def wake() -> None:
            nonlocal is_waiting
            if is_waiting:
                is_waiting = False
                self._when_running(partial(self._advance, lambda: client.core.map))

        for pending in calls:
            pending.wake = wake
        is_over = any(pending.done for pending in calls)
        client.sim.clock.after(0.0 if is_over else max(wait_ms / client.rate, MIN_PARK_MS), wake)

    def _park(self, step: Park) -> None:
        clock = self.client.sim.clock
        is_parked = True

        def wake() -> None:
            nonlocal is_parked
            if is_parked and self.client.alive:  # the tickets of a dead client are released at any time
                is_parked = False
                clock.after(0.0, self.start)

        step.sleeper.wake = wake
        self.client.sim.counters["waits for a turn"] += 1
        clock.after(max(1000 * step.seconds / self.client.rate, MIN_PARK_MS), wake)

    def _as_sent(self, plan: Any) -> Any:
        return plan if self._namespace is None else in_namespace(self._namespace, plan)

    def _call_of(self, plan: One[Any] | Many[Any] | FetchMap) -> Call:
        timeout_s = plan.timeout_s or DEFAULT_TIMEOUT_S
        assert isinstance(timeout_s, int | float)
        return call_of(plan, self.client.now_ms(), 1000 * timeout_s)

    def _call(self, plan: One[Any] | Many[Any] | FetchMap, watched: Watched | None = None) -> None:
        plan = self._as_sent(plan)
        client = self.client
        call = self._call_of(plan)
        is_waiting = True

        def end_wait(outcome: Callable[[], Any]) -> None:
            nonlocal is_waiting
            if is_waiting:
                is_waiting = False
                self._when_running(partial(self._advance, outcome))

        def on_finished() -> None:
            end_wait(partial(outcome_of, plan, call, client.stepped_core.map, MANAGER_PID))

        client.start_call(call, ([], on_finished))
        if watched is not None:
            watched.on_start(client.core, call)
            if watched.max_wait_ms is not None:
                client.sim.clock.after(watched.max_wait_ms, partial(end_wait, lambda: UNFINISHED))
