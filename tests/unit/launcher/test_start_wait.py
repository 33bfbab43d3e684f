"""How long a launcher waits for slow machines, in virtual time. No process is started."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zkv.launcher import start_watch, supervisor
from zkv.launcher.factory import create_supervisor
from zkv.launcher.remote.supervisor import MISSED_PINGS_LIMIT, RemoteSupervisor
from zkv.launcher.spec import ClusterSpec, NodeTraits
from zkv.launcher.start_wait import LOAD_S, STALL_S, StartWait


@pytest.mark.parametrize(
    ("timeout_s", "is_resuming", "listens_s", "gives_up_s"),
    [
        pytest.param(None, False, 80, 80 + STALL_S + 80, id="slow process"),
        pytest.param(None, False, None, LOAD_S, id="hung process"),
        pytest.param(30, False, 80, 30, id="timeout before progress"),
        pytest.param(30, False, 20, 30, id="timeout despite progress"),
        pytest.param(30, True, 900, 930, id="timeout counts from the last replay"),
    ],
)
def test_start_that_serves_nothing_gives_up(tmp_path, monkeypatch, timeout_s, is_resuming, listens_s, gives_up_s):
    now_s = 0
    for module in (supervisor, start_watch):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now_s))
    launcher = create_supervisor(
        ClusterSpec(str(tmp_path), 1, 1, start_timeout_s=timeout_s), on_ready=Mock(), say=Mock()
    )
    node = SimpleNamespace(name="server1", up=True, start_requested=True, endpoint=None, pid=None, start_time=None)
    launcher.nodes = Mock(children=lambda: [node])
    launcher._fail = launcher._fail_without_data = Mock()
    launcher._previous_nodes = {"server1": NodeTraits()} if is_resuming else {}
    watch = launcher._start_watch
    watch.progress = Mock()
    watch.serves_nothing = True
    watch.wait = launcher._new_wait()
    with closing(launcher._loop):
        while not launcher._fail.called and now_s <= gives_up_s:
            now_s += 1
            if now_s == listens_s:
                node.endpoint = "tcp://127.0.0.1:1"
                launcher.on_child_ready(node)
            watch.check_time()
    assert now_s == gives_up_s


def test_only_new_steps_are_progress():
    wait = StartWait(0, None, list, is_resuming=False)
    steps = [("up", 8, 0), ("up", 4, 0), ("dead", 8, 0), ("up", 4, 1), ("dead", 8, 2), ("up", 3, 0)]
    for now_s, (state, inactive, stalled_s) in enumerate(steps):
        nodes = [{"name": "server1", "state": state}]
        wait.record_status({"health": "unavailable", "inactive_shards": inactive, "nodes": nodes}, now_s)
        assert wait.left_s(now_s, is_loading=False) == STALL_S - stalled_s


@pytest.mark.parametrize("is_ssh", [True, False])
def test_agent_has_time_to_load_when_its_machine_returns(is_ssh):
    launcher = Mock(_backend=Mock(persistent=is_ssh), _dead_s=0.8, _start_watch=Mock(wait=Mock(process_start_s=20)))
    assert RemoteSupervisor._pings_limit(launcher, Mock(address="")) > 80
    assert RemoteSupervisor._pings_limit(launcher, Mock(address="10.0.0.1")) == MISSED_PINGS_LIMIT
