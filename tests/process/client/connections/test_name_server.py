"""Tests of whole clusters with an unresponsive name server, with changing addresses, and without IPv4.

Each runs in a network and mount namespace. Names that are not in its hosts file go to a name server that never replies.
"""

import shutil
import subprocess
import sys
from importlib.util import find_spec

import pytest

COMMON = """
import asyncio, os, socket, subprocess, sys
import zkv
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.admin_waits import poll_until_settled

def start(module, *flags, **options):
    if module == "node" and "--data-dir=data" not in flags:
        flags += ("--in-memory",)
    else:
        flags += ("--insecure",)
    return subprocess.Popen(python_command(f"zkv.cli.{module}", *flags), **options)

def manager(address, *flags):
    return start("manager", "--state-dir=state", "--nodes=1", "--replicas=1", "--shards=4",
                 f"--bind=tcp://{address}:5550", *flags)

def hosts(text):
    with open("hosts", "w") as file:
        file.write(text)

def settle(name):
    with AdminLink(name, 30) as link:
        *_, status = poll_until_settled(link, list, healthy=True)
        assert len(link.timings(status)) == 1

async def read(name):
    async with zkv.AsyncClient(name, 30) as kv:
        return await kv.get("a")
"""
SILENT = """
silent = socket.socket(type=socket.SOCK_DGRAM)
silent.bind(("127.0.0.1", 53))
name = "tcp://lost.test:5550,m.test:5550"
hosts("127.0.0.2 m.test\\n127.0.0.3 n.test\\n")
first = manager("127.0.0.2")
node = start("node", "--name=n", f"--manager={name}", "--bind=tcp://127.0.0.3:5560", "--advertise=tcp://n.test:5560")
settle(name)
with zkv.Client(name, 30) as kv:
    kv.put("a", 1)
    hosts("")
    first.kill()
    first.wait()
    manager("127.0.0.2")
    settle(name)
    kv.put("a", 2)
assert asyncio.run(read(name)) == 2
if not (child := os.fork()):
    with zkv.Client(name, 30) as kv:
        os._exit(kv.get("a"))
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2
node.terminate()
assert node.wait() == 0
"""
MOVED = """
def start_node():
    return start("node", "--name=n", "--manager=tcp://m.test:5550", "--data-dir=data")

async def main(kv, link):
    async with zkv.AsyncClient("m.test:5550", 30) as awaited:
        kv.put("a", 1)
        assert await awaited.get("a") == 1
        link.status()
        first.kill()
        first.wait()
        manager("127.0.0.3")
        hosts("127.0.0.3 m.test\\n")
        *_, status = poll_until_settled(link, list, healthy=True)
        assert [node["state"] for node in status["nodes"]] == ["up"]
        # Only the manager can tell the clients the node's new port.
        node.terminate()
        node.wait()
        start_node()
        old = status["nodes"][0]["boot"]
        while all(node["boot"] == old for node in link.status()["nodes"]):
            await asyncio.sleep(0.05)
        settle("m.test:5550")
        assert await awaited.get("a") == 1
        assert kv.get("a") == 1

hosts("127.0.0.2 m.test\\n")
first, node = manager("127.0.0.2"), start_node()
settle("m.test:5550")
with zkv.Client("m.test:5550", 30) as kv, AdminLink("m.test:5550", 30) as link:
    asyncio.run(main(kv, link))
"""
GREEN = """
hosts("127.0.0.2 m.test\\n")
silent = socket.socket(type=socket.SOCK_DGRAM)
silent.bind(("127.0.0.1", 53))
manager("127.0.0.2")
start("node", "--name=n", "--manager=tcp://127.0.0.2:5550")
settle("127.0.0.2:5550")
use = "import zkv; kv = zkv.Client('lost.test:5550,m.test:5550', 30); kv.put('a', 1); assert kv.get('a') == 1"
subprocess.run([sys.executable, "-c", f"{sys.argv[1]}; {use}"], check=True)
"""
IPV6_ONLY = """
from http.client import HTTPConnection
for command in ("addr del 127.0.0.1/8 dev lo", "addr add fd00::1/128 dev lo nodad"):
    subprocess.run(["ip", *command.split()], check=True)
hosts("fd00::1 m.test\\n")
subprocess.run(python_command("zkv.cli.admin", "secret", "new", "secret"), check=True)
os.environ["ZKV_SECRET_FILE"] = os.path.abspath("secret")
manager("[::]")
start("node", "--name=n", "--manager=tcp://m.test:5550", "--bind=tcp://[::]:0")
web = start("web", "--manager=m.test:5550", "--host=m.test", stdout=subprocess.PIPE)
settle("m.test:5550")
with zkv.Client("[fd00::1]:5550", 30) as kv:
    kv.put("a", 1)
assert asyncio.run(read("m.test:5550")) == 1
subprocess.run(python_command("zkv.cli.admin", "status", "--manager=m.test:5550"), check=True)
assert web.stdout.readline()
page = HTTPConnection("m.test", 8550, timeout=30)
while True:
    page.request("GET", "/metrics")
    if b'node="n"' in page.getresponse().read():
        break
"""


def run_isolated(folder, program, *arguments):
    (folder / "hosts").write_text("")
    # One lookup outlasts the test, so a process that waits for it fails the test.
    (folder / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30 attempts:5\n")
    setup = (
        "mount --bind hosts /etc/hosts && mount --bind resolv.conf /etc/resolv.conf && ip link set lo up"
        ' && ip -6 addr show lo | grep -q ::1 && exec "$@"'
    )
    # With a pid namespace, no server outlives the program.
    inside = ["unshare", "-rnmpf", "--kill-child", "--mount-proc", "sh", "-c", setup, "sh"]
    options = {"cwd": folder, "capture_output": True, "text": True, "timeout": 50}
    if not shutil.which("unshare") or subprocess.run([*inside, "true"], check=False, **options).returncode:
        pytest.skip("needs user namespaces with IPv6")
    done = subprocess.run([*inside, sys.executable, "-c", COMMON + program, *arguments], check=False, **options)
    assert done.returncode == 0, done.stderr


def test_node_clients_and_admin_reconnect_and_exit_while_name_server_is_silent(tmp_path):
    run_isolated(tmp_path, SILENT)


def test_node_clients_and_admin_follow_manager_to_its_new_address(tmp_path):
    run_isolated(tmp_path, MOVED)


@pytest.mark.parametrize(
    ("library", "patch"),
    [
        ("gevent", "from gevent import monkey; monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
    ids=["gevent", "eventlet"],
)
def test_green_client_works_and_exits_while_one_lookup_hangs(tmp_path, library, patch):
    if find_spec(library) is None:
        pytest.skip(f"needs {library}")
    run_isolated(tmp_path, GREEN, patch)


def test_every_kind_of_process_works_without_ipv4(tmp_path):
    run_isolated(tmp_path, IPV6_ONLY)
