"""A pytest plugin that derives the tiers of the tests, their order and their tenths from the table of `costs`.

- The *default* tier has `ESSENTIAL`, the cheapest tests that fit into `DEFAULT_SECONDS`, and files without a row.
- The *slow* tier has the tests that are marked `slow`.
- The *extended* tier has the rest.

`--tenth N` keeps one of ten parts. The extended and slow tests of each part take about the same time.
"""

import math
import os
import zlib
from collections import Counter

import pytest

from tests.support.costs import file_of, function_of, read_costs, write_costs

TIERS = ("default", "extended", "slow")
TENTHS = range(10)
DEFAULT_SECONDS = 400
"""The sum of the durations in the default tier. `make test` divides it among three workers."""
PIECE_SECONDS = 60
"""A file that takes longer is spread over several tenths."""
ESSENTIAL = (
    "tests/compat/test_interface.py",
    "tests/docs/test_references.py",
    "tests/process/gateway/test_failover.py",
    "tests/project/test_layering.py",
    "tests/sim/test_call_costs.py",
)
"""Tests that run for every commit, whatever they cost."""


class Schedule:
    """The tier and the tenths of the tests, given the rows of the table."""

    def __init__(self, costs):
        self._tier_of_row = _choose_tiers(cost for cost in costs if not cost.is_slow)
        self.seconds = Counter()
        """By file and tier."""
        tests, stored = Counter(), {}
        for cost in costs:
            group = cost.file, self.tier_of(cost.name, cost.is_slow)
            self.seconds[group] += cost.seconds
            tests[group] += cost.tests
            if cost.tenths:
                stored[group] = list(map(int, cost.tenths))
        self._tenths = _deal(self.seconds, tests, stored)

    def with_tenths(self, cost):
        tenths = self._tenths.get((cost.file, self.tier_of(cost.name, cost.is_slow)), ())
        return cost._replace(tenths="".join(map(str, tenths)))

    def tier_of(self, test, is_slow):
        if is_slow:
            return "slow"
        return self._tier_of_row.get(function_of(test)) or self._tier_of_row.get(file_of(test), "default")

    def tenths_of(self, file, tier):
        """Return the tenths that take turns with the file's tests of this tier, or none if it cannot have any."""
        if (file, tier) in self.seconds or tier in ("slow", self.tier_of(file, is_slow=False)):
            return self._tenths.get((file, tier)) or [zlib.crc32(file.encode()) % len(TENTHS)]
        return []


def _choose_tiers(costs):
    tiers, total = {}, 0.0
    for cost in sorted(costs, key=lambda cost: (not cost.name.startswith(ESSENTIAL), cost.seconds / (cost.tests or 1))):
        total += cost.seconds
        tiers[cost.name] = "default" if total <= DEFAULT_SECONDS or cost.name.startswith(ESSENTIAL) else "extended"
    return tiers


def _deal(seconds, tests, stored):
    """Return the tenths of each pair of a file and a tier. Those without stored ones go to the shortest tenths."""
    totals, tenths = [0.0] * len(TENTHS), {}
    for file, tier in sorted(seconds, key=lambda group: (group not in stored, -seconds[group])):
        if tier != "default":
            duration = seconds[file, tier]
            pieces = min(math.ceil(duration / PIECE_SECONDS), tests[file, tier], len(TENTHS)) or 1
            own = tenths[file, tier] = stored.get((file, tier)) or sorted(TENTHS, key=totals.__getitem__)[:pieces]
            for tenth in own:
                totals[tenth] += duration / len(own)
    return tenths


def store_tenths(root):
    costs = read_costs(root)
    write_costs(root, map(Schedule(costs).with_tenths, costs))


class Selection:
    """Keeps the tests of some tiers, and of one tenth unless that is None."""

    def __init__(self, schedule, tiers, tenth):
        self._schedule = schedule
        self._tiers = tiers
        self._tenths = set(TENTHS) if tenth is None else {tenth}

    def pytest_ignore_collect(self, collection_path, config):
        """Do not import a file that has no selected test, because every worker would."""
        if not collection_path.match("test_*.py") or not collection_path.is_relative_to(config.rootpath):
            return None
        file = collection_path.relative_to(config.rootpath).as_posix()
        return all(self._tenths.isdisjoint(self._schedule.tenths_of(file, tier)) for tier in self._tiers) or None

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        selected = set(self._select(items))  # before -k removes tests, which would change their turns
        yield
        config.hook.pytest_deselected(items=[item for item in items if item not in selected])
        # The longest files start first, so that no core idles while the last one finishes.
        items[:] = sorted(filter(selected.__contains__, items), key=self._seconds_of_file, reverse=True)

    def pytest_sessionfinish(self, session):
        if len(self._tenths) == 1 and session.config.args != ["tests"]:
            is_empty = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED  # a few files miss some tenths
            session.exitstatus = pytest.ExitCode.OK if is_empty else session.exitstatus

    def _select(self, items):
        turns = Counter()
        for item in sorted(items, key=lambda item: item.nodeid):
            file = file_of(item.nodeid)
            tier = self._schedule.tier_of(item.nodeid, bool(item.get_closest_marker("slow")))
            tenths = self._schedule.tenths_of(file, tier)
            turns[file, tier] += 1
            if tier in self._tiers and tenths[turns[file, tier] % len(tenths)] in self._tenths:
                yield item

    def _seconds_of_file(self, item):
        return sum(self._schedule.seconds[file_of(item.nodeid), tier] for tier in self._tiers)


def selected_tiers():
    """Return the tiers that ZKVTEST_TIERS lists, or all if ZKVTEST_FULL is set.

    With neither, everything but the slow tier runs, so that `pytest FILE` works for any file.
    """
    return TIERS if os.environ.get("ZKVTEST_FULL") else os.environ.get("ZKVTEST_TIERS", "default extended").split()


def pytest_addoption(parser):
    parser.addoption("--tenth", type=int, choices=TENTHS, help="keep only this tenth of the tests")


def pytest_configure(config):
    config.option.loadscopereorder = False  # xdist would start with the files that have the most tests
    schedule = Schedule(read_costs(config.rootpath))
    config.pluginmanager.register(Selection(schedule, selected_tiers(), config.getoption("--tenth")))


def pytest_unconfigure(config):
    if config.getoption("--record-costs") and not hasattr(config, "workerinput"):
        store_tenths(config.rootpath)
