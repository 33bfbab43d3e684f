"""A pytest plugin that divides the slow tests into ten parts of similar duration. `--tenth N` keeps one of them.

The division depends only on the names of the collected slow tests, so it is the same on each run of a commit.
"""

from fnmatch import fnmatchcase

import pytest

TENTHS = range(10)
SECONDS = {
    "tests/process/client/interruptions/test_interruptions.py::test_procedure_keeps*any_layer*ThatLocksFirst*": 150,
    "tests/process/client/interruptions/test_interruptions.py::test_procedure_keeps*any_layer*LockAcquire*": 70,
    "tests/process/client/interruptions/test_interruptions.py::test_procedure_keeps*any_layer*CachedCall*": 70,
    "tests/process/client/interruptions/test_interruptions.py::test_procedure_keeps*any_layer*Transaction*": 35,
    "tests/process/client/interruptions/test_interruptions.py::test_procedure_keeps*any_layer*": 15,
    "tests/compat/test_manual_of_release.py::test_page*": 10,
    "tests/compat/test_upgrade.py::*": 25,
    "tests/process/dump/test_load_memory.py::*": 12,
    "tests/docs/test_standby_managers.py::*": 20,
    "tests/experiments/test_endurance.py::*": 10,
    "tests/experiments/test_group_workers.py::*killed": 35,
    "tests/experiments/test_notebooks.py::*": 15,
    "tests/fuzz/test_mutants.py::*": 30,
    "tests/process/bench/test_chaos.py::*": 60,
    "tests/process/client/connections/test_schedules.py::*": 40,
    "tests/process/client/test_failover.py::*": 10,
    "tests/process/client/test_watch.py::test_watch_has_no_gap*": 10,
    "tests/process/gateway/test_contention.py::*": 5,
    "tests/process/gateway/test_fuzz.py::*": 5,
    "tests/process/gateway/test_groups_against_redis.py::*": 4,
    "tests/process/gateway/test_large_commands.py::*100_000*": 20,
    "tests/process/gateway/test_large_copies.py::*100*000*": 10,
    "tests/process/gateway/test_large_transactions.py::*": 10,
    "tests/process/gateway/test_libraries.py::*": 5,
    "tests/process/gateway/test_logins.py::*": 4,
    "tests/process/launcher/test_kubernetes.py::*": 30,
    "tests/process/launcher/test_local_cluster.py::test_cluster_serves_without_manager*": 60,
    "tests/process/launcher/test_machines.py::*": 25,
    "tests/process/launcher/test_pytest_plugin.py::*": 25,
    "tests/process/runtime/test_restart_memory.py::*": 8,
    "tests/process/runtime/test_slow_networks.py::*": 20,
    "tests/process/runtime/test_stale_copies.py::*": 10,
    "tests/process/runtime/test_standbys.py::*": 15,
    "tests/scenario/memory/test_full_node.py::*": 20,
    "tests/sim/test_disasters.py::*": 10,
    "tests/sim/test_groups.py::*": 80,
    "tests/sim/test_power.py::*": 25,
    "tests/unit/transfer/test_csv_dialects.py::*": 60,
}
"""Roughly how long each test that matches a pattern takes on two idle cores. The first match counts."""
USUAL_SECONDS = 1


def seconds_of(test):
    return next((seconds for pattern, seconds in SECONDS.items() if fnmatchcase(test, pattern)), USUAL_SECONDS)


def divide(tests):
    """Return the tenth of each test. The longest tests come first, and each goes to the tenth that is shortest so far.

    Tests with the same estimate are dealt out in the order of their names, which spreads the cases of each function.
    """
    totals, tenth_of = [0] * len(TENTHS), {}
    for test in sorted(tests, key=lambda test: (-seconds_of(test), test)):
        tenth_of[test] = tenth = totals.index(min(totals))
        totals[tenth] += seconds_of(test)
    return tenth_of


def pytest_addoption(parser):
    parser.addoption("--tenth", type=int, choices=TENTHS, help="of the slow tests, keep only this tenth")


@pytest.hookimpl(tryfirst=True)  # before -k removes tests, which would change the division
def pytest_collection_modifyitems(config, items):
    chosen = config.getoption("--tenth")
    if chosen is not None:
        tenth_of = divide(item.nodeid for item in items if item.get_closest_marker("slow"))
        config.hook.pytest_deselected(items=[item for item in items if tenth_of.get(item.nodeid, chosen) != chosen])
        items[:] = [item for item in items if tenth_of.get(item.nodeid, chosen) == chosen]
