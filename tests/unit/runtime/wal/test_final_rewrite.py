"""A stopping node drops the history from a small WAL, and loses nothing if that does not succeed (SAFETY 34)."""

import errno
import os

import pytest

from tests.scenario.harness import Bench, enable_wal
from zkv.core.node.node import Node
from zkv.core.node.storage.stale_copies import StaleCopy
from zkv.core.node.wal.rewrite import session_rows
from zkv.core.protocol.messages import CopyReport
from zkv.core.shardmap import shard_of
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.wal import final_rewrite, writer
from zkv.runtime.wal.maintenance import Maintenance
from zkv.runtime.wal.writer import WalWriter

HISTORY_BYTES = 1_000_000
KEYS = {shard_of(key, 2): key for key in "abcdefgh"}


class StoppingNode:
    """A node whose two keys, one in each shard, have been overwritten many times."""

    def __init__(self, path):
        bench = Bench(s="P", t="P")
        self.node, self.wal = bench.node("P"), WalWriter(path)
        enable_wal(self.node)
        self.wal.begin(self.node.wal.segment_header())
        self.maintenance = Maintenance(self.wal, self.node.wal)
        for step in range(100):
            bench.put("P", [KEYS[step % 2]], [bytes(HISTORY_BYTES // 100)], watermark=step)
            self.maintenance.append_step()

    def restart(self):
        """Check that a stop and a start preserve the node's state, and return the bytes that were replayed."""
        self.maintenance.finish()
        self.wal.close()
        wal, other = WalWriter(self.wal.path), Node("P", self.node.boot + 1, "tcp://P:2", disk=True)
        other.wal.recover(wal.records(), 0.0, newest=wal.newest_header())
        wal.close()
        assert wal.previous.is_intact
        assert other.state.storage.store.tables == self.node.state.storage.store.tables
        assert other.state.storage.store.positions == self.node.state.storage.store.positions
        assert other.wal.held_segments() == self.node.wal.held_segments()
        assert session_rows(other.state) == session_rows(self.node.state)
        return wal.segments.size()


@pytest.fixture
def stopping(tmp_path, monkeypatch):
    monkeypatch.setattr(final_rewrite, "LIMIT_S", 600)
    monkeypatch.setattr(DiskWatchdog, "observe", lambda *_: None)
    stopping = StoppingNode(tmp_path)
    yield stopping
    stopping.wal.close()


def test_start_after_a_stop_replays_no_history(stopping):
    assert stopping.restart() < HISTORY_BYTES / 20
    assert not (stopping.wal.path / "00000001.wal").exists()


@pytest.mark.parametrize("limit", ["LIMIT_S", "MAX_LIVE_BYTES"])
def test_stop_beyond_a_limit_keeps_the_old_segments(stopping, monkeypatch, limit):
    monkeypatch.setattr(final_rewrite, limit, 0)
    assert stopping.restart() > HISTORY_BYTES


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
@pytest.mark.parametrize("successes", range(3))
def test_failed_rewrite_at_a_stop_leaves_a_complete_wal(stopping, monkeypatch, code, successes):
    write_to, allowed = stopping.wal._write_to, iter(range(successes))

    def write_or_tear(fd, content, **options):
        if next(allowed, None) is None:
            os.write(fd, content[:20])
            raise (writer.NoRoom if code == errno.ENOSPC else OSError)(code, os.strerror(code))
        write_to(fd, content, **options)

    monkeypatch.setattr(stopping.wal, "_write_to", write_or_tear)
    assert stopping.restart() > HISTORY_BYTES


def test_segments_of_a_copy_that_became_stale_in_the_last_step_are_kept_but_not_replayed(stopping):
    node, storage = stopping.node, stopping.node.state.storage
    storage.set_aside(StaleCopy(CopyReport(0, storage.store.positions[0], 2, 1, node.boot, 0, False, False), 1))
    node.wal.repeat_header()
    storage.clear_shards({0})
    assert stopping.restart() < HISTORY_BYTES / 20
    assert (stopping.wal.path / "00000001.wal").exists()
