"""The simulator's command lists the mutations on request, and accepts their old names without showing them."""

import json

import pytest
from click.testing import CliRunner
from tests.simulator.mutations.old_names import OLD_NAMES

from tests.simulator import __main__ as command
from tests.simulator.mutations.blind_catalog import MUTATIONS
from tests.simulator.mutations.catalog import REQUIRED_VARIANT

OLD, NEW = "dumps-of-walks-that-thaw", "frozen-scan-returns-current-values"


def run(*arguments):
    return CliRunner().invoke(command.main, arguments, catch_exceptions=False)


@pytest.fixture
def calls(monkeypatch):
    """Replace one mutation and the run of its variant with stand-ins that record their calls."""
    made = []

    def failing_run(seed, parts):
        made.append("run" if REQUIRED_VARIANT[NEW] in parts else "another run")
        raise AssertionError("detected")

    monkeypatch.setitem(MUTATIONS, NEW, lambda patch: made.append("mutation"))
    monkeypatch.setattr("tests.simulator.seeds.compose", failing_run)
    return made


def test_each_old_name_stands_for_a_different_mutation():
    assert set(OLD_NAMES.values()) <= MUTATIONS.keys()
    assert len(set(OLD_NAMES.values())) == len(OLD_NAMES)
    assert not OLD_NAMES.keys() & MUTATIONS.keys()


@pytest.mark.parametrize("name", [OLD, NEW])
@pytest.mark.parametrize(("options", "status"), [(("--seed", "1", "--plant"), 1), (("--hunt", "--plants"), 0)])
def test_name_selects_the_mutation_and_its_variant_without_a_warning(calls, name, options, status):
    result = run(*options, name)
    assert (result.exit_code, result.stderr, calls) == (status, "", ["mutation", "run"])


@pytest.mark.parametrize(
    "options", [("--plant", "nonsense"), ("--plant", ""), ("--hunt", "--plants", f"{OLD},nonsense")]
)
def test_unknown_name_is_a_usage_error_that_points_to_the_list(options):
    result = run(*options)
    assert result.exit_code == 2
    assert "--list-mutations" in result.stderr


def test_list_describes_each_mutation_under_its_current_name():
    assert [line.split()[0] for line in run("--list-mutations").stdout.splitlines()] == sorted(MUTATIONS)
    rows = [json.loads(line) for line in run("--list-mutations", "--json").stdout.splitlines()]
    assert [row["plant"] for row in rows if row["description"].endswith(".")] == sorted(MUTATIONS)


def test_help_names_only_the_mutation_of_its_example():
    text = run("--help").stdout
    assert [name for name in (*MUTATIONS, *OLD_NAMES) if name in text] == ["rule-15-no-wait"]
