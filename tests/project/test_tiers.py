"""tests/tiers.toml decides which tests run for every commit, and the recorded costs divide the others."""

import itertools
import os
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from tests.support.costs import Cost, read_costs, write_costs
from tests.support.mutations import detections
from tests.support.schedule import PIECE_SECONDS, TENTHS, Schedule
from tests.support.tier_table import Patterns, TierTable

ROOT = Path(__file__).parents[2]
TABLE = """
default = [{tests = ["test_guard.py"]}]
ci.always = ["test_guard.py"]
packages = {dump = ["test_dump.py"], web = ["test_web.py"]}
"""
FILE = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("case", range(12))
def test_long(case): ...

@pytest.mark.extended
def test_outlier(): ...

def test_quick(): ...
"""


def test_tenths_have_similar_durations():
    schedule, totals = Schedule([cost._replace(tenths="") for cost in read_costs(ROOT)]), Counter()
    for group, seconds in schedule.seconds.items():
        tenths = schedule.tenths_of(*group)
        totals.update(dict.fromkeys(tenths, seconds / len(tenths)))
    assert max(totals.values()) - min(totals[tenth] for tenth in TENTHS) < PIECE_SECONDS


def test_new_row_moves_no_file_to_another_tenth():
    costs = read_costs(ROOT)
    costs = list(map(Schedule(costs).with_tenths, costs))
    schedule = Schedule([*costs, Cost("test_new.py", True, 3, 170, 1)])
    assert list(map(schedule.with_tenths, costs)) == costs


def test_default_tier_has_each_of_its_patterns_and_a_scenario_for_every_safety_rule():
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet"]
    environment = {**os.environ, "ZKVTEST_TIERS": "default", "ZKVTEST_FULL": ""}
    tests = set(subprocess.check_output(command, cwd=ROOT, env=environment, text=True).splitlines())
    assert unmatched(TierTable(ROOT).default, tests) == []
    guarded = {detection.mutation for detection in detections() if detection.test in tests}
    rules = tomllib.loads((ROOT / "tests/safety-index.toml").read_text())["rule"]
    assert [number for number, rule in rules.items() if guarded.isdisjoint(rule["mutations"])] == []


def unmatched(patterns, tests):
    return [pattern for pattern in patterns if not any(map(Patterns([pattern]).__contains__, tests))]


def test_every_package_has_tests_and_every_test_file_has_a_package():
    table, files = TierTable(ROOT), [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    of_packages = table.tests_of(table.packages)
    assert {path.parent.name for path in ROOT.glob("zkv/*/__init__.py")} <= table.packages.keys()
    assert [file for file in files if file not in of_packages] == []
    assert unmatched([*of_packages.patterns, *table.in_every_ci_run.patterns], files) == []


@pytest.fixture
def selected(pytester, monkeypatch):
    """Return a function that lists what some tiers select from four files, one of which has no recorded cost."""
    monkeypatch.delenv("ZKVTEST_FULL", raising=False)
    pytester.makeconftest('pytest_plugins = ["tests.support.costs", "tests.support.tiers"]')
    pytester.makeini("[pytest]\nmarkers =\n extended\n slow")
    pytester.makepyfile(**{f"tests/test_{name}": FILE for name in ("guard", "dump", "web", "new")})
    (pytester.path / "tests/tiers.toml").write_text(TABLE)
    pytester.mkdir(".ci")
    costs = [
        Cost("tests/test_dump.py", False, 2, 20, 1, "1"),
        Cost("tests/test_guard.py", False, 1, 500, 1, "1"),
        Cost("tests/test_guard.py::test_outlier", False, 1, 1000, 1, "1"),
        Cost("tests/test_web.py", False, 2, 10, 1, "1"),
        Cost("tests/test_web.py", True, 12, 2000, None),
    ]
    write_costs(pytester.path, costs)

    def selected(tiers, *options):
        monkeypatch.setenv("ZKVTEST_TIERS", tiers)
        session = pytester.inline_run(*options).getcall("pytest_collection_finish").session
        return [item.nodeid.removeprefix("tests/") for item in session.items]

    return selected


def test_default_tier_follows_the_table_and_imports_no_other_file(selected, pytester):
    pytester.makepyfile(**{"tests/test_web": "import a_missing_framework"})
    assert selected("default") == ["test_guard.py::test_quick"]
    assert pytester.runpytest().ret == pytest.ExitCode.OK


@pytest.mark.parametrize("costs", [[], [Cost("tests/test_guard.py::test_quick", False, 1, 1000, 1, "1")]])
def test_recorded_costs_move_no_test_to_another_tier(selected, pytester, costs):
    write_costs(pytester.path, costs)
    assert selected("default") == ["test_guard.py::test_quick"]


@pytest.mark.parametrize("name", ["dump", "zkv/dump/", "zkv.dump"])
def test_package_gets_its_tests_of_all_tiers(selected, name):
    tests = selected("default extended slow", f"--packages={name}")
    assert [test.partition("::")[0] for test in tests] == ["test_dump.py"] * 14


@pytest.mark.parametrize("names", ["", "dump dumb"])
def test_unknown_package_is_refused_with_the_known_ones(selected, pytester, names):
    result = pytester.runpytest(f"--packages={names}")
    assert (result.ret, "dump web" in result.stderr.str()) == (pytest.ExitCode.USAGE_ERROR, True)


def test_ci_without_spare_time_has_its_tenth_its_fixed_tests_and_new_files(selected):
    fixed = selected("extended slow", "tests/test_guard.py") + selected("extended", "tests/test_new.py")
    tenth = selected("extended slow", "--tenth=0")
    assert set(selected("extended slow", "--tenth=0", "--ci-seconds=0")) == {*fixed, *tenth}


@pytest.mark.parametrize(
    ("changed", "base", "preferred"),
    [
        ("zkv/dump/room.py", "HEAD", "dump"),
        ("tests/test_dump.py", "HEAD", "dump"),
        ("README.md", "HEAD", "web"),
        ("zkv/dump/room.py", "HEAD~30", "web"),
    ],
)
def test_ci_prefers_changed_packages_and_then_quick_tests(selected, pytester, changed, base, preferred):
    (path := pytester.path / changed).parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    for arguments in ("init", "add .", "-c user.name=test -c user.email=test@example.org commit -m first"):
        subprocess.run(["git", *arguments.split()], check=True)
    path.write_text(path.read_text() + "\n# changed")
    tests = selected("extended", "--tenth=0", "--ci-seconds=25", f"--base={base}")
    assert [name for name in ("dump", "web") if f"test_{name}.py::test_quick" in tests] == [preferred]


def test_every_other_test_is_in_exactly_one_tenth(selected):
    parts = [selected("extended slow", f"--tenth={tenth}") for tenth in TENTHS]
    tests = list(itertools.chain(selected("default"), *parts))
    assert all(parts)
    assert len(tests) == len(set(tests)) == 4 * 14


def test_keyword_narrows_a_tenth_without_changing_the_division(selected):
    first = selected("slow", "--tenth=3")[0]
    assert selected("slow", "--tenth=3", "-k", first.replace("::", " and ")) == [first]


def test_recording_replaces_only_the_rows_of_what_has_run(selected, pytester):
    before = read_costs(pytester.path)
    selected("slow", "--record-costs", "tests/test_web.py")
    *kept, recorded = read_costs(pytester.path)
    assert kept == before[:-1]
    assert recorded[:3] == ("tests/test_web.py", True, 12)
    assert recorded.cpu_seconds is not None
