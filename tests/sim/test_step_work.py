"""The work of a node's step does not grow with its data, and the simulator reports a step whose work does."""

import pytest

from tests.checkers.violations import Violation
from tests.simulator.checks import step_work
from tests.simulator.checks.step_work import METER, MeteredTable
from tests.simulator.variants.bulk_run import WORKLOADS, BulkRun
from zkv.core import operations


@pytest.mark.parametrize("workload", WORKLOADS)
def test_steps_stay_within_their_bound_with_much_data(workload):
    assert BulkRun(1, workload).run().counters["runs with much data"] == 1


def test_step_that_expires_a_key_ends():
    run = BulkRun(1)
    run.start()
    run.put(range(1), ttl_ms=50)
    run.wait_until_empty()
    assert run.call(operations.GET, ["key0"]) == [None]


def test_same_seed_has_the_same_work(monkeypatch):
    def work_of_steps():
        run, work = BulkRun(2), []
        run.start()
        step = run.sim.step_process
        monkeypatch.setattr(run.sim, "step_process", lambda process: (step(process), work.append(METER.used)))
        METER.used = 0
        with step_work.lines_counted(step_work.STEP_UNITS):
            run.put(range(50), ttl_ms=50)
            run.wait_until_empty()
        return work

    work_of_steps()  # the first run in a process also fills caches, whose lines count
    first = work_of_steps()
    assert max(first) > 50
    assert work_of_steps() == first


@pytest.mark.parametrize(
    "walk",
    [
        list,
        dict,
        sorted,
        MeteredTable.copy,
        lambda table: list(reversed(table)),
        lambda table: list(table.items()),
        lambda table: list(reversed(table.items())),
        lambda table: sum(table.values()),
        lambda table: [table.get(-1) for _ in range(100)],
    ],
)
def test_every_way_through_a_table_is_charged(walk, monkeypatch):
    table = MeteredTable.fromkeys(range(100), 0)
    monkeypatch.setattr(METER, "used", 0)
    monkeypatch.setattr(METER, "allowed", 99)
    with pytest.raises(Violation) as raised:
        walk(table)
    assert raised.value.kind == "unbounded-step"
