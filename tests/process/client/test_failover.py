"""Every method, with every face, while primaries are killed and paused; and what errors say when nobody can answer."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from tests.process.client.front_ends import FrontEnd, Script, ScriptCall, script_call
from tests.process.support import WAIT_S, eventually
from zkv import Client, LocalCluster, PutResult, ShardUnavailable, TimedOut, ZkvError
from zkv.core.shardmap import shard_of

pytestmark = pytest.mark.process

ROUNDS = 3
"""Rounds of every script between one disturbance and the next."""

Check = Callable[[Client], None]
"""What must hold when the storm is over."""


class Storm:
    """Disturbs a cluster step by step while scripts work in it: the next step comes when every script got further."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.over = threading.Event()
        self.rounds: dict[str, int] = {}

    def rages(self, name: str) -> bool:
        """Count a round of the script `name`; False: it was the last."""
        self.rounds[name] = self.rounds.get(name, -1) + 1
        return not self.over.is_set()

    def watched(self, script: Script[Check]) -> Script[Check]:
        """A script whose failure ends the storm."""
        try:
            return (yield from script)
        except BaseException:
            self.over.set()
            raise

    @contextmanager
    def raging(self, scripts: int) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            storm = pool.submit(self._rage, scripts)
            try:
                yield
            finally:
                self.over.set()
                storm.result()

    def _rage(self, scripts: int) -> None:
        try:
            with self.cluster.client(timeout_s=WAIT_S) as kv:
                eventually(lambda: len(self.rounds) == scripts, "all scripts have begun")
                self._calm()
                self.cluster.kill(kv.locate("count"))
                self._calm()
                self.cluster.wait_healthy()  # three copies: one may be paused, another be killed
                paused = kv.locate("log")
                self.cluster.pause(paused)
                self._calm()
                self.cluster.resume(paused)
                self._calm()
                self.cluster.kill(kv.locate("chain"))
                self._calm()
        finally:
            self.over.set()

    def _calm(self) -> None:
        """Wait until every script has done `ROUNDS` more rounds."""
        target = {name: rounds + ROUNDS for name, rounds in self.rounds.items()}
        eventually(
            lambda: self.over.is_set() or all(self.rounds[name] >= target[name] for name in target),
            "all scripts get further",
        )


# --- what is done in the storm -------------------------------------------------------------------------------------


def putting(storm: Storm) -> Script[Check]:
    stored: dict[str, tuple[int, PutResult]] = {}
    number = 0
    while storm.rages("put"):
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


def putting_many(storm: Storm) -> Script[Check]:
    keys, number = [f"mput{place}" for place in range(100)], 0
    while storm.rages("mput"):
        number += 1
        results = yield script_call("mput", dict.fromkeys(keys, number))
        assert all(type(result) is PutResult for result in results)
        assert (yield script_call("mget", keys, read=("primary", "any")[number % 2])) == [number] * 100

    def check(kv: Client) -> None:
        assert kv.mget(keys) == [number] * 100

    return check


def counting(storm: Storm, name: str, sums: list[int], unknown: list[ZkvError]) -> Script[Check]:
    """Several of these scripts count in one key."""
    while storm.rages(name):
        try:
            sums.append((yield script_call("incr", "count")))
        except TimedOut as error:
            unknown.append(error)

    def check(kv: Client) -> None:
        assert len(set(sums)) == len(sums)
        assert len(sums) <= kv.get("count") <= len(sums) + len(unknown)

    return check


def appending(storm: Storm) -> Script[Check]:
    words: list[str] = []
    length = 0
    while storm.rages("append"):
        words.append(f"{len(words)} ")
        length += len(words[-1])
        assert (yield script_call("append", "log", words[-1])) == length

    def check(kv: Client) -> None:
        assert kv.get("log") == "".join(words)

    return check


def chaining(storm: Storm, name: str, links: list[int]) -> Script[Check]:
    """Several of these scripts add links to one chain by `cas`; one that is not the first tries again."""
    while storm.rages(name):
        entry = yield script_call("entry", "chain")
        last, version = (0, 0) if entry is None else (entry.value, entry.version)
        if (yield script_call("cas", "chain", last + 1, version=version)) is not None:
            links.append(last + 1)

    def check(kv: Client) -> None:
        assert sorted(links) == list(range(1, kv.get("chain") + 1))

    return check


def swapping(storm: Storm) -> Script[Check]:
    number = 0
    while storm.rages("getset"):
        assert (yield script_call("getset", "baton", number + 1, 0)) == number
        number += 1

    def check(kv: Client) -> None:
        assert kv.get("baton") == number

    return check


def coming_and_going(storm: Storm) -> Script[Check]:
    while storm.rages("put and delete"):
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


def deleting_many(storm: Storm) -> Script[Check]:
    keys = [f"many{place}" for place in range(30)]
    while storm.rages("mdelete"):
        yield script_call("mput", dict.fromkeys(keys, 1))
        assert all(result.existed for result in (yield script_call("mdelete", keys)))
        assert not any(result.existed for result in (yield script_call("mdelete", keys)))

    def check(kv: Client) -> None:
        assert kv.keys("many") == []

    return check


def piping(storm: Storm) -> Script[Check]:
    number = 0

    def pipeline(kv: Any) -> Any:
        p = kv.pipeline(return_exceptions=True)
        for place in range(10):
            p.incr("pipe")
            p.append("pipe log", f"{number + place} ")
            p.get("pipe")
            p.put(f"pipe{place}", number)
        return p.execute()

    while storm.rages("pipeline"):
        results = yield pipeline
        expected = [number + place + 1 for place in range(10)]
        assert results[0::4] == expected
        assert results[1::4] == sorted(results[1::4])
        assert all(type(result) is PutResult for result in results[3::4])
        for result, value in zip(results[2::4], expected, strict=True):
            # A read that is tried again would see the writes after it, so it may fail instead (SAFETY 24).
            assert result == value or "its answer is lost" in str(result)
        assert results[-2] == expected[-1]
        number += 10

    def check(kv: Client) -> None:
        assert kv.get("pipe log") == "".join(f"{place} " for place in range(number))
        assert kv.mget([f"pipe{place}" for place in range(10)]) == [number - 10] * 10

    return check


def locking(storm: Storm, name: str, tokens: list[int]) -> Script[Check]:
    """Several of these scripts count in one key under a lock, by reading the count and writing it back."""

    def of(method: Any, *arguments: Any) -> ScriptCall:
        return lambda _: method(*arguments)

    while storm.rages(name):
        lock: Any = yield script_call("lock", "storm", ttl_s=60.0)
        tokens.append((yield of(lock.acquire)))
        count = yield script_call("get", "locked", 0)
        yield of(lock.renew)
        yield script_call("put", "locked", count + 1)
        yield of(lock.release)

    def check(kv: Client) -> None:
        assert kv.get("locked") == len(tokens)
        assert tokens == sorted(set(tokens))

    return check


def looking(storm: Storm) -> Script[Check]:
    keys = {f"static{place}" for place in range(200)}
    yield script_call("mput", dict.fromkeys(keys, 0))
    last = 0
    while storm.rages("look"):
        assert set((yield script_call("keys", "static"))) == keys
        yield script_call("wait", list(keys))
        for read in ("any", "primary"):
            count = yield script_call("get", "count", 0, read=read)
            assert count >= last  # no read shows less than an earlier one
            last = count

    def check(kv: Client) -> None:
        assert set(kv.keys("static")) == keys

    return check


def test_every_method_in_a_storm(face: FrontEnd) -> None:
    """One client works on while nodes are killed, paused and resumed, and each write takes effect once."""
    sums: list[int] = []
    unknown: list[ZkvError] = []
    links: list[int] = []
    tokens: list[int] = []
    with LocalCluster(nodes=5, replicas=3, shards=64) as cluster, face.open(cluster.manager, timeout_s=WAIT_S) as kv:
        storm = Storm(cluster)
        scripts = [
            putting(storm),
            putting_many(storm),
            counting(storm, "count 1", sums, unknown),
            counting(storm, "count 2", sums, unknown),
            appending(storm),
            chaining(storm, "chain 1", links),
            chaining(storm, "chain 2", links),
            swapping(storm),
            coming_and_going(storm),
            deleting_many(storm),
            piping(storm),
            locking(storm, "lock 1", tokens),
            locking(storm, "lock 2", tokens),
            looking(storm),
        ]
        with storm.raging(len(scripts)):
            checks = face.run(kv, [storm.watched(script) for script in scripts])
        for check in checks:
            check(kv)
        assert not unknown


# --- nobody can answer ---------------------------------------------------------------------------------------------


def test_errors_say_what_is_known(face: FrontEnd) -> None:
    """Without a second copy: keys of a node that is paused time out, and those of one that is dead are gone."""
    with LocalCluster(nodes=2, replicas=1, shards=16) as cluster, face.open(cluster.manager, timeout_s=WAIT_S) as kv:
        keys = [f"key{number}" for number in range(50)]
        kv.mput(dict.fromkeys(keys, 0))
        lost = [key for key in keys if kv.locate(key) == "server1"]
        kept = [key for key in keys if key not in lost]
        endpoint = next(node["endpoint"] for node in cluster.status()["nodes"] if node["name"] == "server1")
        cluster.pause("server1")
        _time_out(kv, lost, kept, endpoint)
        cluster.kill("server1")
        eventually(lambda: cluster.health()["inactive_shards"], "the manager knows that it is dead")
        _lose(kv, lost, kept)


def _time_out(kv: Client, lost: list[str], kept: list[str], endpoint: str) -> None:
    writes: list[ScriptCall] = [
        script_call("put", lost[0], 1),
        script_call("incr", lost[0]),
    ]  # (not all of them: after a while the node is taken for dead)
    for what, unknown in [(script_call("get", lost[0], timeout_s=0.1), False), *((write, True) for write in writes)]:
        with pytest.raises(TimedOut) as raised:
            what(_Hasty(kv))
        error = raised.value
        assert error.outcome_unknown is unknown
        assert (error.endpoint, error.shard) == (endpoint, shard_of(lost[0], 16))
        assert error.tries >= 1
        back = pickle.loads(pickle.dumps(error))
        assert (str(back), vars(back)) == (str(error), vars(error))
    results = kv.mput({lost[0]: 2, kept[0]: 2, lost[1]: 2}, return_exceptions=True, timeout_s=0.1)
    assert [type(result) for result in results] == [TimedOut, PutResult, TimedOut]
    assert kv.get(kept[0]) == 2


class _Hasty:
    """A client whose calls have little time."""

    def __init__(self, kv: Client) -> None:
        self.kv = kv

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments, **options: getattr(self.kv, name)(*arguments, **{"timeout_s": 0.1, **options})


def _lose(kv: Client, lost: list[str], kept: list[str]) -> None:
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
    with pytest.raises(ShardUnavailable, match="its keys are lost") as raised:
        kv.mput({kept[0]: 3, lost[0]: 3, kept[1]: 3})
    assert raised.value.outcome_unknown  # the others were written
    assert raised.value.__notes__ == ["1 of 3 operations failed; the others were done"]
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
    assert not raised.value.outcome_unknown  # a pipeline's errors are those of single operations
    assert p.results[1] is raised.value
