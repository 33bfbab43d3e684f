"""The switch to a cluster with another number of shards can be interrupted anywhere (SAFETY 73)."""

import os
from contextlib import closing, suppress
from functools import partial
from itertools import count

import pytest

from zkv.errors import SettingError
from zkv.launcher.files import switch
from zkv.launcher.files.datadir import previous_cluster
from zkv.launcher.files.dir_lock import DirectoryLock

FILES = "manager/state", "server1/wal", "server2/wal", "plan.json"


class Killed(BaseException):
    pass


def prepare(data_dir):
    for directory, text in ((data_dir, "old"), (data_dir / switch.NEW_DIR, "new")):
        for name in FILES:
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)
    (data_dir / "secret").write_text("kept")


def clusters_in(data_dir):
    return {(data_dir / name).read_text() if (data_dir / name).exists() else None for name in FILES}


def switch_until(last_step, data_dir):
    """Switch, but change no file after so many steps. Return whether they were enough."""
    steps = count()

    def step(function, *arguments, **options):
        if next(steps) >= last_step:
            raise Killed
        return function(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        for name in ("replace", "mkdir", "unlink", "rmdir"):
            patch.setattr(os, name, partial(step, getattr(os, name)))
        switch.decide(data_dir)
        switch.settle(data_dir)
        return True
    return False


def test_rule_73_kill_at_any_step_leaves_one_whole_cluster(tmp_path):
    outcomes = []
    for last_step in count():
        prepare(data_dir := tmp_path / str(last_step))
        is_complete = switch_until(last_step, data_dir)
        if len(clusters_in(data_dir)) > 1:
            with pytest.raises(SettingError):
                previous_cluster(str(data_dir))
        switch.recover(data_dir)
        assert clusters_in(data_dir) in ({"old"}, {"new"})
        assert (data_dir / "secret").exists()
        assert not (data_dir / switch.WORK_DIR).exists()
        outcomes += clusters_in(data_dir)
        if is_complete:
            break
    assert outcomes == sorted(outcomes, reverse=True)
    assert set(outcomes) == {"old", "new"}
    assert "old" in clusters_in(data_dir / switch.REPLACED_DIR)


def test_switch_that_has_begun_is_completed_even_without_its_marker(tmp_path):
    prepare(tmp_path)
    switch.decide(tmp_path)
    (tmp_path / "manager").rename(tmp_path / switch.REPLACED_DIR / "manager")
    (tmp_path / "plan.json").unlink()
    switch.recover(tmp_path)
    assert clusters_in(tmp_path) == {"new"}


def test_second_start_does_not_abandon_a_running_change(tmp_path):
    prepare(tmp_path)
    with closing(DirectoryLock(tmp_path)) as lock:
        lock.take()
        with pytest.raises(SettingError):
            switch.recover(tmp_path)
    assert clusters_in(tmp_path / switch.NEW_DIR) == {"new"}
