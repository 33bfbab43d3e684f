"""The parts of the launcher that need no process: specs, autoscaling, run directory, loop, control socket, ports."""

from __future__ import annotations

import json
import re
import signal
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.wording import check_wording, raises
from zkv.core.placement.layout import parse
from zkv.core.settings import ClusterSettings
from zkv.errors import LaunchError, NoAnswer, NotRunning, SettingError
from zkv.launcher.autoscale import AutoscaleLoop, Autoscaler, ScalingDecision
from zkv.launcher.backoff import Backoff
from zkv.launcher.control.channel import ControlReply, ControlServer, call
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.nodes import Nodes
from zkv.launcher.ports import reserve
from zkv.launcher.spec import Autoscale, ClusterSpec, NodeTraits, node_names, nodes_of_shard_map


@pytest.fixture
def loop() -> Iterator[Loop]:
    loop = Loop()
    yield loop
    loop.close()


# --- specs ------------------------------------------------------------------------------------------------------------


def test_spec_converts_to_json_and_manager_flags() -> None:
    spec = ClusterSpec(run_dir="/run", nodes=7, replicas=3, settings={"lease_ms": 500, "drift_margin": 0.2})
    assert "\n" not in spec.to_json()
    assert ClusterSpec.from_json(spec.to_json()) == spec
    assert spec.cluster_settings() == ClusterSettings(nodes=7, replicas=3, lease_ms=500, drift_margin=0.2)
    assert spec.manager_flags() == ["--nodes", "7", "--replicas", "3", "--lease-ms", "500", "--drift-margin", "0.2"]
    assert node_names(3) == ["server1", "server2", "server3"]
    limited = ClusterSpec(
        run_dir="/run", nodes=5, replicas=3, settings={"memory_limit_bytes": 2**28, "eviction": "lru"}
    )
    assert limited.manager_flags()[4:] == ["--memory-limit", "268435456", "--eviction", "lru"]
    full = ClusterSpec(
        run_dir="/run",
        nodes=3,
        replicas=2,
        zones=("A", "B"),
        weights=(1.0, 2.0),
        respawn=True,
        autoscale=Autoscale(2, 4, 1.0, 2.0),
    )
    assert ClusterSpec.from_json(full.to_json()) == full
    assert [full.weight(place) for place in range(3)] == [1.0, 2.0, 1.0]
    placed = ClusterSpec(run_dir="/run", nodes=3, replicas=2, shard_map="/maps/three.json")
    assert placed.manager_flags()[-2:] == ["--shard-map", "/maps/three.json"]


@pytest.mark.parametrize(
    ("change", "named"),
    [
        pytest.param({"replicas": 6}, "replicas.*nodes", id="replicas"),
        pytest.param({"settings": {"lease": 1, "lease_ms": 600}}, r"lease\b.*lease_ms", id="setting_name"),
        pytest.param({"settings": {"shards": "many"}}, "shards", id="setting_type"),
        pytest.param({"port": 65536}, "port.*65536", id="port"),
        pytest.param({"run_dir": "here"}, "run_dir.*here", id="run_dir"),
        pytest.param({"shard_map": "map.json"}, "shard_map.*map.json", id="shard_map"),
        pytest.param({"weights": (0.0,)}, "weight.*0", id="weights"),
        pytest.param({"zones": ("A", "")}, "zones", id="zones"),
        pytest.param({"autoscale": Autoscale(2, 4)}, "2:4.*5", id="autoscale_range"),
        pytest.param({"autoscale": Autoscale(5, 6), "shard_map": "/map"}, "autoscale.*shard_map", id="autoscale_map"),
    ],
)
def test_invalid_spec_raises_setting_error(change: dict[str, Any], named: str) -> None:
    with pytest.raises(SettingError, match=named):
        ClusterSpec(**{"run_dir": "/run", "nodes": 5, "replicas": 3, **change})


SAMPLES = Path(__file__).resolve().parents[3] / "launch" / "shardmaps"


@pytest.mark.parametrize(("name", "nodes", "replicas"), [("two-full", 2, 2), ("three", 3, 2), ("five", 5, 3)])
def test_sample_placements_are_valid_and_balanced(name: str, nodes: int, replicas: int) -> None:
    path = SAMPLES / f"{name}.json"
    layout = parse(path.read_text())
    assert nodes_of_shard_map(str(path), None, None) == (str(path), nodes, replicas)
    assert {len(names) for names in layout.shards} == {replicas}
    led = Counter(names[0] for names in layout.shards)
    assert max(led.values()) - min(led.values()) <= 1, "primaries are balanced"


def test_placement_must_match_counts_and_node_names(tmp_path: Path) -> None:
    path = tmp_path / "map.json"
    path.write_text('{"nodes": ["server1", "server2"], "shards": {"0-3": ["server2"]}}')
    assert nodes_of_shard_map(str(path), 2, 1) == (str(path), 2, 1)
    for nodes, replicas, named in ((3, None, r"^nodes\D+3"), (None, 2, r"^replicas\D+2")):
        with pytest.raises(SettingError, match=named):
            nodes_of_shard_map(str(path), nodes, replicas)
    path.write_text('{"nodes": ["server1", "disk7"], "shards": {"0-3": ["disk7"]}}')
    with pytest.raises(SettingError, match=r"disk7.*server1.*server2"):
        nodes_of_shard_map(str(path), None, None)
    path.write_text("{")
    with pytest.raises(SettingError, match=r"map\.json.*JSON"):
        nodes_of_shard_map(str(path), None, None)


# --- nodes --------------------------------------------------------------------------------------------------------


class FakeProcess:
    """A stand-in for a process."""

    def __init__(self, name: str) -> None:
        self.name, self.up, self.exit_status, self.pid, self.endpoint, self.boot_id = name, True, None, 7, "", 1


def test_respawned_node_keeps_its_traits() -> None:
    started: list[tuple[str, str, float, int | None]] = []
    due: list[Any] = []

    def start(name: str, traits: NodeTraits) -> Any:
        zone, weight, memory_limit_bytes = traits
        assert weight is not None
        started.append((name, zone, weight, memory_limit_bytes))
        return FakeProcess(name)

    spec = ClusterSpec(run_dir="/run", nodes=1, replicas=1, respawn=True)
    nodes = Nodes(spec, start=start, call_later=lambda delay_s, then: due.append(then), announce=lambda *_: None)
    assert nodes.add(1) == ["server1"]
    assert nodes.add(1, "rack2", 2.0, 2**30) == ["server2"]
    (child,) = (child for child in nodes.children() if child.name == "server2")
    child.up, child.exit_status = False, -9
    nodes.on_exit(child, "was killed")
    due[0]()
    assert started == [("server1", "", 1.0, None), *[("server2", "rack2", 2.0, 2**30)] * 2]


# --- backoff and autoscaling ------------------------------------------------------------------------------------------


def test_backoff_grows_with_early_exits_and_resets_after_steady_run() -> None:
    backoff = Backoff(first_s=0.5, limit_s=2.0, steady_s=10.0)
    now_s = 100.0
    delays = []
    for _ in range(5):
        backoff.record_start(now_s)
        now_s += 1.0
        delays.append(backoff.delay_after_exit(now_s))
    assert delays == [0.0, 0.5, 1.0, 2.0, 2.0]
    backoff.record_start(now_s)
    assert backoff.delay_after_exit(now_s + 10.0) == 0.0


def advice(advice: str, nodes: int) -> dict[str, Any]:
    return {"advice": advice, "node": "server2", "reason": "REASON", "figures": {"nodes": nodes}}


class AutoscalerDriver:
    """Drives an autoscaler at its own poll interval."""

    def __init__(self) -> None:
        self.autoscaler = Autoscaler(Autoscale(2, 4, hold_s=8.0, cooldown_s=30.0))
        self.now_s = 1000.0

    def changes(self, what: str, nodes: int, duration_s: float) -> list[tuple[float, ScalingDecision]]:
        """Give the same advice for `duration_s`, and return each change with its time from the start."""
        assert self.autoscaler.interval_s == 2.0
        found = []
        begin_s = self.now_s
        while self.now_s < begin_s + duration_s:
            change = self.autoscaler.decide(advice(what, nodes), self.now_s)
            if change is not None:
                found.append((self.now_s - begin_s, change))
            self.now_s += 2.0
        return found


def test_autoscaler_waits_for_hold_time_and_cooldown() -> None:
    driver = AutoscalerDriver()
    assert driver.changes("add", 3, 6.0) == []
    assert driver.changes("none", 3, 2.0) == []  # interrupts the hold time
    ((after_s, change),) = driver.changes("add", 3, 20.0)
    assert (after_s, change.drain) == (8.0, None)
    assert re.fullmatch(r"REASON\D+8 s", change.reason)
    (again,) = driver.changes("add", 3, 22.0)  # 30 s after the first
    assert again[0] == 18.0
    assert driver.changes("drain", 3, 60.0)[0][1].drain == "server2"


def test_autoscaler_stays_within_bounds() -> None:
    assert AutoscalerDriver().changes("add", 4, 100.0) == []
    assert AutoscalerDriver().changes("drain", 2, 100.0) == []
    for what in ("none", "drain", "add"):
        change = AutoscalerDriver().changes(what, 1, 20.0)[0][1]
        assert change.drain is None, "below the lower bound, a node is added whatever the advice"
        assert re.findall(r"\d+", change.reason) == ["2", "8"]


def test_gap_in_advice_restarts_hold_time() -> None:
    driver = AutoscalerDriver()
    assert driver.changes("add", 3, 4.0) == []
    driver.now_s += 60.0
    assert driver.changes("add", 3, 10.0)[0][0] == 8.0


@pytest.mark.parametrize(("state", "added"), [("up", 1), ("respawning", 1), ("dead", 2)])
def test_autoscale_waits_for_a_starting_node_so_that_it_keeps_its_maximum(state, added):
    joined = [{"boot": "a"}, {"boot": "b"}]
    rows = []
    timers = []

    def add(count):
        rows.append({"name": f"new{len(rows)}", "boot": str(len(rows)), "state": "up"})
        return [rows[-1]["name"]]

    def poll_often():
        for _ in range(10):
            timers.pop()()

    link = SimpleNamespace(advise=lambda: advice("add", len(joined)), status=lambda: {"nodes": joined})
    AutoscaleLoop(
        Autoscale(2, 3, hold_s=0.0, cooldown_s=0.0),
        SimpleNamespace(add=add, rows=lambda: rows),
        SimpleNamespace(request=lambda ask, on_reply, on_error: on_reply(ask(link))),
        call_later=lambda delay_s, call: timers.append(call),
        announce=lambda text, level: None,
    ).schedule_poll()
    poll_often()
    assert len(rows) == 1
    rows[0]["state"] = state
    if state == "up":
        joined.append(rows[0])
    poll_often()
    assert len(rows) == added


# --- the run directory --------------------------------------------------------------------------------------------


def test_run_directory_admits_one_launcher(tmp_path: Path) -> None:
    first, second = RunDir(tmp_path / "run"), RunDir(tmp_path / "run")
    first.acquire()
    first.write({"supervisor": {"pid": 4711}})
    with pytest.raises(LaunchError, match=r"/run .*4711.*zkv stop") as refused:
        second.acquire()
    assert refused.value.exit_status == 2
    first.release()
    assert second.read() == {}
    second.acquire()
    second.release()


def test_release_keeps_logs_and_acquire_rotates_them(tmp_path: Path) -> None:
    run_dir = RunDir(tmp_path / "run")
    run_dir.acquire()
    run_dir.write({"nodes": []})
    run_dir.state.mkdir()
    (run_dir.state / "manager.sqlite").touch()
    run_dir.log("server1").write_text("said\n")
    run_dir.release()
    assert sorted(path.name for path in run_dir.path.iterdir()) == ["lock", "server1.log"]
    run_dir.acquire()
    assert sorted(path.name for path in run_dir.path.iterdir()) == ["lock", "server1.log.old"]
    run_dir.release()


@pytest.mark.parametrize("content", ["", "{", "[]", '{"nodes": 3}', '{"manager": 1, "nodes": [{"pid": "x"}, null]}'])
def test_damaged_cluster_file_does_not_prevent_start(tmp_path: Path, content: str) -> None:
    run_dir = RunDir(tmp_path)
    run_dir.lock_file.touch()
    run_dir.cluster_file.write_text(content)
    run_dir.acquire()
    run_dir.release()


def test_foreign_directory_is_refused_and_unchanged(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    with raises(LaunchError):
        RunDir(tmp_path).acquire()
    assert (tmp_path / "state").is_dir()
    assert not (tmp_path / "lock").exists()


def test_file_as_run_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with raises(LaunchError):
        RunDir(tmp_path / "file").acquire()


def test_run_directory_is_displayed_with_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert str(RunDir(Path("~/.zkv/default"))) == "~/.zkv/default"
    assert str(RunDir(Path("/elsewhere"))) == "/elsewhere"


# --- the loop -----------------------------------------------------------------------------------------------------


def test_timers_fire_in_order_and_can_be_cancelled(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> None:
    called: list[str] = []
    now_s = time.monotonic()
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: now_s)  # so that all delays count from the same moment
        loop.call_later(0.002, lambda: called.append("second"))
        loop.call_later(0.001, lambda: called.append("first"))
        loop.call_later(0.0015, lambda: called.append("never")).cancel()
    while len(called) < 2:
        loop.run_once()
    assert called == ["first", "second"]


def test_callback_removed_in_same_iteration_does_not_run(loop: Loop) -> None:
    pairs = [socket.socketpair() for _ in range(2)]
    called: list[int] = []

    def first_of_all(index: int) -> None:
        called.append(index)
        loop.remove(pairs[1 - index][0].fileno())

    for index, (ours, theirs) in enumerate(pairs):
        loop.add(ours.fileno(), lambda index=index: first_of_all(index))  # type: ignore[misc]
        theirs.send(b"x")
    loop.run_once()
    assert len(called) == 1
    loop.remove(pairs[called[0]][0].fileno())
    for pair in pairs:
        for end in pair:
            end.close()


def test_posts_from_another_thread_run_in_order(loop: Loop) -> None:
    called: list[int] = []

    def post() -> None:
        for number in range(3):
            loop.post(lambda number=number: called.append(number))  # type: ignore[misc]

    thread = threading.Thread(target=post)
    thread.start()
    while len(called) < 3:
        loop.run_once()
    thread.join()
    assert called == [0, 1, 2]


def test_exception_of_a_callback_ends_the_round_and_reaches_the_owner(loop: Loop) -> None:
    called: list[str] = []
    loop.post(lambda: called.remove("missing"))
    loop.post(lambda: called.append("next"))
    with pytest.raises(ValueError, match="not in list"):
        loop.run_once()
    assert called == []


def test_repeated_signal_is_handled_once_and_before_a_readable_descriptor() -> None:
    called: list[str] = []
    previous = signal.getsignal(signal.SIGUSR1)
    ours, theirs = socket.socketpair()
    with closing(Loop()) as loop, ours, theirs:
        loop.on_signals([signal.SIGUSR1], lambda: called.append("signal"))
        loop.add(ours.fileno(), lambda: called.append("descriptor"))
        for _ in range(2):
            signal.raise_signal(signal.SIGUSR1)
            signal.raise_signal(signal.SIGUSR1)
            theirs.send(b"x")
            loop.run_once()
    assert called == ["signal", "descriptor"] * 2
    assert signal.getsignal(signal.SIGUSR1) == previous


def test_post_after_close_does_nothing() -> None:
    loop = Loop()
    loop.close()
    loop.post(lambda: pytest.fail("the callback ran after close"))


# --- the control socket -----------------------------------------------------------------------------------------------


class EchoServer:
    """A control server whose loop runs in the test's thread while a client waits in another."""

    def __init__(self, loop: Loop, run_dir: RunDir) -> None:
        self.loop = loop
        self.requests: list[dict[str, Any]] = []
        run_dir.path.mkdir(exist_ok=True)
        self.server = ControlServer(loop, run_dir, self._handle)

    def _handle(self, request: dict[str, Any], reply: ControlReply) -> None:
        self.requests.append(request)
        if request["do"] == "break":
            raise TypeError("unexpected")
        if request["do"] == "fail":
            reply.error("refused", exit_status=2)
        else:
            reply.ok(echo=request)

    def serve_while(self, target: Any) -> list[Any]:
        results: list[Any] = []

        def caller() -> None:
            try:
                results.append(target())
            except LaunchError as error:
                results.append(error)
            self.loop.post(lambda: None)

        thread = threading.Thread(target=caller)
        thread.start()
        while not results:
            self.loop.run_once()
        thread.join()
        return results


def test_call_returns_reply_or_raises_its_error(loop: Loop, tmp_path: Path) -> None:
    run_dir = RunDir(tmp_path / ("d" * 120))  # longer than the limit for a socket address
    server = EchoServer(loop, run_dir)
    assert run_dir.socket.stat().st_mode & 0o777 == 0o600
    request = {"do": "status", "names": ["server1"]}
    assert server.serve_while(lambda: call(run_dir, request)) == [{"echo": request}]
    [error] = server.serve_while(lambda: call(run_dir, {"do": "fail"}))
    assert (str(error), error.exit_status) == ("refused", 2)
    [error] = server.serve_while(lambda: call(run_dir, {"do": "break"}))
    assert "TypeError: unexpected" in str(error)
    assert server.serve_while(lambda: call(run_dir, request)) == [{"echo": request}]
    loop.close()
    with pytest.raises(NotRunning):  # the file still exists, but nothing is listening
        call(run_dir, request)


@pytest.mark.parametrize("line", [b"nonsense\n", b"[1]\n", b"\xff\n", b'"do"\n'])
def test_malformed_request_is_refused(loop: Loop, tmp_path: Path, line: bytes) -> None:
    run_dir = RunDir(tmp_path)
    server = EchoServer(loop, run_dir)

    def ask() -> Any:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(run_dir.socket))
            connection.sendall(line)
            with connection.makefile() as lines:
                return json.loads(lines.readline())

    [reply] = server.serve_while(ask)
    check_wording(reply.pop("error"))
    assert reply == {"ok": False, "exit_status": 2}
    assert server.requests == []


def test_call_times_out_if_launcher_does_not_reply(loop: Loop, tmp_path: Path) -> None:
    run_dir = RunDir(tmp_path)
    EchoServer(loop, run_dir)
    with pytest.raises(NoAnswer):
        call(run_dir, {"do": "status"}, timeout_s=0.01)


# --- ports --------------------------------------------------------------------------------------------------------


def test_reserved_port_queues_connections_and_is_exclusive() -> None:
    with reserve(0) as reserved:
        port = reserved.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)):  # queued until a manager accepts it
            pass
        with pytest.raises(LaunchError, match=f"{port}.*--port") as refused:
            reserve(port)
        assert refused.value.exit_status == 2
