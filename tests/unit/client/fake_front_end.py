"""A front end whose calls the test answers."""

from collections.abc import Generator
from typing import Any

from tests.unit.core.client.harness import ClientHarness
from zkv.client.plans import AnnounceFlush, Begin, Cancel, FetchMap, Many, Pause, WaitAny
from zkv.client.translate import call_of, outcome_of
from zkv.core.client.calls import Call
from zkv.values import TYPED


class FakePendingCall:
    """A stand-in for the runtime's pending call."""

    def __init__(self, call: Call, core: Any) -> None:
        self.call = call
        self.connection, self.core = self, core

    def give_up(self, pending: Any) -> None:
        """Leave the call in flight."""

    give_up_soon = give_up

    @property
    def done(self) -> bool:
        return self.call.done


class FakeFrontEnd:
    """Runs the steps of a procedure in place of a client."""

    _codec = TYPED
    manager = "tcp://m:1"
    namespace = None
    timeout_s = 5.0

    def __init__(self, harness: ClientHarness) -> None:
        self.harness = harness
        self.pauses: list[float] = []
        self.cancelled: list[Any] = []

    def begin(self, plan: Many[Any], timeout_ms: float = 2000.0) -> Call:
        call = self.harness.core.submit(call_of(plan, self.harness.now_ms, timeout_ms))
        self.harness.step()
        return call

    def run(self, steps: Generator[Any, Any, Any], *responders: Any) -> Any:
        """Run a procedure and return its result.

        Whenever a step waits, call the next of `responders` to act as the nodes.
        """
        left = list(responders)
        try:
            step = next(steps)
            while True:
                outcome: Any = None
                if type(step) is FetchMap:
                    outcome = self.harness.core.map
                elif type(step) is Many:
                    call = self.begin(step)
                    while not call.done:
                        left.pop(0)()
                    outcome = outcome_of(step, call, self.harness.core.map, self.manager)
                elif type(step) is Begin:
                    outcome = FakePendingCall(self.begin(step.plan), self.harness.core)
                elif type(step) is WaitAny:
                    while not any(pending.done for pending in step.pending) and left:
                        left.pop(0)()
                    outcome = self.harness.core.map
                elif type(step) is Pause:
                    self.pauses.append(step.seconds)
                elif type(step) is Cancel:
                    self.cancelled += step.pending
                elif type(step) is not AnnounceFlush:
                    raise AssertionError(f"a step of kind {type(step)}")
                step = steps.send(outcome)
        except StopIteration as end:
            assert not left, "not all responders were called"
            return end.value
