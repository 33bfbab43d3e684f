"""The ssh and Slurm backends, with shell scripts in place of Slurm's commands."""

from __future__ import annotations

import errno
import os
import socket
from collections import Counter
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zkv.cli.commands.remote_options import RESERVED_BYTES, memory_limit_for
from zkv.core.shardmap import Shard, ShardMap
from zkv.errors import SettingError
from zkv.launcher.loop import Loop
from zkv.launcher.remote import slurm
from zkv.launcher.remote.agent import _is_usable
from zkv.launcher.remote.backends import Allocation, Slurm, Ssh
from zkv.launcher.remote.supervisor import MISSED_PINGS_LIMIT, RemoteSupervisor
from zkv.launcher.spec import Remote
from zkv.runtime.node.resident_memory import MIB, overhead_bytes

BUSY = "echo 'slurm_load_jobs error: Socket timed out on send/recv operation' >&2; exit 1"


@pytest.fixture
def script(tmp_path, monkeypatch):
    def write(name, text):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)

    for name in [name for name in os.environ if name.startswith(("SLURM_", "SALLOC_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    for name in ("srun", "ssh", "salloc", "squeue", "scancel"):
        write(name, "exit 1")
    write("scontrol", 'echo "scontrol: warning" >&2; test -z "$SLURM_CLUSTERS" && echo n1 n2')
    return write


@pytest.fixture
def loop():
    with closing(Loop()) as made:
        made.call_later(30, lambda: pytest.fail("nothing happened"))
        yield made


@pytest.fixture
def in_job(script, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "77")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n[1-2]")


@pytest.mark.parametrize(
    ("squeue", "state"),
    [
        (BUSY, "unknown"),
        ("true", "unknown"),
        ("echo 78 COMPLETED", "unknown"),
        ("echo 78 COMPLETED; echo 77 RUNNING", "alive"),
        ("echo 77 SUSPENDED", "alive"),
        ("echo CLUSTER: b; echo 77 TIMEOUT", "ended"),
        ("echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1", "ended"),
    ],
)
def test_job_state_is_ended_only_on_an_answer_of_the_controller(script, squeue, state):
    script("squeue", squeue)
    assert slurm.job_state("77") == state


@pytest.mark.parametrize(
    ("squeue", "is_lost", "host"),
    [(BUSY, False, "n2"), ("echo 77 RUNNING", False, "n1"), ("echo 77 FAILED", True, "n2")],
)
def test_allocation_after_a_failed_step_follows_the_controller(script, in_job, loop, tmp_path, squeue, is_lost, host):
    script("squeue", squeue)
    backend, lost = Allocation(Remote("allocation")), Mock()
    backend.begin(loop, 2, tmp_path / "log", Mock(), lost)
    backend.record_failure("n2")
    loop.run_once()
    assert lost.called == is_lost
    assert backend.place("server2", "n2", Counter(["n1"]))[0].name == host


def test_allocation_does_not_parse_scontrol_messages_as_hosts(script, in_job):
    assert Allocation(Remote("allocation")).size() == 2
    script("scontrol", "echo fatal error >&2; exit 1")
    with pytest.raises(SettingError):
        Allocation(Remote("allocation")).size()


def test_environment_has_the_users_choices_for_salloc_and_srun_but_not_the_outer_job(script, in_job, monkeypatch):
    given = {"SLURM_ACCOUNT": "a", "SLURM_QOS": "q", "SLURM_PARTITION": "x", "SALLOC_PARTITION": "p"}
    for name, value in (given | {"SQUEUE_USERS": "u"}).items():
        monkeypatch.setenv(name, value)
    found = {name: value for name, value in slurm.environment().items() if name.startswith(("SLURM", "SALL", "SQU"))}
    wanted = {"ACCOUNT": "a", "QOS": "q", "PARTITION": "p"}
    assert found == {f"{prefix}_{name}": value for prefix in ("SLURM", "SALLOC") for name, value in wanted.items()}


@pytest.mark.parametrize("state", ["RUNNING", "CANCELLED"])
def test_slurm_uses_the_cluster_of_its_job_and_outlives_salloc(script, loop, tmp_path, monkeypatch, state):
    monkeypatch.setenv("SLURM_CLUSTERS", "a,b")
    grant = 'SLURM_JOB_ID=77 SLURM_CLUSTER_NAME=${SLURM_CLUSTERS#*,} exec "$@" < /dev/null'
    script("salloc", f'while [ "$1" != sh ]; do shift; done; {grant}')
    script("squeue", f'test "$1" = --clusters=b && echo 77 {state}')
    script("scancel", f'echo "$@" > "{tmp_path}/cancelled"')
    backend, lost, answered = Slurm(Remote("slurm")), Mock(), []
    post = loop.post
    monkeypatch.setattr(loop, "post", lambda callback: post(lambda: answered.append(callback())))
    backend.begin(loop, 2, tmp_path / "log", Mock(), lost)
    while not answered:
        loop.run_once()
    for taken, host in ((["n1"], "n2"), (["n1", "n2"], "")):
        placed, command = backend.place("server3", "", Counter(taken))
        assert (placed.name, "--clusters=b" in command) == (host, True)
    backend.close()
    assert lost.called == (state == "CANCELLED")
    assert [file.read_text() for file in tmp_path.glob("cancelled")] == ["--clusters=b 77\n"] * (not lost.called)


def test_ssh_keeps_a_node_on_an_unlisted_host_that_has_answered_since_it_failed(script, tmp_path):
    (tmp_path / "hosts").write_text("alpha")
    backend = Ssh(Remote(f"ssh:{tmp_path}/hosts"))
    backend.record_failure("beta")
    assert backend.place("server2", "beta", Counter())[0].name == "alpha"
    backend.record_success("beta")
    assert backend.place("server2", "beta", Counter())[0].name == "beta"


@pytest.mark.parametrize(("number", "stays"), [(errno.EADDRNOTAVAIL, False), (errno.EADDRINUSE, True)])
def test_agent_keeps_process_unless_its_address_is_gone(monkeypatch, number, stays):
    assert _is_usable("tcp://127.0.0.1:5", "")
    assert not _is_usable("tcp://127.0.0.1:5", "127.0.0.2")
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=OSError(number, "")))
    assert _is_usable("tcp://127.0.0.1:5", "") == stays


@pytest.mark.parametrize(
    ("replicas", "excess", "is_dropped"), [((5,), 1, False), ((6,), 1, True), ((6,), -MISSED_PINGS_LIMIT, False)]
)
def test_unresponsive_agent_is_dropped_only_if_no_shard_needs_its_node(replicas, excess, is_dropped):
    launcher = Mock(_backend=Mock(persistent=False), _checking=set())
    machine = Mock(processes={"server1": SimpleNamespace(endpoint="tcp://127.0.0.1:5", boot_id=5)})
    machine.name, machine.missed_pings = "server1", MISSED_PINGS_LIMIT + excess
    RemoteSupervisor._drop_unresponsive(launcher, machine)
    assert not machine.pipes.close.called
    launcher.manager_link.request.call_args.args[1](ShardMap(1, 1, {}, (Shard(1, 1, replicas),)))
    assert machine.pipes.close.called == is_dropped


@pytest.mark.parametrize("mem_mib", [300, 512, 1024, 8192])
@pytest.mark.parametrize("history", [16 * MIB, 100 * MIB])
def test_memory_of_leaves_room_for_the_overhead(mem_mib, history):
    limit = memory_limit_for(str(mem_mib), history)["memory_limit_bytes"]
    assert limit > 0
    assert limit + overhead_bytes(limit, history) + RESERVED_BYTES <= mem_mib * MIB


def test_memory_of_handles_large_zero_and_too_small_sizes():
    assert memory_limit_for("10G", 16 * MIB) == {"memory_limit_bytes": 6 * 1024 * MIB}
    assert memory_limit_for("0", 16 * MIB) == {"memory_limit_bytes": 0}
    with pytest.raises(SettingError, match="210M"):
        memory_limit_for("209M", 16 * MIB)
    assert memory_limit_for("210M", 16 * MIB)["memory_limit_bytes"] >= MIB
