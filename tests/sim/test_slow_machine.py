"""All calls succeed on a simulated machine that is so slow that no lease arrives in time."""

import pytest

from tests.simulator.variants.slow_run import GAPS_MS, SlowRun


@pytest.mark.parametrize("shards", [1, 8])
@pytest.mark.parametrize("gap_ms", GAPS_MS)
def test_calls_succeed_and_a_node_is_replaced_on_a_slow_machine(gap_ms, shards):
    counters = SlowRun(1, gap_ms, shards).check()
    assert counters["calls on a slow machine"] > 0
    assert counters["repairs on a slow machine"] == 1
