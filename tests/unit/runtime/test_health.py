"""The health file: its reports, and the script that reads them."""

import os
import subprocess
import sys
import threading
import time

import pytest

from tests.process.support import eventually
from zkv.runtime.health import check
from zkv.runtime.health.check import HEALTH_FILE_ENV, HEALTHY, SILENCE_S, read_health
from zkv.runtime.health.report import STARTING, HealthReporter


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setenv(HEALTH_FILE_ENV, str(tmp_path / "health"))
    return tmp_path / "health"


def await_report(path, health):
    eventually(lambda: read_health(str(path)) == health, f"the report is {health!r}")


@pytest.mark.parametrize(
    ("report", "age_s", "status"),
    [(HEALTHY, 0, 0), (STARTING, 0, 1), ("", 0, 1), (None, 0, 1), (HEALTHY, 2 * SILENCE_S, 1), (HEALTHY, -3600, 1)],
)
def test_check_needs_a_recent_report_that_says_healthy(path, report, age_s, status):
    if report is not None:
        path.write_text(report)
        os.utime(path, (time.time() - age_s,) * 2)
    assert check.main() == status


def test_script_imports_neither_zkv_nor_typing(path):
    path.write_text(HEALTHY)
    command = [sys.executable, "-I", "-S", "-X", "importtime", check.__file__]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert {"zkv", "typing", "re"}.isdisjoint(done.stderr.split())


def test_new_process_replaces_the_report_of_a_killed_one_and_removes_its_own(path):
    with HealthReporter() as first:
        first.report(HEALTHY)
        await_report(path, HEALTHY)
        left = path.read_bytes()
    eventually(lambda: not path.exists(), "the file is removed")
    path.write_bytes(left)
    with HealthReporter():
        await_report(path, STARTING)


def test_second_process_leaves_the_file_to_the_first(path):
    with HealthReporter() as first:
        first.report("waiting")
        await_report(path, "waiting")
        with HealthReporter() as second:
            second.report(HEALTHY)
        assert read_health(str(path)) == "waiting"


def test_file_with_other_contents_is_left_untouched(path, caplog):
    path.write_text("data")
    with HealthReporter() as reporter:
        reporter.report(HEALTHY)
    assert path.read_text() == "data"
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_report_does_not_wait_for_a_write_that_hangs(path, monkeypatch):
    is_writing = threading.Event()
    may_write = threading.Event()
    pwrite = os.pwrite

    def hang(*arguments):
        is_writing.set()
        may_write.wait()
        return pwrite(*arguments)

    monkeypatch.setattr(os, "pwrite", hang)
    with HealthReporter() as reporter:
        is_writing.wait()
        reporter.report("waiting")
        reporter.report(HEALTHY)
        may_write.set()
        await_report(path, HEALTHY)
