"""The plan of release 0.1 survives the conversion of its nodes, and its other launcher files are read."""

import errno
import json
import os
from contextlib import closing
from itertools import count

import pytest

from tests.compat.support import copy_of
from tests.support.interruptions import FailingFiles, files_below, interrupted
from zkv.errors import LaunchError, UsageError
from zkv.launcher.files.data_check import node_directories
from zkv.launcher.files.datadir import open_data_dir, previous_cluster
from zkv.launcher.files.dir_lock import DirectoryLock
from zkv.launcher.files.last_start import LastStart, read_last_start
from zkv.launcher.files.resume import Options
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.files.spec_builder import build_spec
from zkv.migrations.node_directories import convert_node_directory
from zkv.migrations.plans import convert_plan


@pytest.fixture
def copies(tmp_path):
    """Yields copies of the data directory of release 0.1."""
    return (copy_of("af4916d", "run", tmp_path / str(number)) / "data" for number in count())


def open_for_start(data, **options):
    built = build_spec(Options(**options), run_dir=str(data.parent), data_dir=str(data), default_port=0)
    with open_data_dir(built.spec):
        pass


def convert_only_the_plan(data):
    convert_plan(data / "plan.json", lambda: [data / "server2"])


def test_start_that_ends_after_its_nodes_were_converted_keeps_the_plan(copies):
    data = next(copies)
    before = previous_cluster(str(data))
    assert (before["zones"], before["weights"], before["secure"]) == (("a", "b", "c"), (1, 1, 2), True)
    open_for_start(data)
    for node in node_directories(data):
        convert_node_directory(node)
        assert previous_cluster(str(data)) == before


def test_conversion_that_is_interrupted_at_any_step_keeps_the_plan_and_is_completed(copies):
    data = next(copies)
    before = previous_cluster(str(data))
    expected = json.loads((data / "plan.json").read_bytes()) | {"version": 2, "formed": True}
    for data in interrupted(copies.__next__, convert_only_the_plan):
        assert previous_cluster(str(data)) == before
        open_for_start(data)
        assert json.loads((data / "plan.json").read_bytes()) == expected


@pytest.mark.parametrize(("code", "remedy"), [(errno.ENOSPC, "free some space"), (errno.EROFS, "writable")])
@pytest.mark.parametrize("steps", range(3))
def test_disk_that_fails_gives_the_cause_and_the_remedy(copies, steps, code, remedy):
    data = next(copies)
    before = (data / "plan.json").read_bytes()
    failing = FailingFiles(steps, OSError(code, os.strerror(code)))
    with failing.installed(), pytest.raises(UsageError, match=f"plan.json.*{os.strerror(code)}.*{remedy}"):
        convert_only_the_plan(data)
    assert (data / "plan.json").read_bytes() == before


@pytest.mark.parametrize("reason", ["in use", "other settings"])
def test_refused_start_leaves_the_directory_untouched(copies, reason):
    data = next(copies)
    with closing(DirectoryLock(data)) as lock:
        lock.take()
        before = files_below(data)
        if reason != "in use":
            lock.close()
        with pytest.raises(LaunchError):
            open_for_start(data, settings={} if reason == "in use" else {"shards": 16})
    assert files_below(data) == before


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"data_dir": None}, LastStart(in_memory=True)),
        ({"data_dir": "/srv/zkv"}, LastStart(data_dir="/srv/zkv")),
        ({"version": 1}, LastStart(used_default=True)),
        ({"version": 1, "in_memory": True}, LastStart(in_memory=True)),
    ],
)
def test_old_record_of_the_last_start_is_read_and_not_changed(tmp_path, stored, expected):
    file = tmp_path / "last-start.json"
    file.write_text(json.dumps(stored))
    assert read_last_start(RunDir(tmp_path)) == expected
    assert json.loads(file.read_text()) == stored
