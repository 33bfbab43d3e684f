"""What the manager keeps and shows about automatic backups."""

import pytest

from tests.unit.core.manager.harness import CLUSTER, ManagerHarness
from zkv.core.backups import TEXT_LIMIT, BackupReport, GoodBackup
from zkv.core.manager.admin.backup_reports import SCHEDULES_KEPT, BackupReports
from zkv.core.manager.effects import Persist
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.state.pages import StatePages
from zkv.core.protocol import wire
from zkv.text.backups import backup_lines

HOUR_MS = 3_600_000
STARTED = BackupReport("hourly", "/backups", 3600.0)
GOOD = STARTED._replace(good=GoodBackup("first.zkv", 40_000, 12, 2048, 30.0))


def send(harness, report, cluster=CLUSTER, **changes):
    body = ["report-backup", report.to_wire() | {"cluster": cluster} | changes]
    return harness.step([harness.frame(wire.ADMIN, "F", body, cluster=0)])


def shown(harness):
    return harness.manager.status()["backups"]


def test_age_keeps_growing_after_a_restart_of_the_manager_without_further_reports():
    harness = ManagerHarness()
    send(harness, GOOD._replace(error="disk full"))
    (before,) = shown(harness)
    pages = StatePages({}).write([Persist(None, harness.disk)])
    assert StatePages(pages).stored.backups == harness.disk.backups
    harness.start_manager(2)
    harness.run(5000)
    (after,) = shown(harness)
    assert after.pop("age_s") == pytest.approx(before.pop("age_s") + 5, abs=0.2)
    assert after == before


def test_jump_of_the_wall_clock_does_not_change_the_age():
    harness = ManagerHarness()
    send(harness, GOOD)
    before = shown(harness)
    harness.manager.step([], harness.now_ms, wall_ms=1000 * HOUR_MS)
    assert shown(harness) == before


def test_repeated_report_is_neither_stored_nor_logged_again():
    harness = ManagerHarness()
    failed = GOOD._replace(error="disk full")
    later = GOOD._replace(good=GOOD.good._replace(file="second.zkv"))
    reports = [STARTED, STARTED, GOOD, GOOD, failed, failed, GOOD, later]
    stored = [any(isinstance(effect, Persist) for effect in send(harness, report)) for report in reports]
    assert stored == [True, False, True, False, True, False, True, True]
    assert [event.kind for event in harness.events if "backup" in event.kind] == ["backup", "backup_failed", "backup"]


def frequent(file, started_ms, duration_s):
    return STARTED._replace(every_s=5.0, good=GoodBackup(file, started_ms, 12, 2048, duration_s))


def test_backups_every_five_seconds_are_all_shown_but_stored_twice_a_minute():
    harness = ManagerHarness()
    stored = []
    for number in range(13):
        effects = send(harness, frequent(f"{number}.zkv-increment", 5000 * number, 0.1))
        assert shown(harness)[0]["file"] == f"{number}.zkv-increment"
        stored += [number for effect in effects if isinstance(effect, Persist)]
    assert stored == [0, 6, 12]


def test_increments_are_not_overdue_while_a_full_dump_takes_as_long_as_the_last():
    reports = BackupReports((), EventLog(()))
    reports.record(frequent("1.zkv", 0, 300.0), 0)
    for number in (2, 3):
        reports.record(frequent(f"{number}.zkv-increment", HOUR_MS, 0.1), HOUR_MS)
    assert [reports.status(HOUR_MS + 1000 * age_s)[0]["overdue"] for age_s in (665, 666)] == [False, True]


def test_restarted_process_erases_neither_the_last_good_backup_nor_the_failure():
    harness = ManagerHarness()
    send(harness, GOOD._replace(error="disk full"))
    before = shown(harness)
    send(harness, STARTED, cluster=0)
    assert shown(harness) == before
    send(harness, STARTED._replace(directory="/other"))
    assert [(row["directory"], row["file"], row["error"]) for row in shown(harness)] == [("/other", None, None)]


@pytest.mark.parametrize("count", [1, 50])
def test_status_advises_a_dry_run_for_any_number_of_protected_backups(count):
    harness = ManagerHarness()
    send(harness, GOOD._replace(protected=count, newest_protected="full.zkv"))
    text = "\n".join(backup_lines(harness.manager.status()))
    assert "--dry-run" in text
    assert "NOT PROTECTED" not in text


def test_status_suggests_a_restore_of_the_protected_point():
    harness = ManagerHarness()
    send(harness, GOOD._replace(directory="/my backups", protected=2, newest_protected="zkv-000040-2027.zkv"))
    assert "`zkv admin restore '/my backups' --point 40 --dry-run`" in backup_lines(harness.manager.status())[-1]


def test_backup_of_another_cluster_is_not_shown():
    harness = ManagerHarness()
    assert harness.admin("report-backup", cluster=CLUSTER + 1, **GOOD.to_wire()) == {"cluster": CLUSTER}
    assert shown(harness) == []


@pytest.mark.parametrize(
    "changes", [{"name": 1}, {"every_s": float("nan")}, {"good": {}}, {"good": 3}, {"protected": -1}, {"error": None}]
)
def test_malformed_report_changes_nothing(changes):
    harness = ManagerHarness()
    send(harness, GOOD, **changes)
    assert shown(harness) == []


def test_schedules_and_texts_are_bounded_and_can_be_forgotten():
    harness = ManagerHarness()
    for number in range(2 * SCHEDULES_KEPT):
        send(harness, GOOD)
        send(harness, STARTED._replace(name=str(number), error="x" * 5000))
    assert len(shown(harness)) == SCHEDULES_KEPT
    assert {len(row["error"] or "") for row in shown(harness)} == {0, TEXT_LIMIT}
    assert harness.admin("forget-backups", name="hourly") == {"forgotten": ["/backups"]}
    assert len(harness.admin("forget-backups")["forgotten"]) == SCHEDULES_KEPT - 1
    assert (shown(harness), harness.disk.backups) == ([], ())


@pytest.mark.parametrize(
    ("report", "minutes", "is_overdue"),
    [
        (GOOD, 76, False),
        (GOOD, 77, True),
        (STARTED, 74, False),
        (STARTED, 76, True),
        (GOOD._replace(every_s=None), 10**6, False),
    ],
)
def test_backup_is_overdue_after_its_interval_and_a_grace(report, minutes, is_overdue):
    reports = BackupReports((), EventLog(()))
    reports.record(report, 0)
    status = {"backups": reports.status(minutes * 60_000)}
    assert status["backups"][0]["overdue"] is is_overdue
    assert any("OVERDUE" in line for line in backup_lines(status)) is is_overdue
