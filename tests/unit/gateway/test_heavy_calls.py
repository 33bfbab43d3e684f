"""The runs of a pipeline are sized so that other connections get their turns."""

import pytest

from zkv.gateway import limits
from zkv.gateway.execution.pacing import FIRST_HEAVY_CALLS, HeavyCalls


def sizes_of_runs(heavy_calls, call_s, round_trip_s):
    sizes = []
    for _ in range(8):
        sizes.append(heavy_calls.most)
        heavy_calls.note_run(heavy_calls.most, round_trip_s + heavy_calls.most * call_s)
    return sizes


def test_slow_calls_stay_in_short_runs():
    assert max(sizes_of_runs(HeavyCalls(), 0.01, 0.001)) <= 3 * FIRST_HEAVY_CALLS


@pytest.mark.parametrize("round_trip_s", [0.001, 0.1])
def test_quick_calls_reach_full_runs_however_long_a_round_trip_is(round_trip_s):
    assert sizes_of_runs(HeavyCalls(), 0.00001, round_trip_s)[-1] >= limits.RUN_COMMANDS


def test_next_pipeline_begins_with_a_short_run():
    heavy_calls = HeavyCalls()
    sizes_of_runs(heavy_calls, 0.00001, 0.001)
    heavy_calls.reset()
    assert heavy_calls.most == FIRST_HEAVY_CALLS
