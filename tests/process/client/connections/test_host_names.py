"""Tests of host names with IPv6 addresses, in a network and mount namespace with its own hosts file."""

import shutil
import subprocess
import sys

import pytest

HOSTS = "127.0.0.1 localhost\n::1 six.test\n::1 both.test\n127.0.0.1 both.test\n"
PROGRAM = """
import asyncio, subprocess, sys
from contextlib import ExitStack
import zkv
from zkv.launcher.processes import python_command
from zkv.runtime.transport import address_selection
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.admin_waits import poll_until_settled

name, address = sys.argv[1:]

async def read():
    async with zkv.AsyncClient(f"tcp://{name}:5550", 30) as kv:
        return await kv.get("a")

with ExitStack() as stack:
    def start(module, *flags):
        process = subprocess.Popen(python_command(module, *flags))
        stack.callback(process.wait)
        stack.callback(process.kill)

    start("zkv.cli.manager", "--in-memory", "--nodes=2", "--replicas=2", "--shards=4", f"--bind=tcp://{address}:5550")
    start("zkv.cli.node", "--name=found", "--in-memory", f"--manager=tcp://{name}:5550")
    places = [f"--bind=tcp://{address}:5560", f"--advertise=tcp://{name}:5560"]
    start("zkv.cli.node", "--name=named", "--in-memory", f"--manager=tcp://{name}:5550", *places)
    with AdminLink(f"zkv://{name}:5550", 30) as link:
        *_, status = poll_until_settled(link, list, healthy=True)
        assert len(link.timings(status)) == 2
    address_selection._reached.clear()  # each kind of client has to find the family by itself
    with zkv.Client(f"tcp://{name}:5550", 30) as kv:
        kv.mput(dict.fromkeys("abcdefgh", 1))
    address_selection._reached.clear()
    assert asyncio.run(read()) == 1
"""


@pytest.mark.parametrize(
    ("name", "address"), [("six.test", "[::1]"), ("both.test", "[::1]"), ("both.test", "127.0.0.1")]
)
def test_all_processes_connect_by_name_in_the_listening_address_family(tmp_path, name, address):
    (tmp_path / "hosts").write_text(HOSTS)
    setup = 'mount --bind hosts /etc/hosts && ip link set lo up && ip -6 addr show lo | grep -q ::1 && exec "$@"'
    # With a pid namespace, no server outlives the program.
    inside = ["unshare", "-rnmpf", "--kill-child", "--mount-proc", "sh", "-c", setup, "sh"]
    options = {"cwd": tmp_path, "capture_output": True, "text": True, "timeout": 60}
    if not shutil.which("unshare") or subprocess.run([*inside, "true"], check=False, **options).returncode:
        pytest.skip("needs user namespaces with IPv6")
    done = subprocess.run([*inside, sys.executable, "-c", PROGRAM, name, address], check=False, **options)
    assert done.returncode == 0, done.stderr
