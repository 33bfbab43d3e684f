"""`zkv-admin dump` and `load` on real clusters: round trips, concurrent writes, failures and interruptions."""

from __future__ import annotations

import fcntl
import io
import json
import math
import os
import re
import signal
import subprocess
import sys
import termios
import threading
from collections.abc import Callable, Iterator
from datetime import date
from http import HTTPStatus
from pathlib import Path
from typing import Any

import numpy
import pytest
import xxhash

from tests.process.support import (
    STEADY,
    WAIT_S,
    answering,
    cluster_of_module,
    command,
    environment,
    eventually,
    run,
    succeed,
)
from tests.support.dump_files import write_dump
from tests.support.wording import check_wording
from zkv import Client, LocalCluster, Unavailable
from zkv.core.protocol import wire
from zkv.core.shardmap import shard_of
from zkv.data.dump_source.source import DumpSource
from zkv.data.dumping import cluster as dumping
from zkv.data.dumping.cluster import Dumped, dump
from zkv.data.format import DumpWriter, Entries, Head, Reader
from zkv.data.format.summary import verify
from zkv.data.loading.times import ClusterTime
from zkv.data.loading.writing import load
from zkv.runtime.client.admin_link import AdminLink
from zkv.values import TYPED

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="looks for processes as Linux shows them"),
]

SHARDS = 4
OF_ALL_TYPES: list[Any] = [
    None,
    True,
    False,
    0,
    -(2**63),
    2**64 - 1,
    1.0,
    float("inf"),
    "",
    "żółw",
    b"",
    b"\x00\xff",
    [1, [None]],
    (1, (2,)),
    {"a": {1: b"x"}, (1, 2): []},
    2**64,
    {date(2026, 7, 1)},
    HTTPStatus.OK,
    Head(1, 2, 3, "a record"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """The cluster for all tests that kill no node. Each test starts with it empty."""
    with cluster_of_module(tmp_path_factory, nodes=2, replicas=2, shards=SHARDS) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def no_partial_file_is_left(tmp_path: Path) -> Iterator[None]:
    yield
    assert not [*tmp_path.rglob("*.zkv-partial")]


@pytest.fixture
def kv(cluster: LocalCluster) -> Iterator[Client]:
    with cluster.client(timeout_s=WAIT_S) as kv:
        yield kv
        empty(kv)


def empty(kv: Client) -> None:
    for start in ("", b""):
        kv.flush(start)


def run_dump(cluster: LocalCluster, file: Path | str, *options: str) -> Any:
    return json.loads(succeed("admin", "dump", str(file), "--json", "--yes", "--manager", cluster.manager, *options))


def run_load(cluster: LocalCluster, file: Path | str, *options: str) -> Any:
    return json.loads(succeed("admin", "load", str(file), "--json", "--yes", "--manager", cluster.manager, *options))


def run_failing(status: int, *arguments: str) -> str:
    done = run("admin", *arguments)
    assert (done.returncode, done.stdout) == (status, ""), done.stderr
    assert done.stderr.count("\n") == 1
    return done.stderr


def entries_of(dump: bytes) -> dict[str | bytes, Any]:
    """Return the entries of each shard's final attempt, and check that no key occurs twice."""
    attempts = verify(io.BytesIO(dump)).attempts
    found: dict[str | bytes, Any] = {}
    for _, content in Reader(io.BytesIO(dump)):
        if isinstance(content, Entries) and content.attempt == attempts[content.shard]:
            assert not found.keys() & content.keys
            found.update(zip(content.keys, map(TYPED.decode, content.values), strict=True))
    return found


def keys_of_shard(shard: int, count: int, shards: int = SHARDS) -> list[str]:
    """Return keys of one shard in hash order, which is their order in a dump."""
    keys = [key for number in range(2 * shards * count) if shard_of(key := f"s{shard}:{number}", shards) == shard]
    assert len(keys) >= count
    return sorted(keys[:count], key=lambda key: xxhash.xxh3_64_intdigest(key.encode()))


# --- round trips ------------------------------------------------------------------------------------------------------


def test_round_trip_through_larger_cluster_preserves_all_entries(
    cluster: LocalCluster, kv: Client, tmp_path: Path
) -> None:
    file = tmp_path / "all.zkv"
    typed: dict[str, Any] = {f"typed {place}": value for place, value in enumerate(OF_ALL_TYPES)}
    kv.mput(typed)
    kv.mput({b"typed 1": "of a bytes key", b"\xff\x00": 1, b"": b"empty"})
    kv.put("", "empty")
    kv.mput({f"large {number}": bytes([number]) * 2**20 for number in range(5)})
    kv.put("array", numpy.arange(12, dtype="<f4").reshape(3, 4))
    kv.put("session", "ada", ttl_s=1000)
    kv.mput({f"key {number}": number for number in range(5000)})
    kv.delete("key 17")
    count = kv.count() + kv.count(b"")
    assert run_dump(cluster, file)["keys"] == count
    with LocalCluster(nodes=3, replicas=3, shards=64, **STEADY) as other, other.client(timeout_s=WAIT_S) as other_kv:
        done = run_load(other, file)
        assert (done["keys"], done["expired"], done["kept"], done["left_out"]) == (count, 0, 0, 0)
        assert other_kv.count() + other_kv.count(b"") == count
        for key, value in typed.items():
            assert (type(other_kv.get(key)), other_kv.get(key)) == (type(value), value)
        assert other_kv.mget([b"typed 1", b"\xff\x00", "", b""]) == ["of a bytes key", 1, "empty", b"empty"]
        assert other_kv.get("large 3") == b"\x03" * 2**20
        assert other_kv.get("array").dtype == numpy.dtype("<f4")
        assert (other_kv.get("array") == kv.get("array")).all()
        left_s = other_kv.ttl("session")
        assert left_s is not None
        assert 0 < left_s <= 1000
        assert other_kv.ttl("array") == math.inf
        assert other_kv.get("key 17") is None
        assert other_kv.mget([f"key {number}" for number in range(18, 5000)]) == list(range(18, 5000))
        # Dump it again: only versions and shards may differ.
        back = tmp_path / "back.zkv"
        run_dump(other, back)
        assert entries_of(back.read_bytes()).keys() == entries_of(file.read_bytes()).keys()
    empty(kv)
    run_load(cluster, back)
    assert kv.get("large 4") == b"\x04" * 2**20
    assert kv.count() + kv.count(b"") == count


def test_empty_cluster_can_be_dumped_and_loaded(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    file = tmp_path / "none.zkv"
    assert run_dump(cluster, file)["keys"] == 0
    kv.put("stays", 1)
    assert run_load(cluster, file)["keys"] == 0
    assert kv.keys() == ["stays"]


def test_dump_and_load_print_text_summaries(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    file = tmp_path / "some.zkv"
    kv.mput({"a": 1, "b": 2})
    dump_text = succeed("admin", "dump", str(file), "--manager", cluster.manager)
    load_text = succeed("admin", "load", str(file), "--if-absent", "--prefix", "a", "--manager", cluster.manager)
    dry_run_text = succeed("admin", "load", str(file), "--dry-run", ZKV_RUN_DIR=str(tmp_path))
    path = re.escape(str(file))
    assert re.match(rf"2\D+{SHARDS}\D+{path}: ", dump_text)
    assert re.fullmatch(rf"0\D+{path} .*;\D+1\D+1\D+", load_text)
    assert re.fullmatch(rf"{path}\D+2\D+{SHARDS}\D+0 .*\n2\D+", dry_run_text)
    check_wording(dump_text + load_text + re.sub(r"\d{4}-\d\d-\d\d[^,]*", "<time>", dry_run_text))


def test_dump_and_load_work_through_pipes(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    kv.mput({f"key {number}": number for number in range(100)})

    def piped(given: bytes, *arguments: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            command("admin", *arguments),
            env=environment(ZKV_MANAGER=cluster.manager),
            input=given,
            capture_output=True,
            timeout=WAIT_S,
            check=False,
        )

    out = piped(b"", "dump", "-", "--json")
    assert json.loads(out.stderr)["bytes"] == len(out.stdout)
    assert len(entries_of(out.stdout)) == 100
    empty(kv)
    assert json.loads(piped(out.stdout, "load", "-", "--json").stdout)["keys"] == 100
    assert kv.get("key 77") == 77
    # Nothing is loaded from a truncated pipe.
    empty(kv)
    failed = piped(out.stdout[:-1], "load", "-")
    assert failed.returncode == 2
    check_wording(failed.stderr.decode())
    assert kv.keys() == []


# --- loading ------------------------------------------------------------------------------------------------------


@pytest.mark.essential
def test_load_is_idempotent_and_honours_prefix_and_if_absent(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    file = write_dump(tmp_path / "file", keys=["a1", "a2", b"a3", "b1"], values=[1, 2, 3, 4])
    assert run_load(cluster, file, "--dry-run")["keys"] == 4
    assert kv.keys() == []
    assert run_load(cluster, file, "--prefix", "a")["left_out"] == 1
    assert kv.mget(["a1", "a2", b"a3", "b1"]) == [1, 2, 3, None]
    kv.put("a1", "mine")
    kv.delete("a2")
    done = run_load(cluster, file, "--if-absent")
    assert (done["keys"], done["kept"]) == (2, 2)
    assert kv.mget(["a1", "a2", b"a3", "b1"]) == ["mine", 2, 3, 4]
    for _ in range(2):
        assert run_load(cluster, file)["keys"] == 4
        assert kv.mget(["a1", "a2", b"a3", "b1"]) == [1, 2, 3, 4]
    assert run_load(cluster, file, "--prefix", os.fsdecode(b"\xff"))["left_out"] == 4


def test_load_into_non_empty_cluster_prompts_on_terminal(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    kv.put("key", "old")
    manager = {"ZKV_MANAGER": cluster.manager}
    succeed("admin", "dump", str(tmp_path / "dump"), **manager)
    kv.put("key", "new")
    done = answering("n", "admin", "load", str(tmp_path / "dump"), **manager)
    assert re.search(rf"Overwrite 1 key .*{re.escape(cluster.manager)}", done.stdout)
    check_wording(done.stdout)
    assert (done.returncode, kv.get("key")) == (130, "new")
    kv.delete("key")
    assert "?" not in answering("n", "admin", "load", str(tmp_path / "dump"), **manager).stdout
    assert kv.get("key") == "old"


@pytest.mark.essential
def test_load_skips_expired_entries_and_keeps_remaining_ttl(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    kv.put("a", "stays as it is")
    done = run_load(cluster, write_dump(tmp_path / "file", keys=["a", "b"], expires=5))
    assert (done["keys"], done["expired"]) == (0, 2)
    assert kv.mget(["a", "b"]) == ["stays as it is", None]
    with AdminLink(cluster.manager, timeout_s=WAIT_S) as link:
        later = link.cluster_ms() + 500_000
    assert run_load(cluster, write_dump(tmp_path / "file", keys=["a", "b"], expires=later))["keys"] == 2
    for left_s in (kv.ttl("a"), kv.ttl("b")):
        assert left_s is not None
        assert 0 < left_s <= 500
    run_load(cluster, write_dump(tmp_path / "file", keys=["a"]))
    assert kv.ttl("a") == math.inf


@pytest.mark.essential
def test_load_of_damaged_file_writes_nothing(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    to = "--manager", cluster.manager
    file = write_dump(tmp_path / "file", keys=[f"key {number}" for number in range(1000)])
    whole = file.read_bytes()
    file.write_bytes(whole[:-1])
    errors = run_failing(2, "load", str(file), *to)
    file.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    errors += run_failing(2, "load", str(file), *to)
    file.write_bytes(b"something else")
    errors += run_failing(2, "load", str(file), *to)
    errors += run_failing(2, "load", str(tmp_path / "none"), *to)
    check_wording(errors)
    assert kv.keys() == []


def test_load_completes_when_node_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zkv.data.dump_source.source.BATCH_KEYS", 100)
    keys = [f"key {number}" for number in range(3000)]
    file = tmp_path / "file"
    with file.open("wb") as out:
        writer = DumpWriter(out)
        writer.head(Head(1, 1, 0, "a test"))
        for start in range(0, 3000, 100):
            some = keys[start : start + 100]
            writer.entries(Entries(0, 1, list(some), wire.pack_u64([1] * 100), list(some), wire.pack_u64([0] * 100)))
        writer.end(0, 1, 1)
        writer.foot()
    with LocalCluster(nodes=2, replicas=2, shards=16, **STEADY) as other, other.client(timeout_s=WAIT_S) as other_kv:
        killed: list[str] = []

        def show(done: int) -> None:
            if not killed:
                killed.append(other_kv.locate(keys[0]))
                other.kill(*killed)

        with file.open("rb") as stream:
            contents = verify(stream)
            stream.seek(0)
            done = load(other_kv, DumpSource(stream, contents, ClusterTime(0).now_ms), show=show)
        assert killed
        assert done.keys == 3000
        assert other_kv.mget(keys) == keys


# --- snapshot consistency ---------------------------------------------------------------------------------------------


class Writers:
    """Writes increasing numbers from a thread: in each shard first to one key, then to another."""

    def __init__(self, kv: Client) -> None:
        self._kv = kv
        # The first and the last key in dump order. The last is a bytes key, which has the same hash as the str.
        self.pairs = []
        for shard in range(SHARDS):
            keys = keys_of_shard(shard, 1500)
            self.pairs.append((keys[0], keys[-1].encode()))
            kv.mput(dict.fromkeys(keys, "filling"))
            kv.put(keys[0], 0)
            kv.put(keys[-1].encode(), 0)
        self.rounds = 0
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._write)

    def _write(self) -> None:
        while not self._ended.wait(0.001):
            for first, second in self.pairs:
                self._kv.put(first, self.rounds + 1)
                self._kv.put(second, self.rounds + 1)
            self.rounds += 1

    def await_more(self) -> None:
        before = self.rounds
        eventually(lambda: self.rounds > before + 1, "writes during the dump")

    def __enter__(self) -> Writers:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()


class SlowOutput(io.BytesIO):
    """A dump output that waits for further writes to the cluster after each page."""

    def __init__(self, writers: Writers) -> None:
        super().__init__()
        self._writers = writers

    def write(self, data: Any, /) -> int:
        if len(data) > 1000:
            self._writers.await_more()
        return super().write(data)


def test_shard_snapshots_are_consistent_under_concurrent_writes(cluster: LocalCluster, kv: Client) -> None:
    with Writers(kv) as writers:
        writers.await_more()
        out = SlowOutput(writers)
        done = dump(kv, out)
        assert done.restarts == 0
    found = entries_of(out.getvalue())
    assert len(found) == done.keys == SHARDS * 1501
    for first, second in writers.pairs:
        assert found[second] > 0
        assert found[first] - found[second] in (0, 1)


@pytest.mark.parametrize("attempts", [pytest.param(10, marks=pytest.mark.essential), 1])
def test_snapshot_restarts_when_primary_changes(monkeypatch: pytest.MonkeyPatch, attempts: int) -> None:
    monkeypatch.setattr(dumping, "ATTEMPTS", attempts)
    with LocalCluster(2, 2, shards=SHARDS, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        keys = [key for shard in range(SHARDS) for key in keys_of_shard(shard, 1500)]
        kv.mput(dict.fromkeys(keys, "before"))
        kv.put(b"\xff", "before")
        killed = False

        def show(state: Dumped) -> None:
            nonlocal killed
            if not killed and state.bytes > 10_000:  # a page has been written, and no shard is complete
                assert not state.shards
                killed = True
                cluster.kill("server1")
                kv.mput(dict.fromkeys(keys, "after"))  # when this returns, all shards have a new epoch

        out = io.BytesIO()
        if attempts == 1:
            with pytest.raises(Unavailable, match=r"shard \d+\D+1 "):
                dump(kv, out, show=show)
            return
        done = dump(kv, out, show=show)
    assert killed
    assert done.restarts >= 1
    found = entries_of(out.getvalue())
    assert found.keys() == {*keys, b"\xff"}
    for shard in range(SHARDS):  # a shard's values are all "before" or all "after"
        assert len({found[key] for key in keys_of_shard(shard, 1500)}) == 1


# --- interruptions and failures ---------------------------------------------------------------------------------------


def run_interrupted(number: signal.Signals, begun: Callable[[], Any], *arguments: str) -> str:
    """Send `zkv-admin` a signal once it has begun, and return its standard error."""
    with subprocess.Popen(
        command("admin", *arguments),
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        eventually(begun, "it begins")
        process.send_signal(number)
        out, err = process.communicate(timeout=WAIT_S)
    assert (process.returncode, out) == (128 + number, "")
    return err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_dump_removes_partial_file_and_keeps_old_file(
    cluster: LocalCluster, kv: Client, tmp_path: Path, number: signal.Signals
) -> None:
    file = tmp_path / "file.zkv"

    def interrupt_dump() -> str:
        cluster.pause("server1")  # so that the dump cannot finish
        try:
            begun = (tmp_path / "file.zkv.zkv-partial").exists
            options = "--yes", "--manager", cluster.manager, "--timeout=60"
            return run_interrupted(number, begun, "dump", str(file), *options)
        finally:
            cluster.resume("server1")

    kv.put("a", 1)
    err = interrupt_dump()
    assert str(file) in err
    assert not [*tmp_path.glob("file*")]
    assert run_dump(cluster, file)["keys"] == 1
    assert [path.name for path in tmp_path.glob("file*")] == ["file.zkv"]

    old = file.read_bytes()
    check_wording(err + interrupt_dump())
    assert file.read_bytes() == old


def test_interrupted_load_can_be_repeated(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    keys = [f"key {number}" for number in range(1000)]
    os.mkfifo(tmp_path / "pipe")
    write_dump(tmp_path / "file", keys=keys)
    # The pipe holds the whole dump but stays open, so the load waits for more.
    fed: list[Any] = []

    def feed() -> bool:
        if not fed:
            fed.append((tmp_path / "pipe").open("wb", buffering=0))
            fed[0].write((tmp_path / "file").read_bytes())
        return not any(fcntl.ioctl(fed[0], termios.FIONREAD, bytes(4)))  # the load has read it all

    err = run_interrupted(signal.SIGINT, feed, "load", str(tmp_path / "pipe"), "--manager", cluster.manager)
    fed[0].close()
    check_wording(err)
    assert run_load(cluster, tmp_path / "file")["keys"] == 1000
    assert kv.count() == 1000


def test_load_into_full_cluster_reports_lack_of_memory(tmp_path: Path) -> None:
    keys = [f"key {number}" for number in range(4000)]
    file = write_dump(tmp_path / "file", keys=keys, values=[bytes(1000)] * 4000)
    with LocalCluster(nodes=1, replicas=1, shards=SHARDS, memory_limit="2MiB") as small_cluster:
        assert "--memory-limit" in run_failing(3, "load", str(file), "--manager", small_cluster.manager)


def test_failed_dump_keeps_old_file(tmp_path: Path) -> None:
    file = tmp_path / "file.zkv"
    file.write_bytes(b"old")
    error = run_failing(3, "dump", str(file), "--yes", "--manager", "tcp://127.0.0.1:1", "--timeout", "0.2")
    assert re.search(r"tcp://127\.0\.0\.1:1\b.*`zkv start --detach --port 1`", error)
    assert file.read_bytes() == b"old"
    assert [path.name for path in tmp_path.glob("file*")] == ["file.zkv"]


def test_dump_to_unusable_path_is_refused(cluster: LocalCluster, kv: Client, tmp_path: Path) -> None:
    errors = run_failing(2, "dump", str(tmp_path), "--manager", cluster.manager)
    errors += run_failing(2, "dump", str(tmp_path / "no" / "file"), "--manager", cluster.manager)
    check_wording(errors)
