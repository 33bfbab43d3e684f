"""The recorded costs decide which tests run for every commit, and divide the others into ten parts."""

import itertools
from collections import Counter
from pathlib import Path

import pytest

from tests.support.costs import Cost, read_costs, write_costs
from tests.support.tiers import ESSENTIAL, PIECE_SECONDS, TENTHS, Schedule, store_tenths

ROOT = Path(__file__).parents[2]
FILE = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("case", range(12))
def test_long(case): ...

def test_outlier(): ...

def test_quick(): ...
"""


def test_tenths_have_similar_durations():
    schedule, totals = Schedule([cost._replace(tenths="") for cost in read_costs(ROOT)]), Counter()
    for (file, tier), seconds in schedule.seconds.items():
        if tier != "default":
            tenths = schedule.tenths_of(file, tier)
            totals.update(dict.fromkeys(tenths, seconds / len(tenths)))
    assert max(totals.values()) - min(totals[tenth] for tenth in TENTHS) < PIECE_SECONDS


def test_new_row_moves_no_file_to_another_tenth():
    costs = read_costs(ROOT)
    costs = list(map(Schedule(costs).with_tenths, costs))
    schedule = Schedule([*costs, Cost("test_new.py", True, 3, 170, 1)])
    assert list(map(schedule.with_tenths, costs)) == costs


@pytest.mark.parametrize("name", ESSENTIAL)
def test_essential_tests_exist(name):
    assert (ROOT / name).exists()


@pytest.fixture
def selected(pytester, monkeypatch):
    """Return a function that lists what some tiers select from a cheap file, a costly one, and one without a row."""
    monkeypatch.delenv("ZKVTEST_FULL", raising=False)
    pytester.makeconftest('pytest_plugins = ["tests.support.costs", "tests.support.tiers"]')
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile(test_cheap=FILE, test_costly=FILE, test_new=FILE)
    pytester.mkdir(".ci")
    costs = [
        Cost("test_cheap.py", False, 1, 1, 1),
        Cost("test_cheap.py::test_outlier", False, 1, 1000, 1),
        Cost("test_costly.py", False, 2, 2000, 1),
        Cost("test_costly.py", True, 12, 2000, None),
    ]
    write_costs(pytester.path, costs)

    def selected(tiers, *options):
        monkeypatch.setenv("ZKVTEST_TIERS", tiers)
        session = pytester.inline_run(*options).getcall("pytest_collection_finish").session
        return [item.nodeid for item in session.items]

    return selected


def test_default_tier_has_the_cheap_tests_and_the_new_files(selected):
    assert selected("default") == ["test_cheap.py::test_quick", "test_new.py::test_outlier", "test_new.py::test_quick"]


def test_every_other_test_is_in_exactly_one_tenth(selected):
    parts = [selected("extended slow", f"--tenth={tenth}") for tenth in TENTHS]
    tests = list(itertools.chain(selected("default"), *parts))
    assert all(parts)
    assert len(tests) == len(set(tests)) == 3 * 14


def test_keyword_narrows_a_tenth_without_changing_the_division(selected):
    first = selected("slow", "--tenth=3")[0]
    assert selected("slow", "--tenth=3", "-k", first.replace("::", " and ")) == [first]


def test_recording_replaces_only_the_rows_of_what_has_run(selected, pytester):
    store_tenths(pytester.path)
    before = read_costs(pytester.path)
    selected("slow", "--record-costs", "test_costly.py")
    *kept, recorded = read_costs(pytester.path)
    assert kept == before[:-1]
    assert recorded[:3] == ("test_costly.py", True, 12)
    assert recorded.cpu_seconds is not None
