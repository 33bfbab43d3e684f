"""The table of what the tests cost, and a pytest plugin whose option `--record-costs` rewrites its rows.

Each file has a row, and a second one if it has slow tests. A function that takes much longer than its neighbours has a
row of its own, so that it does not keep them out of a CI run. No row decides the tier of a test.
"""

import csv
import os
import re
import statistics
from collections import defaultdict
from typing import NamedTuple

import pytest

TABLE = ".ci/costs.csv"
OUTLIER_SECONDS = 1.0
OUTLIER_FACTOR = 10


class Cost(NamedTuple):
    name: str
    """A file, or `FILE::FUNCTION`."""
    is_slow: bool
    tests: int
    seconds: float
    cpu_seconds: float | None
    """It includes the child processes that the tests have waited for. None if `seconds` is only an estimate."""
    tenths: str = ""
    """A digit for each tenth that runs some of these tests. Stored, so that new costs do not move other files."""

    @property
    def file(self):
        return file_of(self.name)


def file_of(test):
    return test.partition("::")[0]


def function_of(test):
    return re.split(r"[\[+]", test)[0]  # `mutations` adds cases after a plus sign


def read_costs(root):
    """Return the rows of the files that still exist."""
    if not (root / TABLE).exists():
        return []
    with (root / TABLE).open(newline="") as table:
        _, *rows = csv.reader(table)
    return [
        Cost(name, is_slow == "True", int(tests), float(seconds), float(cpu) if cpu else None, *tenths)
        for name, is_slow, tests, seconds, cpu, *tenths in rows
        if (root / file_of(name)).exists()
    ]


def write_costs(root, costs):
    with (root / TABLE).open("w", newline="") as table:
        csv.writer(table, lineterminator="\n").writerows([Cost._fields, *sorted(costs)])


def rows_of(file, is_slow, reports):
    """Return the rows for the reports of one file."""
    call_seconds = defaultdict(float)
    for report in reports:
        call_seconds[function_of(report.nodeid)] += report.duration if report.when == "call" else 0
    limit = max(OUTLIER_SECONDS, OUTLIER_FACTOR * statistics.median_low(call_seconds.values()))
    by_name = defaultdict(list)
    for report in reports:
        function = function_of(report.nodeid)
        # The functions may share their fixtures, so those count for the file.
        is_outlier = not is_slow and report.when == "call" and call_seconds[function] > limit
        by_name[function if is_outlier else file].append(report)
    return [
        Cost(
            name,
            is_slow,
            tests=sum(report.when == "call" for report in own),
            seconds=round(sum(report.duration for report in own), 1),
            cpu_seconds=round(sum(getattr(report, "cpu_seconds", 0) for report in own), 1),
        )
        for name, own in by_name.items()
    ]


class Recorder:
    """Adds the CPU time to each report where the test runs, and collects the reports in the main process."""

    def __init__(self):
        self._reports = defaultdict(list)
        self._cpu_seconds = 0.0

    def _take_cpu_seconds(self):
        before, self._cpu_seconds = self._cpu_seconds, sum(os.times()[:4])
        return self._cpu_seconds - before

    def pytest_runtest_logstart(self):
        self._take_cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        report.cpu_seconds = self._take_cpu_seconds()
        report.is_slow = bool(item.get_closest_marker("slow"))
        return report

    def pytest_runtest_logreport(self, report):
        self._reports[file_of(report.nodeid), getattr(report, "is_slow", False)].append(report)

    def pytest_sessionfinish(self, session):
        if not hasattr(session.config, "workerinput"):
            root = session.config.rootpath
            costs = [cost for cost in read_costs(root) if (cost.file, cost.is_slow) not in self._reports]
            for (file, is_slow), reports in self._reports.items():
                costs += rows_of(file, is_slow, reports)
            write_costs(root, costs)


def pytest_addoption(parser):
    parser.addoption("--record-costs", action="store_true", help=f"rewrite the rows of {TABLE} for the files that run")


def pytest_configure(config):
    if config.getoption("--record-costs"):
        config.pluginmanager.register(Recorder())
