"""The launcher neither removes nor overwrites files that may be a user's only copy."""

from zkv.launcher.files.resume import _write_placement
from zkv.launcher.files.rundir import RunDir


def test_stop_and_start_keep_data_and_backups_in_the_directory_for_state(tmp_path):
    run_dir = RunDir(tmp_path)
    run_dir.acquire()
    kept = [run_dir.state / name for name in ("server1/format", "manager/manager.sqlite", "backup.zkv")]
    for file in [*kept, run_dir.state / "manager.sqlite-wal"]:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    run_dir.release()
    run_dir.acquire()
    run_dir.release()
    assert {file for file in run_dir.state.rglob("*") if file.is_file()} == set(kept)


def test_recovered_placement_does_not_overwrite_an_edited_file(tmp_path):
    edited = _write_placement(tmp_path, "stored")
    edited.write_text("edited")
    (written,) = {_write_placement(tmp_path, "stored") for _ in range(2)}
    assert (edited.read_text(), written.read_text()) == ("edited", "stored")
