"""Apply the cluster's value limit to the attributes in a plan (see `zkv.client.fitting`) before it is sent."""

from __future__ import annotations

from contextlib import suppress
from itertools import repeat
from typing import Any

from zkv.client.fitting import fitted, may_need_fitting
from zkv.client.plans import FetchMap, Many, One, Procedure
from zkv.core.client.state import ClientState
from zkv.core.settings import LOWEST_VALUE_LIMIT_BYTES
from zkv.errors import ZkvError


def fit_plan(plan: One[Any] | Many[Any], state: ClientState) -> Procedure[None]:
    """Replace the values of a plan with their `fitted` forms. Wait for the cluster's limit if that is necessary."""
    values = [plan.value] if isinstance(plan, One) else plan.values
    certain_bytes = state.value_limit_bytes or LOWEST_VALUE_LIMIT_BYTES
    if values is None or not any(may_need_fitting(value, certain_bytes) for value in values):
        return
    if not state.value_limit_bytes:
        with suppress(ZkvError):  # the plan's own call then reports the failure, in the form that its caller expects
            yield FetchMap(plan.timeout_s)
    if not state.value_limit_bytes:
        return
    if isinstance(plan, One):
        plan.value = fitted(plan.op, plan.value, state.value_limit_bytes)
    else:
        ops = repeat(plan.op) if isinstance(plan.op, int) else plan.op
        plan.values = list(map(fitted, ops, values, repeat(state.value_limit_bytes)))
