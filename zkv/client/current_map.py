"""Keep the plans that depend on a shard map from reaching another cluster (SAFETY 2).

A client learns that its cluster was replaced only when it sends something, and then repeats that call in the new
cluster. That is right for a call that names keys. The number of a shard, however, means other keys there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import TypeVar

from zkv.client.plans import FetchMap, Many, Procedure
from zkv.client.translate import ClusterReplaced
from zkv.core.durations import Duration
from zkv.core.shardmap import ShardMap
from zkv.errors import UsageError, ZkvError

T = TypeVar("T")


def only_in(cluster: int, plan: Many[T]) -> Many[T]:
    """Return `plan`, which now fails with `ClusterReplaced` in any other cluster. A shared wait ends in doubt there."""
    plan.cluster = cluster
    return plan


def may_be_misrouted(error: Exception) -> bool:
    """Return whether the map of an earlier cluster can have caused an error. Nodes refuse a key in a wrong shard."""
    return isinstance(error, ZkvError) and type(error) in (ClusterReplaced, UsageError) and not error.outcome_unknown


def with_map(steps_for: Callable[[ShardMap], Procedure[T]], timeout_s: Duration | None = None) -> Procedure[T]:
    """Run a procedure that only reads, and needs the shard map. Run it once more if that was of an earlier cluster."""
    shard_map: ShardMap = yield FetchMap(timeout_s)
    try:
        return (yield from _all_in(shard_map.cluster, steps_for(shard_map)))
    except ZkvError as error:
        if not may_be_misrouted(error):
            raise
        current = yield FetchMap(timeout_s)
        if current.cluster == shard_map.cluster:
            raise
    return (yield from _all_in(current.cluster, steps_for(current)))


def _all_in(cluster: int, steps: Procedure[T]) -> Procedure[T]:
    """Do what `yield from steps` does, and apply `only_in` to each plan that can name shards."""
    with closing(steps):
        try:
            step = next(steps)
            while True:
                try:
                    if isinstance(step, Many):
                        step = only_in(cluster, step)
                    outcome = yield step
                except Exception as error:  # noqa: BLE001 - the procedure may handle it
                    step = steps.throw(error)
                else:
                    step = steps.send(outcome)
        except StopIteration as end:
            result: T = end.value
            return result
