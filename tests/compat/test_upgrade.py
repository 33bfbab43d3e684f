"""A running cluster of the last release is upgraded process by process, under load from clients of both releases."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.compat import releases
from tests.process.support import WAIT_S, command, environment, succeed
from zkv import Client, __version__

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not releases.is_available(releases.LAST), reason="needs git history"),
]

LAYOUTS = {
    "two copies": ["--rep=2"],
    "three copies, synced": ["--rep=3", "--durability=disk"],
    "one copy in memory": ["--rep=1", "--durability=none"],
}
CASES = [
    pytest.param(layout, marks=pytest.mark.every_commit if layout == "two copies" else pytest.mark.slow)
    for layout in LAYOUTS
]


def launch(installation, *arguments):
    env = environment(PYTHONPATH=str(installation))
    done = subprocess.run(command("launch", *arguments), env=env, capture_output=True, text=True, timeout=10 * WAIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


def start_load(stack, installation, manager, prefix):
    program = [sys.executable, "-P", Path(__file__).with_name("upgrade_load.py"), manager, prefix]
    env = environment(PYTHONPATH=str(installation))
    load = stack.enter_context(
        subprocess.Popen(program, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )
    assert load.stdout.readline() == "started\n"
    return load


def assert_nothing_lost(manager, reports):
    with Client(manager, timeout_s=WAIT_S) as kv:
        for prefix, report in reports.items():
            numbers = list(range(report["rounds"]))
            assert kv.mget([f"{prefix}:{number}" for number in numbers]) == numbers
            assert kv.get(f"{prefix}:count") == len(numbers)
            assert kv.mget([f"{prefix}:debit", f"{prefix}:credit"]) == [-len(numbers), len(numbers)]
            assert list(kv.deque(f"{prefix}:rounds")) == numbers
            assert kv.queue(prefix).counts()["ready"] == len(numbers)
        assert reports["new"]["flushed"] == 1
        assert "upgrade the client to zkv 0.8" in reports["old"]["flushed"]
        assert (kv.exists("new:watched"), kv.exists("old:watched")) == (False, True)


@pytest.mark.parametrize("layout", CASES)
def test_rolling_upgrade_fails_no_call_and_loses_no_write(tmp_path, tmp_path_factory, layout):
    flags = LAYOUTS[layout]
    # Not in tmp_path, where the check for leftovers would take the package `state` for a manager's directory.
    old, installed = (releases.extract(releases.LAST, tmp_path_factory.mktemp(name)) for name in ("old", "installed"))
    run_dir = f"--run-dir={tmp_path / 'run'}"

    def manager():
        return json.loads(launch(installed, "status", "--json", run_dir))["manager"]["endpoint"]

    with ExitStack() as stack:
        launch(installed, "start", "--nodes=3", "--shards=64", "--port=0", "--detach", run_dir, *flags)
        stack.callback(launch, installed, "stop", "--yes", run_dir)
        loads = {
            "old": start_load(stack, old, manager(), "old"),
            "new": start_load(stack, releases.ROOT, manager(), "new"),
        }

        shutil.rmtree(installed / "zkv")  # as pip replaces a package
        shutil.copytree(releases.ROOT / "zkv", installed / "zkv")
        result = json.loads(launch(installed, "upgrade", "--json", run_dir))

        reports = {prefix: json.loads(load.communicate(timeout=WAIT_S)[0]) for prefix, load in loads.items()}
        print(reports)  # noqa: T201  # shown with pytest -s
        assert [(report["version"], report["errors"]) for report in reports.values()] == [
            (releases.LAST_VERSION, []),
            (__version__, []),
        ]
        assert result["restarted"] == ["manager", "server1", "server2", "server3"]
        status = json.loads(succeed("admin", "status", "--json", f"--manager={manager()}"))
        assert {status["version"], *(node["version"] for node in status["nodes"])} == {__version__}
        assert_nothing_lost(manager(), reports)

        if "--durability=none" not in flags:
            launch(installed, "stop", run_dir)
            launch(installed, "start", "--port=0", "--detach", run_dir)
            assert_nothing_lost(manager(), reports)
