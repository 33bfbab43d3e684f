"""Tests that a client survives a signal or a thread switch at any line of its code (see `schedules`)."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import environment
from zkv import LocalCluster

pytestmark = pytest.mark.process

ROOT = Path(__file__).parents[4]


SCHEDULES = {
    "interrupted_alone": "an interrupt leaves the leader role taken, or a step of the core half done",
    "interrupted_among_others": "the same, or an interrupt comes between a step and waking its callers",
    "interrupted_watching": "an interrupt leaves polls in flight without a receiver, or duplicates events",
    "overtaken": "the inbox changes while a departing caller iterates over it",
    "closed_meanwhile": "a call that starts while the sockets are being closed never wakes up",
    "loop_ended": "calls wait indefinitely for a step that was scheduled in a stopped loop",
    "forked": "a child uses its parent's sockets and client id",
}
"""Each schedule, and the failure that it looks for."""


LONG = ("interrupted_watching", "closed_meanwhile")
SLOW = [pytest.param(name, marks=pytest.mark.slow) if name in LONG else name for name in SCHEDULES]


@pytest.mark.parametrize("schedule", SLOW)
def test_client_survives_schedule(cluster: LocalCluster, schedule: str) -> None:
    program = [sys.executable, "-m", "tests.process.client.connections.schedules", schedule, cluster.manager]
    done = subprocess.run(
        program,
        cwd=ROOT,
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=300.0,
        check=False,
    )
    assert done.returncode == 0, done.stderr
