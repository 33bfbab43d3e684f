"""The manager as a process: its port, its state, its probes, its end."""

from __future__ import annotations

import os
import re
import resource
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.process.support import WAIT_S, eventually, run, succeed
from zkv import Client, LocalCluster
from zkv.core.protocol import wire
from zkv.errors import ManagerUnreachable
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport import sockets
from zkv.runtime.transport.addresses import stack_id

pytestmark = pytest.mark.process

BOOT = 2**40
GIVE_UP_S = 30
"""Timeout for what must happen. Only a failing test takes that long."""

Start = Callable[..., tuple["subprocess.Popen[str]", str]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts managers, and ends those that are left at the end of the test."""
    with ExitStack() as stack:

        def start(*arguments: str) -> tuple[subprocess.Popen[str], str]:
            reader, writer = os.pipe()
            command = [sys.executable, "-m", "zkv.cli.manager", *arguments, "--ready-fd", str(writer)]
            process = subprocess.Popen(command, pass_fds=[writer], stderr=subprocess.PIPE, text=True)
            stack.callback(_end, process)
            os.close(writer)
            with os.fdopen(reader) as ready:
                return process, ready.readline().strip()

        yield start


def _end(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.communicate()


def ask(endpoint: str, kind: int, body: Any, answer: int) -> Any:
    """Send one frame as a node would; returns the body of the reply whose kind is `answer`."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = sockets.dealer(context)
    try:
        sockets.connect(dealer, endpoint)
        assert dealer.poll(GIVE_UP_S * 1000, zmq.POLLOUT)
        dealer.send(wire.encode(kind, 0, BOOT, 0, 0, body))
        while dealer.poll(GIVE_UP_S * 1000):
            frame = dealer.recv()
            if wire.decode_header(frame).kind == answer:
                return wire.decode_body(frame)
        raise AssertionError("no answer")
    finally:
        context.destroy(linger=0)


def test_it_serves_keeps_its_state_and_ends_cleanly(start: Start, tmp_path: Path) -> None:
    flags = ("--state-dir", str(tmp_path), "--nodes", "2", "--replicas", "2", "--founding")
    process, endpoint = start("--bind", "tcp://127.0.0.1:0", *flags)
    with AdminLink(endpoint) as link:
        first = link.status()
    assert first["health"] == "forming"
    assert link_refuses_nothing(endpoint)
    _, *ports, boot, cluster_ms = ask(endpoint, wire.HELLO, None, wire.WELCOME)
    assert cluster_ms > 1_700_000_000_000, "cluster time begins as Unix time"

    process.kill()
    process.wait()
    process, again = start("--bind", endpoint, "--state-dir", str(tmp_path))
    assert again == endpoint
    settings, *ports_again, boot_again, _ = ask(endpoint, wire.HELLO, None, wire.WELCOME)
    assert ports_again == ports, "sockets of nodes and clients find it again by themselves"
    assert boot_again != boot
    assert settings["nodes"] == 2, "the state's settings win"
    with AdminLink(endpoint) as link:
        assert link.status()["cluster"] == first["cluster"]

    process.send_signal(signal.SIGTERM)
    _, log = process.communicate(timeout=GIVE_UP_S)
    assert process.returncode == 0
    assert "Traceback" not in log
    with AdminLink(endpoint, timeout_s=0.1) as link, pytest.raises(ManagerUnreachable, match="no manager answers"):
        link.status()


def link_refuses_nothing(endpoint: str) -> bool:
    """Whether the manager accepts, even repeatedly, a report that an unknown node is dead."""
    with AdminLink(endpoint) as link:
        link.report_dead(BOOT + 1)
        link.report_dead(BOOT + 1)
        return link.map().version == 0


def test_a_second_manager_is_told_what_to_do(start: Start, tmp_path: Path) -> None:
    _, endpoint = start("--bind", "tcp://127.0.0.1:0", "--state-dir", str(tmp_path))
    port = endpoint.rpartition(":")[2]
    for arguments, message in (
        (("--bind", endpoint, "--in-memory"), f"port {port} is taken"),
        (("--bind", endpoint, "--in-memory"), "`zkv-launch stop` ends a cluster"),
        (
            ("--bind", "tcp://nosuch.invalid:0", "--in-memory", "--insecure"),
            "nosuch.invalid is no address of this machine",
        ),
        (("--bind", "tcp://127.0.0.1:0", "--state-dir", str(tmp_path)), "in use by another manager"),
    ):
        process, nothing = start(*arguments)
        _, errors = process.communicate(timeout=GIVE_UP_S)
        assert (process.returncode, nothing) == (2, "")
        assert message in errors
        assert len(errors.splitlines()) == 1


def test_a_node_that_cannot_be_says_why_and_ends_with_the_status_that_its_help_names() -> None:
    assert "3 if the manager does not let it in" in succeed("node", "--help")
    with LocalCluster(nodes=1, shards=16) as cluster:
        (node,) = cluster.status()["nodes"]
        for arguments, status, why in (
            (("--name", "server1"), 3, f"the name server1 is taken by the node at {node['endpoint']}"),
            (("--name", "server2", "--bind", node["endpoint"]), 2, "is taken: choose another one"),
            (
                ("--name", "server2", "--bind", "tcp://nosuch.invalid:0", "--insecure"),
                2,
                "is no address of this machine",
            ),
        ):
            done = run("node", *arguments, "--manager", cluster.manager)
            assert done.returncode == status
            assert why in done.stderr.splitlines()[-1]


def test_a_refused_port_proves_a_death(start: Start) -> None:
    _, endpoint = start("--bind", "tcp://127.0.0.1:0", "--in-memory", "--founding", "--nodes", "1", "--replicas", "1")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        body = {"name": "n", "endpoint": f"tcp://127.0.0.1:{listener.getsockname()[1]}", "bound": True}
        body["stack"] = stack_id()
        ask(endpoint, wire.JOIN, body, wire.WELCOME)
        with AdminLink(endpoint) as link:
            assert state_becomes(link, "down"), "a port that accepts proves nothing"
            listener.close()
            assert state_becomes(link, "dead")


def state_becomes(link: AdminLink, wanted: str) -> bool:
    deadline = time.monotonic() + GIVE_UP_S
    while time.monotonic() < deadline:
        (node,) = link.status()["nodes"]
        if node["state"] == wanted:
            return True
    return False


def test_a_state_that_is_damaged_or_gone_costs_nothing() -> None:
    """The nodes know the shard map: the manager gets it from them, and the cluster heals after the next death."""
    keys = [f"key{number}" for number in range(100)]
    with LocalCluster(nodes=4, replicas=2, shards=16) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(dict(zip(keys, range(100), strict=True)))
        state = cluster.run_dir / "state" / "manager.sqlite"
        before = cluster.health()["cluster"]
        for left in (b"garbage" * 1000, None):
            pid = cluster.status()["manager"]["pid"]
            os.kill(pid, signal.SIGSTOP)
            for file in state.parent.glob("manager.sqlite*"):
                if "damaged" not in file.name:
                    file.unlink()
            if left is not None:
                state.write_bytes(left)
            os.kill(pid, signal.SIGKILL)
            cluster.restart_manager()
        cluster.kill("server2")
        status = cluster.wait_healthy()
        assert status["cluster"] == before
        assert len([node for node in status["nodes"] if node["state"] == "up"]) == 3
        assert kv.mget(keys) == list(range(100))
        assert state.with_name("manager.sqlite.damaged1").exists()


def test_a_manager_whose_disk_is_full_says_so_and_goes_on_when_there_is_room() -> None:
    """A limit on the size of files stands for a full disk."""
    with LocalCluster(nodes=3, replicas=2, shards=16) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        stays = {kv.put(f"key{number}", number).server: number for number in range(100)}
        pid = cluster.status()["manager"]["pid"]
        _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, hard))
        cluster.kill("server3")  # the manager cannot store this death

        def why() -> str:
            with Client(cluster.manager, timeout_s=0.2, read="any", sticky=True) as stranger:  # not on kv's connection
                try:
                    stranger.get("key1")
                except ManagerUnreachable as error:
                    return str(error)
            return ""

        eventually(lambda: re.search("cannot write its state to .*: make room there", why()), "it says what is wrong")
        assert kv.get(f"key{stays['server1']}") == stays["server1"]
        with AdminLink(cluster.manager, timeout_s=0.1) as link, pytest.raises(ManagerUnreachable, match="make room"):
            link.status()
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard, hard))
        with AdminLink(cluster.manager, timeout_s=WAIT_S) as link:
            link.status()  # the manager answers again
        assert cluster.wait_healthy()["health"] == "healthy"
        assert cluster.status()["manager"]["pid"] == pid
        assert kv.mget([f"key{number}" for number in range(100)]) == list(range(100))
