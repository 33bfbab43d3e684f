"""The chaos test (`python -m tests.chaos`): short real runs, outage statistics, and the checks of its records."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.chaos import check, history_export
from tests.chaos import recorder as records
from tests.chaos.bulk import BulkLoader
from tests.chaos.nemesis import Nemesis
from tests.chaos.outages import ALL, BASELINE, Calls, Fault, Slot, outages
from tests.chaos.processes import WorkerJob, WorkerPool
from tests.checkers.violations import Violation
from tests.process.support import STEADY, WAIT_S, environment, eventually
from tests.support.wording import check_wording
from zkv import LocalCluster
from zkv.core.shardmap import shard_of

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs Linux to inspect processes"),
]

SHARDS = 4
PLAIN, TTL, COUNT = "plain-0001-7", "ttl-0001-7", "count-0001-7"


def chaos_command(*arguments):
    return [sys.executable, "-m", "tests.chaos", *arguments]


@pytest.mark.slow
def test_ctrl_c_stops_chaos_test_and_writes_report_and_history(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    process = subprocess.Popen(
        chaos_command("--minutes", "5", "--per-s", "200", "--seed", "5", "--history", str(file)),
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    with process:
        assert process.stdout is not None
        while " 20 of 300 s" not in (line := process.stdout.readline()):
            assert line
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        output, errors = process.communicate(timeout=10 * WAIT_S)
    assert (process.returncode, errors) == (0, ""), output
    assert re.search(r"^ +0  \w", output, re.MULTILINE)  # the report, with its counts of violations
    for name in ("range", "hash", "deque", "sorted set", "queue"):  # each was used alone and in transactions
        assert re.search(rf"^{name} +[1-9][\d,]* +[1-9]", output, re.MULTILINE), output
    assert re.search(r"^[1-9][\d,]* entries added to streams, [1-9]", output, re.MULTILINE), output
    assert re.search(r"^[1-9][\d,]* transactions committed by 3 consumer groups", output, re.MULTILINE), output
    assert re.search(r"^[1-9][\d,]* calls of 96 callers", output, re.MULTILINE), output
    assert re.search(r"^[\d,]+ reads answered from the caches of clients", output, re.MULTILINE), output
    check_history([json.loads(line) for line in file.read_text().splitlines()])


@pytest.mark.slow
def test_unwritable_history_keeps_report_and_records(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    process = subprocess.Popen(
        chaos_command("--minutes", "0.1", "--json", "--history", str(tmp_path / "there" / "history")),
        env=environment(TMPDIR=str(tmp_path)),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    with process:
        eventually(lambda: list(tmp_path.glob("zkv-campaign-*")), "the chaos test has started")
        shutil.rmtree(tmp_path / "there")
        output, errors = process.communicate(timeout=10 * WAIT_S)
    assert (process.returncode, errors.count("\n")) == (3, 1), errors
    figures = json.loads(output)
    assert figures["history_error"] in errors
    assert list(figures["warehouse"]["types"]) == ["range", "hash", "deque", "sorted_set", "queue"]
    assert figures["gateways"]["audits"]
    assert list(Path(figures["records"]).iterdir())


def test_ctrl_c_does_not_end_a_worker_that_is_starting(local_cluster: Any, tmp_path: Path) -> None:
    with WorkerPool() as pool:
        pool.start(BulkLoader, WorkerJob("bulk", local_cluster(1, 1, shards=4).manager, tmp_path, 0, 0, 1.0, {}))
        pool.send_signal("bulk", signal.SIGINT)
        assert [report.failure for report in pool.stop(["bulk"])] == [""]


def test_recorder_leaves_out_the_steps_of_transactions(steady_cluster: Any, tmp_path: Path) -> None:
    recorder, keys = records.Recorder(tmp_path, "client", 0), [f"key{number}" for number in range(20)]
    with records.RecordingClient(steady_cluster(1, 1, shards=4).manager, recorder) as kv:
        kv.mput(dict.fromkeys(keys, 1), atomic=True)
        assert kv.get(keys[0]) == 1
    assert list(recorder.counts.elements()) == ["get"]


def check_history(lines: list[dict[str, Any]]) -> None:
    """Check that the lines have the documented fields, and that those suffice to check the order of versions."""
    described = history_export.__doc__
    fields = re.findall(r"^- `(\w+)`:", described, re.MULTILINE)
    assert lines
    assert all(list(line) == fields for line in lines)
    by_key = defaultdict(list)
    for line in lines:
        assert f"`{line['kind']}`" in described
        assert f"`{line['outcome']}`" in described
        if line["outcome"] == "ok" and line["kind"] != "get stale" and line["version"] is not None:
            by_key[line["key"]].append(line)
    assert by_key
    for key, done in by_key.items():
        for line in done:
            ended = [write["version"] for write in done if write["end_ms"] < line["begin_ms"]]
            assert line["value"] is None or line["version"] >= max(ended, default=0), (key, line)


def succeeded(longest_ms):
    return {Slot(number): Calls(took_ms) for number, took_ms in longest_ms.items()}


def test_outages_per_kind_count_only_isolated_faults() -> None:
    faults = [Fault(1000, "kill"), Fault(2500, "cut"), Fault(3000, "kill"), Fault(9000, "kill", was_healthy=False)]
    found = outages(faults, succeeded({50: 7.0, 100: 40.0, 199: 50.0, 200: 900.0, 260: 70.0, 905: 80.0}))
    no_failures = {"with_failures": 0, "failed_calls": 0}
    assert found["kill"] == {"faults": 3, "counted": 1, "p50_ms": 50, "p95_ms": 50, "max_ms": 50} | no_failures
    assert found["cut"] == {"faults": 1, "counted": 0, "p50_ms": None, "p95_ms": None, "max_ms": None} | no_failures
    assert (found[ALL]["faults"], found[ALL]["max_ms"]) == (4, 900)
    assert (found[BASELINE]["faults"], found[BASELINE]["max_ms"]) == (1, 7)


def test_call_in_flight_at_fault_counts_as_its_outage() -> None:
    found = outages([Fault(10_000, "kill")], succeeded({950: 2.0, 999: 640.0, 1010: 3.0}))
    assert (found["kill"]["max_ms"], found[BASELINE]["max_ms"]) == (640, 2)


def test_failed_calls_are_counted_and_their_timeout_is_no_outage() -> None:
    slots = succeeded({1000: 30.0, 2000: 70.0}) | {Slot(1000, has_failed=True): Calls(6000.0, failed=3)}
    found = outages([Fault(10_000, "kill"), Fault(20_000, "kill")], slots)
    for kind in ("kill", ALL):
        assert [found[kind][name] for name in ("counted", "with_failures", "failed_calls", "max_ms")] == [2, 1, 3, 70]


def test_fault_after_a_kill_is_not_isolated_until_the_cluster_has_healed() -> None:
    with LocalCluster(nodes=3, shards=4, **STEADY) as cluster:
        cluster.wait_healthy()
        nemesis = Nemesis(cluster, 1, name="main", kills_only=True)
        try:
            for count in (1, 2):
                nemesis._next_s = 0.0
                nemesis.step()
                assert len(nemesis.faults) == count
        finally:
            nemesis._link.close()
    assert [fault.was_healthy for fault in nemesis.faults] == [True, False]


# --- The checks ---------------------------------------------------------------------------------------------------


class Records:
    """Correct records of a small run: puts, a delete, a counter, an expiring key, a watch, a scan and a lock."""

    def __init__(self, directory: Path) -> None:
        self.site = check.ClusterRecords(directory, SHARDS, False)
        self.rows = {
            "put": self.row("put", PLAIN, 10, "v1", 5),
            "get": self.row("get", PLAIN, 20, "v1", 5),
            "cas": self.row("put", PLAIN, 30, "v2", 6, saw=[5]),
            "again": self.row("get", PLAIN, 40, "v2", 6),
            "delete": self.row("delete", PLAIN, 200, None, 9),
            "gone": self.row("get", PLAIN, 220, None, 9),
            "short": self.row("put", TTL, 10, "v3", 5, ttl_ms=2000.0),
            "ttl": self.row("get", TTL, 510, None, 5, there=True, left_ms=1500.0),
            "late": self.row("get", TTL, 9000, None, 8),
            "one": self.row("incr", COUNT, 10, 1, 5, result=1),
            "two": self.row("incr", COUNT, 30, 1, 6, result=2),
            "sum": self.row("get", COUNT, 50, 2, 6),
        }
        tokens = [0] * SHARDS
        self.notes: dict[str, dict[str, Any]] = {
            "begun": {"what": "watch", "stretch": "w", "prefix": "plain-", "versions": tokens, "at_ms": 0.0},
            "ended": {"what": "watched", "stretch": "w", "versions": [20] * SHARDS},
            "scan": {"what": "scan", "prefix": "", "start_ms": 60.0, "end_ms": 70.0, "seen": [PLAIN, COUNT]},
            "count": {"what": "count", "prefix": "plain-0001-", "start_ms": 60.0, "end_ms": 70.0, "count": 1},
            "wait": {"what": "waited", "keys": [PLAIN], "end_ms": 15.0},
            "lock": self.lock(1, 0, 50),
            "next": self.lock(2, 20, 90),
        }
        self.events = {
            version: records.EventRow("w", PLAIN, version, kind, value, 300.0)
            for version, kind, value in ((5, 0, "v1"), (6, 0, "v2"), (9, 1, None))
        }

    def row(self, kind: str, key: str, start_ms: float, value: Any, version: int, **more: Any) -> Any:
        usual: dict[str, Any] = {"existed": True, "stale": False, "saw": [], "result": None, "ttl_ms": 0.0}
        return records.OperationRow("c", kind, key, start_ms, value, start_ms + 5, "ok", version, **(usual | more))

    def lock(self, token: int, asked_ms: float, got_ms: float) -> dict[str, Any]:
        times = {"asked_ms": asked_ms, "got_ms": got_ms, "held_ms": got_ms + 30}
        return {"what": "lock", "name": "a", "token": token, **times}

    def change(self, what: str, **fields: Any) -> None:
        if what in self.notes:
            self.notes[what] = self.notes[what] | fields
        else:
            self.rows[what] = self.rows[what]._replace(**fields)

    def violations(self) -> list[Violation]:
        recorder = records.Recorder(self.site.directory, "c", 0)
        for row in self.rows.values():
            recorder.row(row)
        for note in self.notes.values():
            recorder.note(**note)
        for event in self.events.values():
            recorder.event(event)
        recorder.close()
        notes = check.read_global_records(self.site)
        found = [*notes.violations, *check.check_locks(notes.locks)]
        for group in ("plain-0001", "ttl-0001", "count-0001"):
            found += check.GroupChecker(group, self.site, notes).check().violations
        return found


@pytest.fixture
def run(tmp_path: Path) -> Records:
    return Records(tmp_path)


def test_checks_accept_correct_records(run: Records) -> None:
    assert run.violations() == []


CORRUPTIONS: dict[str, tuple[Callable[[Records], Any], str]] = {
    "lost-put": (lambda r: r.change("again", value="v1", version=5), "lost-write"),
    "put-applied-twice": (lambda r: r.change("again", value="v1", version=7), "duplicate-write"),
    "corrupt-value": (lambda r: r.change("get", value="damaged: b''"), "phantom-read"),
    "refused-put-read": (lambda r: r.change("put", outcome="not done"), "failed-write-applied"),
    "cas-skips-write": (lambda r: r.change("cas", saw=[3]), "lost-write"),
    "lost-increment": (lambda r: r.change("two", result=1), "lost-write"),
    "increment-counted-twice": (lambda r: r.change("sum", value=3), "duplicate-write"),
    "read-after-expiry": (lambda r: r.change("late", value="v3", version=5), "late-expiry"),
    "missing-before-expiry": (
        lambda r: r.rows.update(ttl=r.rows["late"]._replace(start_ms=100, end_ms=105)),
        "early-expiry",
    ),
    "ttl-too-long": (lambda r: r.change("ttl", left_ms=9500.0), "wrong-ttl"),
    "ttl-dropped": (lambda r: r.change("ttl", left_ms=-1.0), "wrong-ttl"),
    "event-missing": (lambda r: r.events.pop(6), "wrong-watch"),
    "event-with-wrong-value": (lambda r: r.events.update({6: r.events[6]._replace(value="v1")}), "wrong-watch"),
    "events-reordered": (lambda r: r.events.update({5: r.events.pop(6), 6: r.events.pop(5)}), "wrong-watch"),
    "event-repeated": (lambda r: r.events.update({7: r.events[6]}), "wrong-watch"),
    "watch-without-end": (lambda r: r.notes.pop("ended"), "wrong-watch"),
    "scan-misses-key": (lambda r: r.change("scan", seen=[COUNT]), "wrong-scan"),
    "scan-repeats-key": (lambda r: r.change("scan", seen=[PLAIN, PLAIN, COUNT]), "wrong-scan"),
    "scan-invents-key": (lambda r: r.change("scan", seen=["plain-0001-8", PLAIN, COUNT]), "wrong-scan"),
    "count-too-low": (lambda r: r.change("count", count=0), "wrong-scan"),
    "count-too-high": (lambda r: r.change("count", count=2), "wrong-scan"),
    "wait-returns-early": (lambda r: r.change("wait", end_ms=5.0), "phantom-read"),
    "lock-held-twice": (lambda r: r.change("next", got_ms=60.0), "wrong-lock"),
    "lock-token-repeated": (lambda r: r.change("next", token=1), "wrong-lock"),
}
"""Name -> (a function that corrupts the records, the kind of violation that it must cause)."""
CATEGORIES = {
    "lost-put": "lost",
    "cas-skips-write": "lost",
    "lost-increment": "lost",
    "missing-before-expiry": "lost",
    "read-after-expiry": "stale",
    "put-applied-twice": "doubled",
    "increment-counted-twice": "doubled",
}
"""The corruptions that the report does not count as "other"."""


@pytest.mark.parametrize("name", CORRUPTIONS)
def test_checks_detect_and_classify_corrupt_records(run: Records, name: str) -> None:
    corrupt, kind = CORRUPTIONS[name]
    assert len({shard_of(key, SHARDS) for key in (PLAIN, TTL, COUNT)}) > 1
    corrupt(run)
    found = [violation for violation in run.violations() if violation.kind == kind]
    assert found
    assert check.breach_of(found[0]) == CATEGORIES.get(name, check.OTHER)
    check_wording(found[0].message.partition("\n")[0])  # several checks share a kind


def test_violation_recorded_by_a_worker_keeps_its_kind(run: Records) -> None:
    records.Recorder(run.site.directory, "worker", 0).violation("lost-write", "details")
    (violation,) = run.violations()
    assert check.breach_of(violation) == "lost"
    assert violation.message.endswith("worker: details")
