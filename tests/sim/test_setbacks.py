"""The checks follow a node that sets its cluster time back, because its clock has run ahead (SAFETY 28)."""

import pytest

from tests.sim.directed import Script
from tests.simulator.checks.replies import Arrival
from tests.simulator.transactions.derived_state import _latest_retry_ms
from tests.simulator.transactions.model import VALUE
from zkv.core import clock_accuracy
from zkv.core.node.memory.trimmer import RETRY_MS

pytestmark = pytest.mark.essential


def test_setback_excuses_only_what_began_before_it(monkeypatch):
    monkeypatch.setattr(clock_accuracy, "MAX_LAG_MS", 1000.0)  # or the others would catch up with this node
    script = Script()
    sim = script.sim
    process = next(iter(sim.nodes.values()))
    core = process.core
    core.setbacks.clear()
    core.state.clock._offset_ms += 300
    core.state.clock._uncertainty_ms = 300
    for number in range(100):  # an idle node rarely asks for the time
        script.plain(VALUE, "put", number, 0)
        script.wait(0.03)
        if core.setbacks:
            break
    ((before_ms, after_ms),) = core.setbacks
    assert _latest_retry_ms(process) == before_ms + RETRY_MS
    sim.run(sim.clock.now_ms + 600.0)
    assert Arrival(0.0, before_ms, setbacks=0).lowest_ms(core) == after_ms
    assert Arrival(0.0, before_ms, setbacks=1).lowest_ms(core) == before_ms
