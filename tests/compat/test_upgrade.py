"""A running cluster of a release is upgraded process by process, under load from clients of both releases."""

import itertools
import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.compat import releases
from tests.process.support import WAIT_S, command, environment, eventually, succeed
from zkv import Client, __version__
from zkv.core import features

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(
        not all(map(releases.is_available, releases.UPGRADABLE)), reason="needs git history and click 8.4"
    ),
]

LAYOUTS = {
    "two copies": ["--rep=2"],
    "three copies, synced": ["--rep=3", "--durability=disk"],
    "one copy in memory": ["--rep=1", "--durability=none"],
}
IN_EVERY_CI_RUN = (releases.LAST, "two copies")
CASES = [
    pytest.param(*case, marks=pytest.mark.every_commit if case == IN_EVERY_CI_RUN else pytest.mark.slow)
    for case in itertools.product(releases.UPGRADABLE, LAYOUTS)
]


def launch(installation, *arguments):
    env = environment(PYTHONPATH=str(installation))
    done = subprocess.run(command("launch", *arguments), env=env, capture_output=True, text=True, timeout=10 * WAIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


def start_load(stack, installation, manager, *arguments):
    program = [sys.executable, "-P", Path(__file__).with_name("upgrade_load.py"), manager, *arguments]
    env = environment(PYTHONPATH=str(installation))
    load = stack.enter_context(
        subprocess.Popen(program, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )
    assert load.stdout.readline() == "started\n"
    return load


def assert_nothing_lost(manager, reports, with_transactions):
    with Client(manager, timeout_s=WAIT_S) as kv:
        for prefix, report in reports.items():
            numbers = list(range(report["rounds"]))
            assert kv.mget([f"{prefix}:{number}" for number in numbers]) == numbers
            assert kv.get(f"{prefix}:count") == len(numbers)
            if with_transactions:
                assert kv.mget([f"{prefix}:debit", f"{prefix}:credit"]) == [-len(numbers), len(numbers)]
                assert list(kv.deque(f"{prefix}:rounds")) == numbers
                assert kv.queue(prefix).counts()["ready"] == len(numbers)


@pytest.mark.parametrize(("release", "layout"), CASES)
def test_rolling_upgrade_fails_no_call_and_loses_no_write(tmp_path, tmp_path_factory, release, layout):
    version, flags = releases.UPGRADABLE[release], LAYOUTS[layout]
    # Not in tmp_path, where the check for leftovers would take the package `state` for a manager's directory.
    old, installed = (releases.extract(release, tmp_path_factory.mktemp(name)) for name in ("old", "installed"))
    extra_load = [] if version == "0.1.0" else ["transactions"]
    run_dir = f"--run-dir={tmp_path / 'run'}"

    def manager():
        return json.loads(launch(installed, "status", "--json", run_dir))["manager"]["endpoint"]

    with ExitStack() as stack:
        launch(installed, "start", "--nodes=3", "--shards=64", "--port=0", "--detach", run_dir, *flags)
        stack.callback(launch, installed, "stop", "--yes", run_dir)
        loads = {
            "old": start_load(stack, old, manager(), "old", *extra_load),
            "new": start_load(stack, releases.ROOT, manager(), "new", *extra_load),
        }

        shutil.rmtree(installed / "zkv")  # as pip replaces a package
        shutil.copytree(releases.ROOT / "zkv", installed / "zkv")
        result = json.loads(launch(installed, "upgrade", "--json", run_dir))

        reports = {prefix: json.loads(load.communicate(timeout=WAIT_S)[0]) for prefix, load in loads.items()}
        print(reports)  # noqa: T201  # shown with pytest -s
        assert [(report["version"], report["errors"]) for report in reports.values()] == [
            (version, []),
            (__version__, []),
        ]
        assert result["restarted"] == ["manager", "server1", "server2", "server3"]
        assert result["features"]["enabled"] == sorted(features.SUPPORTED)
        status = json.loads(succeed("admin", "status", "--json", f"--manager={manager()}"))
        assert {status["version"], *(node["version"] for node in status["nodes"])} == {__version__}
        assert_nothing_lost(manager(), reports, bool(extra_load))

        if "--durability=none" not in flags:
            formats = list(tmp_path.glob("run/data/server*/format"))
            eventually(
                lambda: [file.read_text().split()[-1] for file in formats] == ["3"] * 3, "the WALs are converted"
            )
            launch(installed, "stop", run_dir)
            launch(installed, "start", "--port=0", "--detach", run_dir)
            assert_nothing_lost(manager(), reports, bool(extra_load))
