"""Run calls on the modelled keys in plain and in atomic pipelines, and record them for the check against the model.

Each request of a plain pipeline is one attempt on each of its keys. An atomic pipeline is a transaction.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, cast

from tests.checkers.serializability import OK
from tests.checkers.violations import Violation
from tests.simulator.processes import ClientProcess
from tests.simulator.transactions.functions import Actions, RecordingTransaction
from tests.simulator.transactions.history import Observation
from tests.simulator.transactions.interruptions import INTERRUPTIONS
from tests.simulator.transactions.model import Key, ModelCall
from tests.simulator.transactions.model_calls import CLIENT, enqueue, modelled
from tests.simulator.transactions.namespace import as_stored
from zkv.client.collections import queued  # noqa: F401 - an interruption must not meet its import
from zkv.client.collections.calls import step_replies
from zkv.client.collections.series import Replies, execute_series
from zkv.client.pipelines import Pipeline
from zkv.client.plans import FullClient, Many, Procedure
from zkv.client.transactions.coordinator import Committed
from zkv.core.protocol.steps import Op
from zkv.core.shardmap import ShardMap
from zkv.errors import ConditionFailed, WrongType, ZkvError

TIMEOUTS_S: Final = (0.15, 1.5, 1.5)


class _QueuedCalls:
    """A pipeline of the production client that holds some calls."""

    def __init__(self, calls: Sequence[ModelCall], *, atomic: bool) -> None:
        self._calls = calls
        self._pipeline = Pipeline(cast(FullClient, CLIENT), None, None, True, atomic)
        for call in calls:
            call.is_required = atomic
            enqueue(call, self._pipeline)
        self.plans = [plan for plan, _ in self._pipeline._queued]

    def deliver(self, replies: Iterable[Any], shard_map: ShardMap) -> dict[int, ZkvError]:
        """Give each call its result. Return the errors that are no results of the model, by the `id` of their call."""
        pipeline = self._pipeline
        errors = {}
        pipeline._deliver(replies, shard_map, pipeline._queued)
        for call, result in zip(self._calls, pipeline._results_of(pipeline._queued), strict=True):
            if isinstance(result, ZkvError) and not isinstance(result, WrongType):
                errors[id(call)] = result
            else:
                call.result = type(result) if isinstance(result, Exception) else modelled(result)
        return errors


def run_atomic_pipeline(actions: Actions, client: ClientProcess, calls: Sequence[ModelCall]) -> Procedure[None]:
    """Run calls as one transaction, as `execute_atomically` does."""
    pipeline = _QueuedCalls(calls, atomic=True)

    def function(tx: RecordingTransaction) -> Procedure[None]:
        tx.seen.calls = list(calls)
        tx.footprint.needs_versions = True
        for plan in pipeline.plans:
            tx.footprint.add_op(Op(plan.op, as_stored(plan.key), plan.value, plan.operand or 0, plan.ttl_ms))
        yield from ()

    def on_commit(_: Observation, committed: Committed) -> None:
        errors = pipeline.deliver(committed.replies, committed.map)
        assert not errors, f"an atomic pipeline has committed, but reports {errors}"
        actions.sim.counters["atomic pipelines on collections"] += 1

    error = yield from actions.transact(client, function, actions.rng.choice(TIMEOUTS_S), on_commit)
    actions.sim.counters["atomic pipelines with an unmet call"] += isinstance(error, ConditionFailed)


class _Answered(NamedTuple):
    """An attempt on one key whose request has ended."""

    seen: Observation
    last_moment: int


def run_plain_pipeline(actions: Actions, client: ClientProcess, calls: Sequence[ModelCall]) -> Procedure[None]:
    """Run calls in series. The attempts keep an unknown outcome unless the pipeline delivers its results."""
    pipeline = _QueuedCalls(calls, atomic=False)
    counters = actions.sim.counters
    times = actions.timeline.cluster_times
    keys = {plan.key: call.key for plan, call in zip(pipeline.plans, calls, strict=True)}
    remaining: dict[Key, list[ModelCall]] = defaultdict(list)
    for call in calls:
        remaining[call.key].append(call)
    requests: list[Observation] = []
    answered: list[_Answered] = []

    def send(step: Many[Any]) -> Procedure[tuple[Replies, ShardMap]]:
        request = actions.begin(client)
        requests.append(request)
        first = len(times)
        for key in map(keys.__getitem__, step.keys):
            if not remaining[key]:
                raise Violation("duplicate-write", f"a pipeline sends operations on {key!r} again: {calls}")
            request.series[key] = actions.begin(client)
            request.series[key].calls = remaining[key].copy()
        replies, shard_map = yield step
        for (key, seen), reply in zip(request.series.items(), replies, strict=True):
            if not isinstance(reply, ZkvError):
                del seen.calls[1 if type(reply.value) is list else len(step_replies(reply)) :]
            del remaining[key][: len(seen.calls)]
            seen.cluster_times = sorted(set(times[first:]))
            answered.append(_Answered(seen, actions.timeline.moment))
        return replies, shard_map

    def execute() -> Procedure[tuple[Replies, ShardMap]]:
        steps = execute_series(CLIENT, pipeline.plans, 1000 * actions.rng.choice(TIMEOUTS_S), client.now_ms)
        try:
            step = next(steps)
            while True:
                try:
                    outcome = yield from send(cast(Many[Any], step))
                except ZkvError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(outcome)
        except StopIteration as end:
            return cast(tuple[Replies, ShardMap], end.value)

    try:
        errors = pipeline.deliver(*(yield from actions.supervisor.run(execute(), requests)))
    except INTERRUPTIONS:
        return
    except ZkvError as error:
        for seen in requests[-1].series.values():
            actions.fail(seen, error)
        return
    for seen, last_moment in answered:
        failure = errors.get(id(seen.calls[0]))
        if failure:  # only the first operation of a series can meet a fault
            actions.fail(seen, failure)
        else:
            actions.end(seen, OK)
            seen.last_moment = last_moment
            counters["failed operations in series"] += sum(call.result is WrongType for call in seen.calls)
    counters["plain pipelines on collections"] += not errors
    counters["pipelines of several requests"] += len(requests) > 1
