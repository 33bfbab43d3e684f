"""The manager as a process: its port, its stored state, its probes and its shutdown."""

from __future__ import annotations

import os
import re
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.process.support import BRIEFLY_STEADY, STEADY, WAIT_S, eventually, run, succeed, with_growing_timeout
from tests.support.servers import permitted
from tests.support.wording import check_wording
from zkv import Client, LocalCluster, __version__
from zkv.core.protocol import wire
from zkv.core.shardmap import shard_of
from zkv.errors import ManagerUnreachable
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport import sockets
from zkv.runtime.transport.addresses import stack_id

pytestmark = [pytest.mark.process, pytest.mark.lowest("pyzmq")]

BOOT = 2**40

Start = Callable[..., tuple["subprocess.Popen[str]", str]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Yield a function that starts a manager. Managers that are still running are killed after the test."""
    with ExitStack() as stack:

        def start(*arguments: str) -> tuple[subprocess.Popen[str], str]:
            reader, writer = os.pipe()
            command = permitted([sys.executable, "-m", "zkv.cli.manager", *arguments, "--ready-fd", str(writer)])
            process = subprocess.Popen(command, pass_fds=[writer], stderr=subprocess.PIPE, text=True)
            stack.callback(_kill, process)
            os.close(writer)
            with os.fdopen(reader) as ready:
                return process, ready.readline().strip()

        yield start


def _kill(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.communicate()


def request(endpoint: str, kind: int, body: Any, reply_kind: int) -> Any:
    """Send one frame as a node would, and return the body of the reply of kind `reply_kind`."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = sockets.dealer(context)
    try:
        sockets.connect(dealer, endpoint)
        assert dealer.poll(int(WAIT_S * 1000), zmq.POLLOUT)
        dealer.send(wire.encode(kind, 0, BOOT, 0, 0, body))
        while dealer.poll(int(WAIT_S * 1000)):
            frame = dealer.recv()
            if wire.decode_header(frame).kind == reply_kind:
                return wire.decode_body(frame)
        raise AssertionError("no reply")
    finally:
        context.destroy(linger=0)


def test_manager_keeps_state_across_restart_and_exits_on_sigterm(start: Start, tmp_path: Path) -> None:
    flags = ("--state-dir", str(tmp_path), "--nodes", "2", "--replicas", "2", "--founding")
    process, endpoint = start("--bind", "tcp://127.0.0.1:0", *flags)
    with AdminLink(endpoint, WAIT_S) as link:
        first = link.status()
    assert first["health"] == "forming"
    assert accepts_death_reports(endpoint)
    _, *ports, boot, cluster_ms = request(endpoint, wire.HELLO, {"release": __version__}, wire.WELCOME)
    assert cluster_ms > 1_700_000_000_000, "cluster time begins as Unix time"

    process.kill()
    process.wait()
    process, again = start("--bind", endpoint, "--state-dir", str(tmp_path))
    assert again == endpoint
    settings, *ports_again, boot_again, _ = request(endpoint, wire.HELLO, {"release": __version__}, wire.WELCOME)
    assert ports_again == ports, "the ports are reused, so that peers reconnect"
    assert boot_again != boot
    assert settings["nodes"] == 2, "the stored settings take precedence"
    with AdminLink(endpoint, WAIT_S) as link:
        assert link.status()["cluster"] == first["cluster"]

    process.send_signal(signal.SIGTERM)
    _, log = process.communicate(timeout=WAIT_S)
    assert process.returncode == 0
    assert "Traceback" not in log
    with AdminLink(endpoint, timeout_s=0.1) as link, pytest.raises(ManagerUnreachable, match=endpoint):
        link.status()


def accepts_death_reports(endpoint: str) -> bool:
    """Return whether the manager accepts repeated reports that an unknown node is dead, without changing the map."""
    with AdminLink(endpoint, WAIT_S) as link:
        link.report_dead(BOOT + 1)
        link.report_dead(BOOT + 1)
        return link.map().version == 0


def test_manager_with_unusable_port_or_state_exits_with_advice(start: Start, tmp_path: Path) -> None:
    _, endpoint = start("--bind", "tcp://127.0.0.1:0", "--state-dir", str(tmp_path))
    port = endpoint.rpartition(":")[2]
    for arguments, value in (
        (("--bind", endpoint, "--in-memory"), port),
        (("--bind", "tcp://nosuch.invalid:0", "--in-memory", "--insecure"), "nosuch.invalid"),
        (("--bind", "tcp://127.0.0.1:0", "--state-dir", str(tmp_path)), str(tmp_path)),
    ):
        process, nothing = start(*arguments)
        _, errors = process.communicate(timeout=WAIT_S)
        assert (process.returncode, nothing) == (2, "")
        assert value in errors
        check_wording(errors)
        assert len(errors.splitlines()) == 1


def test_node_that_cannot_start_exits_with_documented_status() -> None:
    assert re.search(r"(?is)exit status.*\b2\b.*\b3\b", succeed("node", "--help-all"))
    with LocalCluster(nodes=1, shards=16, **STEADY) as cluster:
        (node,) = cluster.status()["nodes"]
        for arguments, status, value in (
            (("--name", "server1"), 3, node["endpoint"]),
            (("--name", "server2", "--bind", node["endpoint"]), 2, node["endpoint"]),
            (("--name", "server2", "--bind", "tcp://nosuch.invalid:0", "--insecure"), 2, "nosuch.invalid"),
        ):
            done = run("node", *arguments, "--manager", cluster.manager)
            assert done.returncode == status
            assert value in done.stderr.splitlines()[-1]
            check_wording(done.stderr.splitlines()[-1])


def test_refused_connection_proves_node_dead(start: Start) -> None:
    _, endpoint = start("--bind", "tcp://127.0.0.1:0", "--in-memory", "--founding", "--nodes", "1", "--replicas", "1")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        body = {"name": "n", "endpoint": f"tcp://127.0.0.1:{listener.getsockname()[1]}", "bound": True}
        body |= {"stack": stack_id(), "version": __version__}
        request(endpoint, wire.JOIN, body, wire.WELCOME)
        with AdminLink(endpoint, WAIT_S) as link:
            eventually(lambda: state_of_node(link) == "down", "it is down: a port that accepts proves nothing")
            listener.close()
            eventually(lambda: state_of_node(link) == "dead", "it is dead")


def state_of_node(link: AdminLink) -> str:
    (node,) = link.status()["nodes"]
    return node["state"]


def test_damaged_or_deleted_state_is_recovered_from_nodes() -> None:
    """The manager gets the shard map from the nodes, and the cluster still heals after the next node failure."""
    keys = [f"key{number}" for number in range(100)]
    with (
        LocalCluster(nodes=3, replicas=2, shards=16, **BRIEFLY_STEADY) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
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
        cluster.wait_healthy()  # a node that dies before it has shown its map needs an operator
        cluster.kill("server2")
        status = cluster.wait_healthy()
        assert status["cluster"] == before
        assert len([node for node in status["nodes"] if node["state"] == "up"]) == 2
        assert kv.mget(keys) == list(range(100))
        assert state.with_name("manager.sqlite.damaged1").exists()


def test_manager_with_full_disk_reports_it_and_resumes_later() -> None:
    """A file size limit simulates the full disk."""
    with LocalCluster(nodes=3, replicas=2, shards=16, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput({f"key{number}": number for number in range(100)})
        shard_map = kv._get_connection().core.map
        (doomed,) = (boot for boot, member in shard_map.members.items() if member.name == "server3")
        unaffected = next(n for n in range(100) if doomed not in shard_map.shards[shard_of(f"key{n}", 16)].replicas)
        pid = cluster.status()["manager"]["pid"]
        _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, hard))
        cluster.kill("server3")  # the manager cannot store this death

        def reason() -> str:
            with Client(cluster.manager, timeout_s=0.2, read="any", sticky=True) as fresh:  # on a new connection
                try:
                    fresh.get("key1")
                except ManagerUnreachable as error:
                    return str(error)
            return ""

        def refusal(timeout_s: float) -> str:
            with AdminLink(cluster.manager, timeout_s) as link, pytest.raises(ManagerUnreachable) as caught:
                link.status()
            return str(caught.value) if "manager.sqlite" in str(caught.value) else ""

        eventually(lambda: "manager.sqlite" in reason(), "the error names the state file")
        assert kv.get(f"key{unaffected}") == unaffected
        message = with_growing_timeout(refusal, "the refusal arrives within the timeout")
        check_wording(re.sub(r"(manager\.sqlite): [^:]*", r"\1: <SQLite error>", message))
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard, hard))
        with AdminLink(cluster.manager, timeout_s=WAIT_S) as link:
            link.status()  # the manager replies again
        assert cluster.wait_healthy()["health"] == "healthy"
        assert cluster.status()["manager"]["pid"] == pid
        assert kv.mget([f"key{number}" for number in range(100)]) == list(range(100))
