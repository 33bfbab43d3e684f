"""Fixed ports and a real firewall. The test runs this file as a program in a network namespace of its own."""

import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process.support import BRIEFLY_STEADY, WAIT_S, as_flags, command, eventually, own_network, run, succeed
from zkv import Client
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process
ROOT = Path(__file__).parents[3]
NFT = shutil.which("nft") or shutil.which("/usr/sbin/nft")
MANAGER = "tcp://127.0.0.1:5550"


def output_of(*words):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


def block(ports):
    output_of(
        NFT, f"table inet zkv {{ chain input {{ type filter hook input priority 0; tcp dport {ports} drop; }}; }}"
    )


def start(stack, name, *flags):
    """Start a process with the ports of its file for systemd."""
    ports = dict(re.findall(r"(?m)^(\w+_PORT\w*)=(.*)", (ROOT / f"launch/systemd/{name}.env").read_text()))
    process = stack.enter_context(subprocess.Popen(command(name, *flags), env=os.environ | ports))
    stack.callback(process.kill)
    return process


def start_cluster(stack):
    start(stack, "manager", "--state-dir=manager", "--nodes=2", "--replicas=2", "--shards=4", *as_flags(BRIEFLY_STEADY))
    nodes = [start(stack, "node", f"--name={name}", f"--data-dir={name}") for name in "ab"]
    eventually(lambda: listening() == {5550, 5551, 5552, 5560, 5561, 5562, 5563}, "only the fixed ports are open")
    await_blocked(5551, 5552)
    return nodes


def listening():
    return {int(port) for port in re.findall(r":(\d+)", output_of("ss", "-Hltn"))}


def await_blocked(*ports):
    def is_reported():
        status = link.status()
        blocked = {row["port"]: row["nodes"] for row in status.get("blocked_ports", ())}
        return status["health"] == "healthy" and blocked == {port: ["a", "b"] for port in ports}

    with AdminLink(MANAGER, WAIT_S) as link:
        eventually(is_reported, f"the blocked ports are {ports}")


def probes_within_seconds(port):
    return re.search(r"keepalive,[\d.]+(sec|ms)", output_of("ss", "-Htno", f"sport = {port}"))


def main():
    succeed("admin", "secret", "new", "secret")
    os.environ.update(ZKV_SECRET_FILE="secret", ZKV_MANAGER=MANAGER)
    block("5551-5552")
    with ExitStack() as stack:
        start_cluster(stack)
        with Client(MANAGER, WAIT_S) as kv:
            kv.mput(dict.fromkeys("abcdefgh", 1), ttl_s=3600)
    with ExitStack() as stack:
        nodes = start_cluster(stack)
        kv = stack.enter_context(Client(MANAGER, WAIT_S))
        assert kv.get("a") == 1
        output_of(NFT, "delete table inet zkv")
        await_blocked()
        block("5551-5552")
        await_blocked(5551, 5552)
        nodes[0].kill()
        assert [kv.incr(key) for key in "abcdefgh"] == [2] * 8
        start(stack, "gateway")
        eventually(lambda: 6379 in listening(), "the gateway listens")
        with socket.create_connection(("127.0.0.1", 6379)):
            eventually(lambda: all(map(probes_within_seconds, (5550, 6379))), "idle peers are probed")


@pytest.mark.skipif(not NFT, reason="there is no nft here (apt install nftables)")
def test_cluster_restarts_and_fails_over_with_only_the_main_port_of_the_manager(tmp_path):
    inside = own_network()
    if not inside or subprocess.run([*inside, NFT, "add table inet zkv"], check=False).returncode:
        pytest.skip("needs user namespaces with a firewall")
    program = [*inside, "unshare", "-mpf", "--kill-child", "--mount-proc", sys.executable, "-P", __file__]
    subprocess.run(program, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, timeout=6 * WAIT_S, check=True)


def test_manager_does_not_replace_a_given_port_that_is_in_use():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = run("manager", "--in-memory", "--bind=tcp://127.0.0.1:0", f"--map-port={taken.getsockname()[1]}")
    assert (done.returncode, "--map-port" in done.stderr) == (2, True)


if __name__ == "__main__":
    main()
