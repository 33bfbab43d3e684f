"""The chaos test records the reads that clients answer from their caches, and notices if they are stale."""

from __future__ import annotations

import time
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import Any

import pytest

from tests.chaos import cached_reads, check
from tests.chaos.processes import WorkerJob, WorkerPool
from tests.chaos.recorder import HITS, Recorder, RecordingClient, value_of
from tests.process.support import eventually
from zkv.client.transactions.commit import TransactionAttempt

pytestmark = pytest.mark.process

SHARDS = 4
KEY = "plain-0000-cached0"


@pytest.fixture
def records(tmp_path: Path) -> Path:
    return tmp_path / "records"


def kinds_of_violations(directory: Path) -> list[str]:
    site = check.ClusterRecords(directory, SHARDS, evicts=False)
    notes = check.read_global_records(site)
    groups = (check.GroupChecker(group, site, notes).check() for group in check.groups_of(site))
    return [violation.kind for found in (notes, *groups) for violation in found.violations]


def finish_without_versions(attempt, shards, finish=TransactionAttempt._finish_participants):
    return dict.fromkeys((yield from finish(attempt, shards)))


def test_atomic_put_that_did_not_learn_its_version_is_still_checked(
    steady_cluster: Any, records: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TransactionAttempt, "_finish_participants", finish_without_versions)
    manager, recorder = steady_cluster(1, 1, shards=SHARDS).manager, Recorder(records, "client", time.monotonic_ns())
    keys = [f"plain-0000-cached{number}" for number in range(1, 9)]
    with RecordingClient(manager, recorder) as kv:
        kv.mput(dict.fromkeys(keys, value_of("old")))
        for name in ("never read", "read"):
            items, start_ms = dict.fromkeys(keys, value_of(name)), recorder.now_ms()
            recorder.record_atomic_puts(items, start_ms, results := kv.mput(items, atomic=True))
        inexact = {key: [put] for key, put in zip(keys, results, strict=True) if put.version < kv.entry(key).version}
        key, unknown = inexact.popitem()
        recorder.close()
        assert kinds_of_violations(records) == []

        items = {key: value_of("acknowledged too early")}
        recorder.record_atomic_puts(items, recorder.now_ms(), unknown)
        kv.get(key)
        kv.mput(items, atomic=True)
        kv.get(key)
    recorder.close()
    assert kinds_of_violations(records) == ["stale-read"]


def test_hit_is_recorded_and_is_a_violation_only_if_it_is_stale(steady_cluster: Any, records: Path) -> None:
    manager, recorder = steady_cluster(1, 1, shards=SHARDS).manager, Recorder(records, "client", time.monotonic_ns())
    with ExitStack() as stack:
        reader = stack.enter_context(RecordingClient(manager, recorder, read="cached"))
        writer = stack.enter_context(RecordingClient(manager, recorder))

        def read() -> Any:
            with recorder.recording_hits(recorder.now_ms()):
                return reader.get(KEY)

        def is_hit() -> bool:
            return read() == read() == value_of("old") and recorder.counts[HITS] > 0

        items, start_ms = {KEY: value_of("old")}, recorder.now_ms()
        recorder.record_atomic_puts(items, start_ms, writer.mput(items, atomic=True))
        eventually(is_hit, "the key is cached")
        recorder.close()
        assert kinds_of_violations(records) == []

        reader._connection.cache.entries[KEY].lease.until_ms = inf  # as if the reader's clock had stopped
        writer.put(KEY, value_of("new"))
        assert read() == value_of("old")
        writer.get(KEY)
    recorder.close()
    assert kinds_of_violations(records) == ["stale-read"]


@pytest.mark.slow
def test_both_workers_run_without_violations_while_they_are_paused(local_cluster: Any, records: Path) -> None:
    manager, began_ns = local_cluster(1, 1, shards=SHARDS).manager, time.monotonic_ns()
    with WorkerPool() as pool:
        for name, kind in cached_reads.WORKERS.items():
            pool.start(kind, WorkerJob(name, manager, records, began_ns, 1, 10.0, {}))
        pool.wait_ready()
        pauses = cached_reads.ReaderPauses(pool, began_ns, seed=1)
        while len(pauses.log) < 2:
            pauses.step()
            time.sleep(0.05)
        pauses.end_faults()
        reports = pool.stop(list(cached_reads.WORKERS))
    assert [report.failure for report in reports] == ["", ""]
    assert all(report.counts["cached get"] for report in reports)
    assert kinds_of_violations(records) == []


@pytest.mark.parametrize(("hits", "seconds", "violations"), [(0, 1800, 1), (1, 1800, 0), (0, 30, 0)])
def test_long_test_fails_if_a_worker_has_no_hits(hits: int, seconds: float, violations: int) -> None:
    assert len(cached_reads.check_hits({"one": 5, "other": hits}, seconds)) == violations
