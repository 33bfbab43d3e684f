"""The slow tests are divided into ten parts of similar duration, of which CI runs one."""

import itertools
from pathlib import Path

import pytest

from tests.support import tenths
from tests.support.tenths import SECONDS, TENTHS, divide, seconds_of

ROOT = Path(__file__).parents[2]
TESTS = [f"{pattern.replace('*', 'x')}{case}" for pattern in SECONDS for case in range(3)]
TESTS += [f"test_short[{case}]" for case in range(2000)]


def test_division_does_not_depend_on_the_order_of_collection():
    assert divide(TESTS) == divide(reversed(TESTS))


def test_tenths_have_similar_durations():
    tenth_of = divide(TESTS)
    totals = [sum(seconds_of(test) for test in TESTS if tenth_of[test] == tenth) for tenth in TENTHS]
    assert max(totals) - min(totals) <= tenths.USUAL_SECONDS


@pytest.mark.parametrize("pattern", SECONDS)
def test_estimate_names_existing_tests(pattern):
    path, _, function = pattern.partition("::")
    assert f"def {function.partition('*')[0]}" in (ROOT / path).read_text()


@pytest.fixture
def selected(pytester, monkeypatch):
    """Return a function that lists the tests that the slow tier selects from 25 slow tests and a quick one."""
    monkeypatch.delenv("ZKVTEST_FULL", raising=False)
    monkeypatch.setenv("ZKVTEST_TIERS", "slow")
    pytester.makeconftest((ROOT / "tests" / "conftest.py").read_text())
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.slow
        @pytest.mark.parametrize("case", range(25))
        def test_long(case): ...

        def test_quick(): ...
        """
    )

    def selected(*options):
        session = pytester.inline_run("--collect-only", *options).getcall("pytest_collection_finish").session
        return [item.name for item in session.items]

    return selected


def test_each_slow_test_is_in_exactly_one_tenth(selected):
    parts = [selected(f"--tenth={tenth}") for tenth in TENTHS]
    assert {len(part) for part in parts} == {2, 3}
    assert sorted(itertools.chain(*parts)) == sorted(selected()) == sorted(f"test_long[{case}]" for case in range(25))


def test_keyword_narrows_a_tenth_without_changing_the_division(selected):
    last = selected("--tenth=3")[-1]
    assert selected("--tenth=3", "-k", last) == [last]
