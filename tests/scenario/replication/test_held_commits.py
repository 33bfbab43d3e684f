"""Tests that a node takes part in no commit while its WAL cannot log one (SAFETY 34, 70)."""

from contextlib import contextmanager

import pytest

from tests.scenario.harness import Bench, S, T
from zkv.core.node.storage.wal_buffer import DiskStatus


@contextmanager
def holding_commits(bench, pid):
    wal = bench.node(pid).state.wal
    before, wal.disk = wal.disk, DiskStatus(holds_commits=True)
    yield
    wal.disk = before


def test_backup_acknowledges_no_batch_until_its_wal_works_again():
    bench = Bench(s="PB", t="PB")
    with holding_commits(bench, "B"):
        write = bench.put("P", [S, T], ["one", "two"])
        bench.advance(150)
        assert write.status == "UNANSWERED"
    bench.advance(300)
    assert (write.status, bench.held_by("B", S)[1]) == ("OK", "one")


@pytest.mark.parametrize("pid", ["B", "C"])
def test_takeover_waits_for_the_wal_of_the_new_primary_and_of_its_backup(pid):
    bench = Bench(s="PBC", t="BC")
    bench.drop("*", "P", "ACK")
    bench.put("P", S, "one")
    with holding_commits(bench, pid):
        bench.fail_over("P", s="BC")
        bench.advance(100)
        assert bench.active("s") == ""
    bench.advance(200)
    assert bench.get("B", S).value == "one"
