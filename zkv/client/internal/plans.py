"""Runs a plan (`zkv.client.plans`), fetches the shard map, and turns replies into results and errors."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, TypeVar, overload

from zkv.client.collections.calls import call_failure, result_of, step_replies
from zkv.client.plans import FetchMap, Many, Pause, Plan, Procedure, Step
from zkv.client.translate import call_error, error_of, listed_values, rejection_of, replies_of

if TYPE_CHECKING:
    from zkv.client.async_client import AsyncClient
    from zkv.client.sync_client import Client
    from zkv.client.transactions.interface import AsyncTransaction
    from zkv.core.durations import Duration
    from zkv.core.shardmap import ShardMap

T = TypeVar("T")


@overload
def run_plan(kv: Client, plan: Plan[T]) -> T: ...
@overload
def run_plan(kv: AsyncClient | AsyncTransaction, plan: Plan[T]) -> Awaitable[T]: ...
def run_plan(kv: Any, plan: Plan[Any]) -> Any:
    """Run a plan on a client or in a transaction, and return its result."""
    return kv._run(plan)


def fetch_map(kv: Client, timeout_s: Duration | None = None) -> ShardMap:
    """Return the shard map, and fetch it first if necessary. Raises ZkvError."""
    shard_map: ShardMap = kv._run(FetchMap(timeout_s))
    return shard_map
