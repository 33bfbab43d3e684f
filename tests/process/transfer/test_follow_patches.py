"""The follower changes the copy of a large collection in place, and the result equals the key in Redis."""

import random
import time

import pytest

from tests.process.support import WAIT_S
from tests.process.transfer.support import needs_redis, url_of
from zkv.data.following import copying
from zkv.data.following.ledger import Ledger
from zkv.data.following.patches import Patches
from zkv.data.following.scope import Scope
from zkv.data.following.source import Origin, connected
from zkv.data.following.states import agree
from zkv.data.following.target import Target
from zkv.data.staging import temporary_database

pytestmark = [pytest.mark.process, needs_redis, pytest.mark.every_commit]

FILLS = {
    "hash": "HSET k {n} {n}",
    "set": "SADD k {n}",
    "zset": "ZADD k {n} {n}",
    "list": "RPUSH k {n}",
    "stream": "XADD k 1-* f {n}",
}
CHANGES = {
    "hash": ["HSET k {n} new", "HDEL k {n}", "HSET k new{n} 1"],
    "set": ["SADD k new{n}", "SREM k {n}"],
    "zset": ["ZINCRBY k 0.5 {n}", "ZREM k {n}"],
    "list": ["LPUSH k l{n} {n}", "RPUSH k r{n} {n}", "LPOP k", "RPOP k 2", "LMOVE k k LEFT RIGHT", "LSET k 2 {n}"],
    "stream": [
        "XADD k MAXLEN 95 1-* f {n}",
        "XDEL k 1-{n}",
        "XGROUP CREATE k g 0",
        "XREADGROUP GROUP g c{n} COUNT 3 STREAMS k >",
        "XACK k g 1-{n}",
    ],
}


def now_ms():
    return time.time_ns() // 10**6


class Copying:
    """Copies the key `k`, and counts how often it is written whole."""

    def __init__(self, kv, live, db, monkeypatch):
        self._live = live
        self._target = Target(kv, Scope(), now_ms)
        self._copier = copying.Copier(Ledger(db), Patches(db), self._target, now_ms, print, accepts_losses=False)
        self.replacements = 0
        write = self._target.write

        def counting(staged, versions, *arguments):
            self.replacements += len(versions)
            write(staged, versions, *arguments)

        monkeypatch.setattr(self._target, "write", counting)

    def copy(self):
        self._copier.copy(self._live, [b"k"], len)

    def copy_and_compare(self):
        self.copy()
        with self._live.read([b"k"], len) as found:
            assert agree(found.states[b"k"], dict(self._target.snapshot(int))[b"k"], now_ms())


@pytest.fixture
def key(source, kv, monkeypatch):
    monkeypatch.setattr(copying, "LEAST_ITEMS", 20)
    with connected(Origin(url_of(source), WAIT_S, Scope(), None, now_ms)) as live, temporary_database() as db:
        yield Copying(kv, live, db, monkeypatch)


def send(source, commands):
    pipeline = source.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command.split())
    pipeline.execute(raise_on_error=False)


@pytest.mark.parametrize("kind", FILLS)
def test_random_changes_are_patched(source, key, kind):
    chance = random.Random(0)
    send(source, (FILLS[kind].format(n=n) for n in range(100)))
    key.copy_and_compare()
    for _ in range(12):
        choices = [*CHANGES[kind], "EXPIRE k 3600", "PERSIST k"]
        send(source, (chance.choice(choices).format(n=chance.randrange(100)) for _ in range(5)))
        key.copy_and_compare()
    assert key.replacements == 1


@pytest.mark.parametrize(
    ("kind", "change"), [("list", "LTRIM k 1100 -1100"), ("stream", "XTRIM k MAXLEN 3000"), ("zset", "ZPOPMIN k 600")]
)
def test_patch_of_more_than_a_page(source, key, kind, change):
    send(source, (FILLS[kind].format(n=n) for n in range(4600 if kind != "zset" else 2600)))
    key.copy()
    send(source, [change, *(FILLS[kind].format(n=-n) for n in range(1, 1100))])
    key.copy_and_compare()
    assert key.replacements == 1


def test_patch_of_a_stream_with_many_pending_entries_leaves_nothing_to_the_node(source, kv, key):
    send(source, (FILLS["stream"].format(n=n) for n in range(600)))
    send(source, ["XGROUP CREATE k g 0", "XREADGROUP GROUP g c COUNT 500 STREAMS k >"])
    key.copy()
    for change in ("XACK k g 1-7", "XTRIM k MAXLEN 590", "XREADGROUP GROUP g d COUNT 5 STREAMS k >"):
        send(source, [change])
        key.copy_and_compare()  # it would take the node's cleanup for another program's write
    assert key.replacements == 1


def test_stream_that_was_created_again_with_lower_ids_is_replaced_whole(source, key):
    send(source, (f"XADD k {n}-0 f v" for n in range(1, 100)))
    key.copy()
    send(source, ["DEL k", *(f"XADD k {n}-0 f {'w' if n == 50 else 'v'}" for n in range(1, 100))])
    key.copy_and_compare()
    assert key.replacements == 2


def test_write_of_another_program_during_a_patch_is_kept(source, kv, key, monkeypatch):
    send(source, (f"HSET k {n} old" for n in range(100)))
    key.copy()
    prepare = Patches.prepare
    monkeypatch.setattr(Patches, "prepare", lambda *call: (kv.hash("k").update({"1": "zkv"}), prepare(*call))[1])
    source.hset("k", "1", "redis")
    key.copy()
    with pytest.raises(copying.Diverged):
        key.copy()
    assert kv.hash("k").get("1") == "zkv"
