"""The restore points of a directory, and what `zkv admin points` and `zkv admin verify` say about them."""

import json
import os

import pytest
from click.testing import CliRunner

from zkv.cli.commands.datadir import verify
from zkv.cli.commands.points import points
from zkv.data.backups.directory import ALWAYS_LISTED, BackupDirectory, Written
from zkv.data.backups.file_names import name_of, utc_of
from zkv.data.backups.points import last_before, restore_points
from zkv.data.format import BadDump, DumpWriter, Head
from zkv.text.cluster import local_time

START_MS = 1_767_225_600_000
SCHEDULE = "51c7e0a4"


def create(directory, count, *, every_ms=5000, chain=720):
    """Create empty files with the names of a schedule's backups, from number 1."""
    files = []
    for index in range(count):
        utc = utc_of(START_MS + 250 + index * every_ms, is_link=True)
        name = name_of(index + 1, utc, 7, 0, 10 + index, 2048, SCHEDULE, parent=index if index % chain else None)
        files.append(directory / name)
        files[-1].touch()
    return files


def listed(*arguments):
    result = CliRunner().invoke(points, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0
    return result.stdout


def test_point_has_the_files_of_its_chain_and_only_dumps_end_in_zkv(tmp_path):
    files = create(tmp_path, 5, chain=3)
    assert [point.files for point in restore_points(tmp_path)] == [
        files[:1],
        files[:2],
        files[:3],
        files[3:4],
        files[3:],
    ]
    assert sorted(tmp_path.glob("*.zkv")) == [files[0], files[3]]


@pytest.mark.parametrize(("offset_ms", "number"), [(249, None), (250, 1), (5249, 1), (5250, 2), (10**9, 3)])
def test_last_point_before_a_date_is_found_to_the_millisecond(tmp_path, offset_ms, number):
    create(tmp_path, 3)
    point = last_before(restore_points(tmp_path), START_MS + offset_ms)
    assert (point and point.number) == number


def test_date_with_whole_seconds_is_never_earlier_than_the_cut(tmp_path):
    file = tmp_path / name_of(1, utc_of(START_MS + 400, is_link=False), 7, 0, 1, 1)
    file.touch()
    assert restore_points(tmp_path)[0].date_ms == START_MS + 1000
    os.utime(file, ns=(0, (START_MS + 400) * 10**6))
    assert restore_points(tmp_path)[0].date_ms == START_MS + 400


def test_point_after_a_missing_link_is_chosen_and_refused_instead_of_an_older_one(tmp_path):
    create(tmp_path, 4)[1].unlink()
    point = last_before(restore_points(tmp_path), START_MS + 10**6)
    with pytest.raises(BadDump, match="zkv-000002-"):
        point.files  # noqa: B018
    assert listed(tmp_path).count("UNUSABLE: number 2 is missing") == 2


def test_list_of_a_day_is_short_and_its_json_is_complete(tmp_path):
    files = create(tmp_path, 1440, every_ms=60_000, chain=60)
    files[99].with_name(files[99].name + ".protected").touch()
    rows = [line.split() for line in listed(tmp_path).splitlines()]
    shown = [int(row[0]) for row in rows[2:-2]]
    assert shown == sorted([*range(1, 1440, 60), 100, *range(1431, 1441)])
    assert len(listed(tmp_path, "--all").splitlines()) == 1444
    found = json.loads(listed(tmp_path, "--json", "--to", local_time(START_MS + 250 + 99 * 60_000)))["points"]
    assert [point["file"] for point in found] == list(map(str, files[:100]))
    assert (found[-1]["parent"], found[-1]["keys"], found[-1]["protected"]) == (99, 109, True)


def write_empty_dump(sink):
    writer = DumpWriter(sink)
    writer.head(Head(7, 1, START_MS, "test"))
    writer.end(0, 1, 0)
    writer.foot()
    return Written(0, START_MS)


def test_large_directory_is_listed_again_only_when_another_process_has_added_a_backup(tmp_path, monkeypatch):
    count = len(create(tmp_path, ALWAYS_LISTED + 1))
    first, second = BackupDirectory(tmp_path), BackupDirectory(tmp_path)
    listings, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listings.append(path) or scandir(path))
    monkeypatch.setattr("zkv.data.backups.directory.to_protect", lambda *_, **__: [])
    seen = []
    for directory in (first, first, first, second, first):
        with directory.locked():
            seen.append((directory.add(write_empty_dump, SCHEDULE).backup.number - count, len(listings)))
    assert seen == [(1, 1), (2, 1), (3, 1), (4, 2), (5, 3)]


@pytest.mark.parametrize("has_point", [True, False])
def test_verify_names_a_truncated_undo_file_in_a_directory(tmp_path, has_point):
    undo = tmp_path / "zkv-undo-20260101T000000Z-0123abcd-all.undo"
    for file in [undo, *create(tmp_path, int(has_point))]:
        with file.open("wb") as sink:
            write_empty_dump(sink)
    intact = CliRunner().invoke(verify, [str(tmp_path)])
    assert (intact.exit_code, intact.stdout.splitlines()[0]) == (0, "Intact undo files: 1 of 1.")
    os.truncate(undo, undo.stat().st_size - 1)
    truncated = CliRunner().invoke(verify, [str(tmp_path), "--json"])
    result = json.loads(truncated.stdout)
    assert (truncated.exit_code, result["ok"], result["broken_points"]) == (1, False, [])
    assert [fault.split(":")[0] for fault in result["faults"]] == [undo.name]
