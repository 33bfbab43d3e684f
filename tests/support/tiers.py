"""A pytest plugin that selects tests by their tier, their package or their tenth, and starts the longest files first.

- The *default* tier has what tests/tiers.toml lists, and the scenarios that detect the mutations of the safety rules.
- The *slow* tier has the tests that are marked `slow`.
- The *extended* tier has the rest, including the tests that are marked `extended` in the files of the default tier.

The recorded costs decide only the order of the files, and which of the other tiers' tests a CI run has.
"""

import os
from collections import Counter

import pytest

from tests.support.costs import file_of, function_of, read_costs
from tests.support.schedule import TENTHS, Schedule, rows_beyond, store_tenths
from tests.support.tier_table import TierTable, is_mutant

TIERS = ("default", "extended", "slow")


class Selection:
    """Keeps the tests that the environment and the options ask for."""

    def __init__(self, config):
        costs, options = read_costs(config.rootpath), config.option
        self._outliers = {cost.name for cost in costs if cost.name != cost.file}
        self._table = table = TierTable(config.rootpath)
        self._tiers, self._tenth = selected_tiers(), options.tenth
        self._packages = (
            None if options.packages is None else table.tests_of(options.packages.replace(",", " ").split())
        )
        self._seconds = Counter()
        """What each file takes in the selected tiers."""
        for cost in costs:
            if self._likely_tier(cost) in self._tiers:
                self._seconds[cost.file] += cost.seconds
        others = [cost for cost in costs if self._likely_tier(cost) != "default"]
        self.schedule = Schedule(others)
        self._beyond_ci = None
        """In a CI run, the rows of the extended tier for which it has no time."""
        if options.ci_seconds is not None:
            optional = [cost for cost in others if not cost.is_slow and cost.name not in table.in_every_ci_run]
            self._beyond_ci = rows_beyond(options.ci_seconds, optional, table.affected_since(options.base).__contains__)

    def _likely_tier(self, cost):
        """Return the tier for which a row of costs counts. Most functions with their own rows are marked `extended`."""
        if cost.is_slow:
            return "slow"
        return self._table.tier_of(cost.name, {"extended"} if cost.name in self._outliers else ())

    def pytest_ignore_collect(self, collection_path, config):
        """Do not import a file or a folder without a selected test, because its libraries may not be installed."""
        if not collection_path.is_relative_to(config.rootpath / "tests"):
            return None
        paths = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
        return not any(self._may_have_tests(path.relative_to(config.rootpath).as_posix()) for path in paths) or None

    def _may_have_tests(self, file):
        is_of_packages = self._packages is None or file in self._packages
        return is_of_packages and (self._tiers != ["default"] or self._table.has_default_tests(file))

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        selected = set(self._select(items))  # before -k removes tests, which would change their turns
        yield
        config.hook.pytest_deselected(items=[item for item in items if item not in selected])
        # The longest files start first, so that no core idles while the last one finishes.
        items[:] = sorted(filter(selected.__contains__, items), key=lambda item: -self._seconds[file_of(item.nodeid)])

    def pytest_sessionfinish(self, session):
        if self._tenth is not None and session.config.args != ["tests"]:
            is_empty = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED  # a few files miss some tenths
            session.exitstatus = pytest.ExitCode.OK if is_empty else session.exitstatus

    def _select(self, items):
        turns = Counter()
        for item in sorted(items, key=lambda item: item.nodeid):
            file = file_of(item.nodeid)
            tier = self._table.tier_of(item.nodeid, {marker.name for marker in item.iter_markers()})
            is_slow = tier == "slow"
            tenths = self.schedule.tenths_of(file, is_slow)
            turns[file, tier] += 1
            is_in_tenth = self._tenth in (None, tenths[turns[file, tier] % len(tenths)])
            if tier in self._tiers and (is_in_tenth or self._is_added_for_ci(item, is_slow)):
                yield item

    def _is_added_for_ci(self, item, is_slow):
        if self._beyond_ci is None:
            return False
        test = item.nodeid
        if test in self._table.in_every_ci_run or is_mutant(test) or item.get_closest_marker("every_commit"):
            return True
        row = function_of(test) if function_of(test) in self._outliers else file_of(test)
        return not is_slow and row not in self._beyond_ci


def selected_tiers():
    """Return the tiers that ZKVTEST_TIERS lists, or all if ZKVTEST_FULL is set.

    With neither, everything but the slow tier runs, so that `pytest FILE` works for any file.
    """
    return TIERS if os.environ.get("ZKVTEST_FULL") else os.environ.get("ZKVTEST_TIERS", "default extended").split()


def pytest_addoption(parser):
    parser.addoption("--packages", help="keep only the tests of these packages of zkv, such as 'dump gateway'")
    parser.addoption("--tenth", type=int, choices=TENTHS, help="keep only this tenth of the tests")
    parser.addoption(
        "--ci-seconds", type=int, help="add to the tenth what CI always runs, and extended tests of this recorded cost"
    )
    parser.addoption("--base", default="HEAD", help="with --ci-seconds, prefer the tests of changes since this commit")


def pytest_report_header():
    hint = " (`make pytest TESTS=FILE` adds a file's extended tests)" if selected_tiers() == ["default"] else ""
    return f"tiers: {', '.join(selected_tiers())}{hint}"


def pytest_configure(config):
    config.option.loadscopereorder = False  # xdist would start with the files that have the most tests
    config.pluginmanager.register(Selection(config))


def pytest_unconfigure(config):
    if config.getoption("--record-costs") and not hasattr(config, "workerinput"):
        store_tenths(config.rootpath, Selection(config).schedule)
