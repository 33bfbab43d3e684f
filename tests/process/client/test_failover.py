"""Tests of every client method while primaries are killed and paused, and of errors when no replica is available."""

from __future__ import annotations

import pickle
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from tests.process.client.front_ends import FrontEnd, Script, ScriptCall, script_call
from tests.process.support import WAIT_S, eventually, with_growing_timeout
from tests.support.wording import raises
from zkv import Client, LocalCluster, PutResult, ShardUnavailable, TimedOut, ZkvError
from zkv.core.client.replies import RESULT_LOST
from zkv.core.protocol import wire
from zkv.core.shardmap import shard_of

pytestmark = pytest.mark.process

ROUNDS = 3
"""The number of rounds that every script completes between two faults."""

Check = Callable[[Client], None]
"""A function that checks the final state after the last fault."""


class FaultSequence:
    """Injects a sequence of faults while scripts run. Each fault follows once every script has made progress."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.stopped = threading.Event()
        self.rounds: dict[str, int] = {}

    def next_round(self, name: str) -> bool:
        """Count a round of the script `name`. Return False if the script should stop."""
        self.rounds[name] = self.rounds.get(name, -1) + 1
        return not self.stopped.is_set()

    def supervised(self, script: Script[Check]) -> Script[Check]:
        """Run a script, and stop injecting faults if it fails."""
        try:
            return (yield from script)
        except BaseException:
            self.stopped.set()
            raise

    @contextmanager
    def running(self, scripts: int) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            injecting = pool.submit(self._inject, scripts)
            try:
                yield
            finally:
                self.stopped.set()
                injecting.result()

    def _inject(self, scripts: int) -> None:
        try:
            with self.cluster.client(timeout_s=WAIT_S) as kv:
                eventually(lambda: len(self.rounds) == scripts, "all scripts have started")
                self._await_progress()
                self.cluster.kill(kv.locate("count"))
                self._await_progress()
                self.cluster.wait_healthy()  # with three replicas, one may be paused and another killed
                paused = kv.locate("log")
                self.cluster.pause(paused)
                self._await_progress()
                self.cluster.resume(paused)
                self._await_progress()
                self.cluster.kill(kv.locate("chain"))
                self._await_progress()
        finally:
            self.stopped.set()

    def _await_progress(self) -> None:
        """Wait until every script has done `ROUNDS` more rounds."""
        target = {name: rounds + ROUNDS for name, rounds in self.rounds.items()}
        eventually(
            lambda: self.stopped.is_set() or all(self.rounds[name] >= target[name] for name in target),
            "all scripts make progress",
        )


# --- workloads --------------------------------------------------------------------------------------------------------


def put_script(faults: FaultSequence) -> Script[Check]:
    stored: dict[str, tuple[int, PutResult]] = {}
    number = 0
    while faults.next_round("put"):
        key = f"put{number % 20}"
        result = yield script_call("put", key, number)
        assert key not in stored or result.version > stored[key][1].version
        stored[key] = number, result
        number += 1

    def check(kv: Client) -> None:
        for key, (value, result) in stored.items():
            entry = kv.entry(key)
            assert entry is not None
            assert (entry.value, entry.version) == (value, result.version)

    return check


def mput_script(faults: FaultSequence) -> Script[Check]:
    keys, number = [f"mput{place}" for place in range(100)], 0
    while faults.next_round("mput"):
        number += 1
        results = yield script_call("mput", dict.fromkeys(keys, number))
        assert all(type(result) is PutResult for result in results)
        assert (yield script_call("mget", keys, read=("primary", "any")[number % 2])) == [number] * 100

    def check(kv: Client) -> None:
        assert kv.mget(keys) == [number] * 100

    return check


def incr_script(faults: FaultSequence, name: str, sums: list[int], unknown: list[ZkvError]) -> Script[Check]:
    """Increment a counter that several scripts share."""
    while faults.next_round(name):
        try:
            sums.append((yield script_call("incr", "count")))
        except TimedOut as error:
            unknown.append(error)

    def check(kv: Client) -> None:
        assert len(set(sums)) == len(sums)
        assert len(sums) <= kv.get("count") <= len(sums) + len(unknown)

    return check


def append_script(faults: FaultSequence) -> Script[Check]:
    words: list[str] = []
    length = 0
    while faults.next_round("append"):
        words.append(f"{len(words)} ")
        length += len(words[-1])
        assert (yield script_call("append", "log", words[-1])) == length

    def check(kv: Client) -> None:
        assert kv.get("log") == "".join(words)

    return check


def cas_script(faults: FaultSequence, name: str, links: list[int]) -> Script[Check]:
    """Advance a counter that several scripts share by `cas`, retrying after a conflict."""
    while faults.next_round(name):
        entry = yield script_call("entry", "chain")
        last, version = (0, 0) if entry is None else (entry.value, entry.version)
        if (yield script_call("cas", "chain", last + 1, version=version)) is not None:
            links.append(last + 1)

    def check(kv: Client) -> None:
        assert sorted(links) == list(range(1, kv.get("chain") + 1))

    return check


def getset_script(faults: FaultSequence) -> Script[Check]:
    number = 0
    while faults.next_round("getset"):
        assert (yield script_call("getset", "baton", number + 1, 0)) == number
        number += 1

    def check(kv: Client) -> None:
        assert kv.get("baton") == number

    return check


def put_delete_script(faults: FaultSequence) -> Script[Check]:
    while faults.next_round("put and delete"):
        assert (yield script_call("put", "guest", 1, if_absent=True)) is not None
        assert (yield script_call("put", "guest", 2, if_absent=True)) is None
        written = yield script_call("put", "guest", 3, if_present=True)
        assert (yield script_call("delete", "guest", if_version=written.version)) is not None
        assert (yield script_call("put", "guest", 4, if_present=True)) is None
        assert not (yield script_call("delete", "guest")).existed
        assert not (yield script_call("exists", "guest"))

    def check(kv: Client) -> None:
        assert kv.get("guest") is None

    return check


def mdelete_script(faults: FaultSequence) -> Script[Check]:
    keys = [f"many{place}" for place in range(30)]
    while faults.next_round("mdelete"):
        yield script_call("mput", dict.fromkeys(keys, 1))
        assert all(result.existed for result in (yield script_call("mdelete", keys)))
        assert not any(result.existed for result in (yield script_call("mdelete", keys)))

    def check(kv: Client) -> None:
        assert kv.keys("many") == []

    return check


def pipeline_script(faults: FaultSequence) -> Script[Check]:
    number = 0

    def pipeline(kv: Any) -> Any:
        p = kv.pipeline(return_exceptions=True)
        for place in range(10):
            p.incr("pipe")
            p.append("pipe log", f"{number + place} ")
            p.get("pipe")
            p.put(f"pipe{place}", number)
        return p.execute()

    while faults.next_round("pipeline"):
        results = yield pipeline
        expected = [number + place + 1 for place in range(10)]
        assert results[0::4] == expected
        assert results[1::4] == sorted(results[1::4])
        assert all(type(result) is PutResult for result in results[3::4])
        for result, value in zip(results[2::4], expected, strict=True):
            # A retried read would see the writes queued after it, so it may fail instead (SAFETY 24).
            assert result == value or RESULT_LOST[wire.OVERTAKEN] in str(result)
        assert results[-2] == expected[-1]
        number += 10

    def check(kv: Client) -> None:
        assert kv.get("pipe log") == "".join(f"{place} " for place in range(number))
        assert kv.mget([f"pipe{place}" for place in range(10)]) == [number - 10] * 10

    return check


def lock_script(faults: FaultSequence, name: str, tokens: list[int]) -> Script[Check]:
    """Increment a shared counter by get and put under a lock."""

    def of(method: Any, *arguments: Any) -> ScriptCall:
        return lambda _: method(*arguments)

    while faults.next_round(name):
        lock: Any = yield script_call("lock", "job", ttl_s=60.0)
        tokens.append((yield of(lock.acquire)))
        count = yield script_call("get", "locked", 0)
        yield of(lock.renew)
        yield script_call("put", "locked", count + 1)
        yield of(lock.release)

    def check(kv: Client) -> None:
        assert kv.get("locked") == len(tokens)
        assert tokens == sorted(set(tokens))

    return check


def read_script(faults: FaultSequence) -> Script[Check]:
    keys = {f"static{place}" for place in range(200)}
    yield script_call("mput", dict.fromkeys(keys, 0))
    last = 0
    while faults.next_round("look"):
        assert set((yield script_call("keys", "static"))) == keys
        yield script_call("wait", list(keys))
        for read in ("any", "primary"):
            count = yield script_call("get", "count", 0, read=read)
            assert count >= last  # reads are monotonic
            last = count

    def check(kv: Client) -> None:
        assert set(kv.keys("static")) == keys

    return check


def test_writes_take_effect_once_during_kills_and_pauses(front_end: FrontEnd) -> None:
    """One client keeps using every method while nodes are killed, paused and resumed."""
    sums: list[int] = []
    unknown: list[ZkvError] = []
    links: list[int] = []
    tokens: list[int] = []
    with (
        LocalCluster(nodes=5, replicas=3, shards=64) as cluster,
        front_end.open(cluster.manager, timeout_s=WAIT_S) as kv,
    ):
        faults = FaultSequence(cluster)
        scripts = [
            put_script(faults),
            mput_script(faults),
            incr_script(faults, "count 1", sums, unknown),
            incr_script(faults, "count 2", sums, unknown),
            append_script(faults),
            cas_script(faults, "chain 1", links),
            cas_script(faults, "chain 2", links),
            getset_script(faults),
            put_delete_script(faults),
            mdelete_script(faults),
            pipeline_script(faults),
            lock_script(faults, "lock 1", tokens),
            lock_script(faults, "lock 2", tokens),
            read_script(faults),
        ]
        with faults.running(len(scripts)):
            checks = front_end.run(kv, [faults.supervised(script) for script in scripts])
        for check in checks:
            check(kv)
        assert not unknown


# --- no replica is available ------------------------------------------------------------------------------------------


def test_errors_without_backup_report_outcome_shard_and_endpoint(front_end: FrontEnd) -> None:
    """With one replica, calls to a paused node time out, and calls to a dead node raise ShardUnavailable."""
    with (
        # The paused node must not be declared dead before it is killed.
        LocalCluster(nodes=2, replicas=1, shards=16, suspect_ms=300_000, dead_ms=600_000) as cluster,
        front_end.open(cluster.manager, timeout_s=WAIT_S) as kv,
    ):
        keys = [f"key{number}" for number in range(50)]
        kv.mput(dict.fromkeys(keys, 0))
        lost = [key for key in keys if kv.locate(key) == "server1"]
        kept = [key for key in keys if key not in lost]
        endpoint = next(node["endpoint"] for node in cluster.status()["nodes"] if node["name"] == "server1")
        cluster.pause("server1")
        _check_timeouts(kv, lost, kept, endpoint)
        cluster.kill("server1")
        eventually(lambda: cluster.health()["inactive_shards"], "the manager knows that it is dead")
        _check_lost_shards(kv, lost, kept)


def _check_timeouts(kv: Client, lost: list[str], kept: list[str], endpoint: str) -> None:
    def error_after_sending(method: str, arguments: tuple[Any, ...], timeout_s: float) -> TimedOut | None:
        sent = kv.stats()["operations"]
        with pytest.raises(TimedOut) as raised:
            getattr(kv, method)(lost[0], *arguments, timeout_s=timeout_s)
        return raised.value if kv.stats()["operations"] > sent else None

    def results_after_reply(timeout_s: float) -> list[Any] | None:
        results = kv.mput({lost[0]: 2, kept[0]: 2, lost[1]: 2}, return_exceptions=True, timeout_s=timeout_s)
        return None if isinstance(results[1], TimedOut) else results

    for method, arguments, unknown in [("get", (), False), ("put", (1,), True), ("incr", (), True)]:
        error = with_growing_timeout(partial(error_after_sending, method, arguments), "the call is sent")
        assert error.outcome_unknown is unknown
        assert (error.endpoint, error.shard) == (endpoint, shard_of(lost[0], 16))
        assert error.tries >= 1
        back = pickle.loads(pickle.dumps(error))
        assert (str(back), vars(back)) == (str(error), vars(error))
    results = with_growing_timeout(results_after_reply, "the running node replies")
    assert [type(result) for result in results] == [TimedOut, PutResult, TimedOut]
    assert kv.get(kept[0]) == 2


def _check_lost_shards(kv: Client, lost: list[str], kept: list[str]) -> None:
    for what in (
        script_call("get", lost[0]),
        script_call("entry", lost[0]),
        script_call("exists", lost[0]),
        script_call("put", lost[0], 1),
        script_call("cas", lost[0], 1, version=0),
        script_call("getset", lost[0], 1),
        script_call("delete", lost[0]),
        script_call("incr", lost[0]),
        script_call("append", lost[0], "a"),
        script_call("keys"),
        script_call("wait", [kept[0], lost[0]]),
        script_call("mget", [kept[0], lost[0]]),
    ):
        with pytest.raises(ShardUnavailable) as raised:
            what(kv)
        assert raised.value.outcome_unknown is False
        assert raised.value.shard is not None
    with raises(ShardUnavailable) as raised:
        kv.mput({kept[0]: 3, lost[0]: 3, kept[1]: 3})
    assert raised.value.outcome_unknown  # the others were written
    assert [re.findall(r"\d+", note) for note in raised.value.__notes__] == [["1", "3"]]  # 1 of 3 failed
    assert kv.mget([kept[0], lost[0], kept[1], lost[1]], return_exceptions=True)[::2] == [3, 3]
    results = kv.mdelete([kept[0], lost[0], lost[1]], return_exceptions=True)
    assert [type(result).__name__ for result in results] == ["DeleteResult", "ShardUnavailable", "ShardUnavailable"]
    p = kv.pipeline()
    with pytest.raises(ShardUnavailable) as raised, p:
        first, failed, last = p.put(kept[0], 4), p.put(lost[0], 4), p.incr(kept[0])
    assert first.result() is not None
    assert last.result() == 5
    with pytest.raises(ShardUnavailable) as of_handle:
        failed.result()
    assert of_handle.value is raised.value
    assert raised.value.outcome_unknown  # repeating the block would increment twice
    assert p.results[1] is raised.value
    with kv.pipeline(return_exceptions=True) as p:
        p.incr(kept[0]), p.put(lost[0], 4)
    assert not p.results[1].outcome_unknown  # an error that is returned belongs to a single operation
