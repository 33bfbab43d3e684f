"""Settings of all tests."""

from __future__ import annotations

import gc
import os
import signal

import pytest
from hypothesis import HealthCheck, settings

from tests.support.cli_runner import separate_stderr
from tests.support.wording import UPDATE

separate_stderr()

# A developer's own settings must neither change the results nor lead a test to a real cluster.
for variable in [name for name in os.environ if name.startswith("ZKV_")]:
    del os.environ[variable]

# pytest allows this line only in the top conftest.py. pytester runs the tests of our own plugin.
pytest_plugins = [
    "pytester",
    "tests.support.mutations",
    "tests.support.signal_state",
    "tests.support.stalls",
    "tests.support.tenths",
]

EXTENDED = (
    "tests/compat/test_backups_with_release.py",
    "tests/compat/test_collections_with_release.py",
    "tests/compat/test_full_node_of_release.py",
    "tests/compat/test_groups_with_release.py",
    "tests/compat/test_manager_state.py",
    "tests/compat/test_manual_of_release.py",
    "tests/compat/test_one_shard_with_release.py",
    "tests/compat/test_queue_command_with_release.py",
    "tests/compat/test_recipes_with_release.py",
    "tests/compat/test_refused_start.py",
    "tests/compat/test_restore_with_release.py",
    "tests/compat/test_stored_data.py::test_run_directory",
    "tests/compat/test_stored_tenants.py",
    "tests/compat/test_stored_users.py",
    "tests/compat/test_transactions_with_release.py",
    "tests/compat/test_undo_with_release.py",
    "tests/compat/test_upgrade.py",
    "tests/compat/test_users_with_release.py",
    "tests/compat/test_watch_with_release.py",
    "tests/docs/test_documentation.py",
    "tests/docs/test_examples.py",
    "tests/docs/test_site.py",
    "tests/docs/test_traces.py",
    "tests/experiments/test_full_cache.py::test_short_run",
    "tests/experiments/test_gateway_workers.py",
    "tests/experiments/test_notebooks.py",
    "tests/experiments/test_overload.py",
    "tests/experiments/test_quotas.py::test_small_run",
    "tests/process/alerts/",
    "tests/process/bench/",
    "tests/process/cli/",
    "tests/process/cli/test_namespace_commands.py",
    "tests/process/client/connections/",
    "tests/process/client/interruptions/",
    "tests/process/client/recipes/",
    "tests/process/client/test_batches.py",
    "tests/process/client/test_namespaces.py",
    "tests/process/client/test_one_shard.py",
    "tests/process/client/test_quota_limits.py",
    "tests/process/client/test_scans.py",
    "tests/process/client/test_tuple_keys.py",
    "tests/process/client/test_watch.py",
    "tests/process/dump/",
    "tests/process/gateway/",
    "tests/process/integrations/",
    "tests/process/launcher/",
    "tests/process/runtime/",
    "tests/process/transfer/",
    "tests/scenario/memory/test_full_node.py::test_under_every_policy",
    "tests/scenario/schedules/test_at_random.py",
    "tests/sim/test_power.py",
    "tests/sim/test_seeds.py::test_cached_reads",
    "tests/sim/test_seeds.py::test_disk_variant",
    "tests/sim/test_seeds.py::test_dump_variant",
    "tests/sim/test_seeds.py::test_group_variant",
    "tests/sim/test_seeds.py::test_limiter_variant",
    "tests/sim/test_seeds.py::test_quota_variant",
    "tests/sim/test_seeds.py::test_standby_variant",
    "tests/sim/test_seeds.py::test_transaction_variant",
    "tests/sim/test_seeds.py::test_user_variant",
    "tests/sim/test_seeds.py::test_watched_variant",
    "tests/sim/test_step_work.py::test_steps_stay_within_their_bound_with_much_data",
    "tests/unit/core/manager/shards/test_memory_pressure.py",
)
"""Longer tests that `make test` leaves out, to stay within five minutes. CI runs them with `make test-extended`."""
QUICK = ("tests/process/gateway/test_lists.py",)
"""Files that stay in `make test`, although `EXTENDED` lists their folder."""
FIRST = (
    "tests/docs/test_documentation.py",
    "tests/compat/test_manual_of_release.py",
    "tests/compat/test_upgrade.py",
    "tests/docs/test_traces.py",
    "tests/process/client/interruptions/",
    "tests/process/launcher/",
    "tests/process/bench/",
    "tests/sim/test_seeds.py",
    "tests/process/",
    "tests/compat/",
    "tests/docs/",
    "tests/experiments/",
    "tests/sim/",
)
"""The order in which files start. The longest come first, so that no core idles while the last one finishes."""

# No test may fail because the machine is busy: hypothesis' deadline is a timed assertion.
settings.register_profile("zkv", deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow])
# `make test` repeats the same examples, so that its result depends on the commit alone. FULL=1 searches for new ones.
settings.register_profile("zkv-brief", settings.get_profile("zkv"), max_examples=50, derandomize=True)
settings.load_profile("zkv" if os.environ.get("ZKVTEST_FULL") else "zkv-brief")

# A shell without job control starts background jobs with SIGINT ignored, and children inherit that: Ctrl-C, which some
# tests send, would then do nothing.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser):
    parser.addoption("--update-golden", action="store_true", help="rewrite golden files instead of comparing with them")


def pytest_configure(config):
    if config.getoption("--update-golden"):
        os.environ[UPDATE] = "1"
    config.option.loadscopereorder = False  # xdist would start with the files that have the most tests
    # With the default of 700, the collector traverses the objects of a simulated cluster again and again.
    gc.set_threshold(50_000)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """With ZKVTEST_CI set, fail a test that would skip because a program such as etcd is not installed."""
    report = yield
    if os.environ.get("ZKVTEST_CI") and report.skipped and "(apt install " in str(report.longrepr):
        report.outcome, report.longrepr = "failed", f"CI must not skip this test: {report.longrepr[-1]}"
    return report


def selected_tiers():
    """Return the tiers that ZKVTEST_TIERS lists, or all if ZKVTEST_FULL is set.

    With neither, everything but the slow tier runs, so that `pytest FILE` works for any file.
    """
    if os.environ.get("ZKVTEST_FULL"):
        return ["default", "extended", "slow"]
    return os.environ.get("ZKVTEST_TIERS", "default extended").split()


def pytest_ignore_collect(collection_path, config):
    """Do not import a file that has no test of the selected tiers, because every worker would."""
    if not collection_path.match("test_*.py") or not collection_path.is_relative_to(config.rootpath):
        return None
    file = collection_path.relative_to(config.rootpath).as_posix()
    possible = {"slow", "extended" if is_extended(file) else "default"}
    if any(test.startswith(f"{file}::") for test in EXTENDED):
        possible.add("extended")
    return possible.isdisjoint(selected_tiers()) or None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Keep the tests of the selected tiers, and put the long files first."""
    tiers = selected_tiers()
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in tiers])
    items[:] = sorted((item for item in items if tier_of(item) in tiers), key=rank_of)


def is_extended(test):
    return test.startswith(EXTENDED) and not test.startswith(QUICK)


def rank_of(item):
    return next((rank for rank, path in enumerate(FIRST) if item.nodeid.startswith(path)), len(FIRST))


def tier_of(item):
    if item.get_closest_marker("slow"):
        return "slow"
    return "extended" if is_extended(item.nodeid) else "default"
