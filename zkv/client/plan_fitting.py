"""Apply the cluster's value limit to the attributes in a plan (see `zkv.client.fitting`) before it is sent.

A new client learns the limit just before its first shard map. A thread can wait for that. A coroutine must not, because
calls that are started later would overtake it, so its call is queued at once and fitted when the map has arrived.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import repeat
from typing import Any

from zkv.client.fitting import fitted, may_need_fitting
from zkv.client.plans import FetchMap, Many, One, Procedure
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.client.state import ClientState
from zkv.core.settings import LOWEST_VALUE_LIMIT_BYTES
from zkv.errors import ZkvError


def fit_after_waiting(plan: One[Any] | Many[Any], state: ClientState) -> Procedure[None]:
    """Replace the values of a plan with their `fitted` forms. Wait for the cluster's limit if that is necessary."""
    values = [plan.value] if isinstance(plan, One) else plan.values or ()
    if not state.value_limit_bytes and any(may_need_fitting(value, LOWEST_VALUE_LIMIT_BYTES) for value in values):
        with suppress(ZkvError):  # the plan's own call then reports the failure, in the form that its caller expects
            yield FetchMap(plan.timeout_s)
    _fit(plan, state.value_limit_bytes)


def fit_without_waiting(plan: One[Any] | Many[Any], core: ClientCore) -> None:
    """Replace the values of a plan with their `fitted` forms, or let `core` do that to the plan's call."""
    _fit(plan, core.state.value_limit_bytes)
    if not core.map.version:
        core.fit_early_call = _fit


def _fit(write: One[Any] | Many[Any] | Call, limit_bytes: int) -> None:
    if not limit_bytes:  # the manager has not told it, so the node decides
        return
    if isinstance(write, One):
        write.value = fitted(write.op, write.value, limit_bytes)
    elif write.values is not None and any(may_need_fitting(value, limit_bytes) for value in write.values):
        ops = repeat(write.op) if isinstance(write.op, int) else write.op
        write.values = list(map(fitted, ops, write.values, repeat(limit_bytes)))
