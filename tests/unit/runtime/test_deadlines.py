"""A deadline allows for the time for which the awaited processes wait for a processor, and for nothing else."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.process.support import eventually
from tests.support.busy_machine import BusyMachine
from zkv.runtime import deadlines
from zkv.runtime.deadlines import SAMPLE_S, Deadline, Starvation
from zkv.runtime.system import run_delays_s

LIMIT_S = 20


def wait_out(machine, pids):
    for wait_s in Deadline(LIMIT_S, pids).waits_s():
        machine.advance(max(wait_s, 0.01))
    return machine.now_s


@pytest.mark.parametrize(
    ("slowdowns", "factor"),
    [
        pytest.param({}, 1, id="paused or blocked"),
        pytest.param({1: 40}, 40, id="slow"),
        pytest.param({1: 10, 2: 40}, 40, id="the slowest counts"),
        pytest.param({3: 40}, 1, id="a bystander is slow"),
    ],
)
def test_limit_grows_with_the_slowdown_of_the_awaited_processes(monkeypatch, slowdowns, factor):
    machine = BusyMachine(monkeypatch)
    machine.slowdowns = slowdowns
    # The starvation before the first sample, and since the last one, is not known.
    assert wait_out(machine, lambda: [1, 2]) == pytest.approx(factor * LIMIT_S, abs=factor * 3 * SAMPLE_S)


def test_starvation_before_the_wait_does_not_count(monkeypatch):
    machine = BusyMachine(monkeypatch)
    machine.slowdowns = {1: 40}
    machine.advance(1000)
    machine.slowdowns = {}
    assert wait_out(machine, lambda: [1]) == 1000 + LIMIT_S


def test_starvation_still_counts_after_its_process_has_exited(monkeypatch):
    machine = BusyMachine(monkeypatch)
    machine.slowdowns = {1: 2}
    assert wait_out(machine, lambda: [1] if machine.now_s < 10 else []) == pytest.approx(LIMIT_S + 5, abs=2 * SAMPLE_S)


def test_short_wait_inspects_no_process(monkeypatch):
    monkeypatch.setattr(deadlines, "now_s", lambda: 0.0)
    assert not Deadline(LIMIT_S, pytest.fail).has_passed()


@pytest.mark.extended
@pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="the kernel does not report starvation")
def test_kernel_reports_the_starvation_of_two_processes_on_one_processor():
    processor = min(os.sched_getaffinity(0))
    with ExitStack() as stack:
        pids = []
        for _ in range(2):
            spinner = stack.enter_context(subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"]))
            stack.callback(spinner.kill)
            os.sched_setaffinity(spinner.pid, {processor})
            pids.append(spinner.pid)
        starvation = Starvation(lambda: pids)
        eventually(lambda: starvation.longest_s() > 0.05, "a process is starved")
    assert run_delays_s(pids[0]) == {}
