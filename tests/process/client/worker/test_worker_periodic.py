"""`zkv worker --every` and `--cron` on real processes. The rules are tested in tests/scenario/worker."""

from datetime import UTC, datetime

import pytest

from tests.process.support import eventually
from zkv.worker.periodic import job_id

pytestmark = pytest.mark.process
CLUSTER_NODES = 1
REPORTS = """\
from pathlib import Path
from zkv import Client

kv = Client()

def report(job):
    if Path("down").exists():
        raise ConnectionError("the database is down")
    kv.deque("runs").append([job.id, job.value])
"""


@pytest.fixture(autouse=True)
def module(tmp_path):
    (tmp_path / "reports.py").write_text(REPORTS)


def test_series_continues_after_a_dead_letter_and_two_workers_run_each_period_once(kv, work, tmp_path):
    (tmp_path / "down").touch()
    workers = [work("reports:report --queue q --every 1s --tries 1") for _ in range(2)]
    eventually(kv.queue("q").dead, "a period has failed")
    (tmp_path / "down").unlink()
    eventually(lambda: len(kv.deque("runs")) >= 3, "later periods have run")
    for worker in workers:
        worker.terminate()
        worker.finish()
    runs = list(kv.deque("runs"))
    assert len(dict(runs)) == len(runs)
    for name, period in runs:
        assert name == job_id(period.timestamp())
        assert period <= datetime.now(UTC)
