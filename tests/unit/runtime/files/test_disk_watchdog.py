"""The watchdog notices syncs that hang or stay slow, and blames the disk for nothing else."""

import logging

import pytest

from zkv.core.stalls import STALL_MS
from zkv.runtime.files import disk_watchdog
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.manager.state_ownership import SoleOwnership
from zkv.runtime.wal.writer import WalWriter


class Watched:
    """A watchdog without its thread, on a clock that the test advances."""

    def __init__(self, monkeypatch):
        self.now_ms, self.longest_ms = 0.0, 0
        monkeypatch.setattr(disk_watchdog, "now_ms", lambda: self.now_ms)
        self.watchdog = DiskWatchdog(logging.getLogger("zkv.node"), "the WAL", "writes are at risk")

    def run(self, seconds):
        for _ in range(seconds):
            self.now_ms += 1000
            self.watchdog.observe(self.now_ms)
            self.longest_ms = max(self.longest_ms, self.watchdog.slow_ms)


@pytest.fixture
def disk(monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    return Watched(monkeypatch)


@pytest.mark.parametrize("timer", ["event_loop", "writes", "background"])
def test_hang_is_logged_every_ten_seconds_and_when_it_ends(disk, caplog, timer):
    with getattr(disk.watchdog, timer):
        disk.run(30)
        assert [record.levelname for record in caplog.records] == ["WARNING"] * 3
    disk.run(3)
    assert (disk.watchdog.slow_ms, caplog.records[-1].levelname) == (0, "INFO")


def test_slow_syncs_add_up_although_writes_are_fast(disk):
    for _ in range(3):
        with disk.watchdog.background:
            disk.run(2)
        with disk.watchdog.writes:
            pass
        disk.run(1)
    assert disk.watchdog.slow_ms == 9000


def test_one_slow_sync_and_a_pause_of_the_process_are_no_stall(disk):
    with disk.watchdog.background:
        disk.run(2)
    disk.run(3)
    with disk.watchdog.background:
        disk.now_ms += 60_000
        disk.run(1)
    disk.run(3)
    assert 0 < disk.longest_ms < STALL_MS


def test_hanging_write_of_the_managers_state_is_logged(disk, caplog, monkeypatch, tmp_path):
    monkeypatch.setattr(DiskWatchdog, "start", lambda self: None)
    ownership = SoleOwnership(str(tmp_path))
    disk.watchdog = ownership._watchdog
    monkeypatch.setattr(ownership._store, "swap", lambda version, pages: disk.run(3) or version + 1)
    ownership.begin(lambda pages, now_ms: None, [1, 2], 0.0)
    ownership.close()
    assert [(record.name, record.levelname) for record in caplog.records] == [("zkv.manager", "WARNING")]


@pytest.mark.parametrize("durability", ["process", "disk"])
def test_hanging_sync_of_a_wal_logs_that_it_delays_a_stop(disk, caplog, tmp_path, durability):
    wal = WalWriter(tmp_path, durability=durability)
    disk.watchdog = wal.watchdog
    with wal.watchdog.event_loop:
        disk.run(2)
    wal.close()
    assert " stop " in caplog.records[-1].getMessage()
