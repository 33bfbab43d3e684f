"""`zkv start --bind` in a network namespace that stands for a container.

A neighbour shares its network. The host does not, as on a Mac, and has only forwarded ports on its own loopback.
"""

import asyncio
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from contextlib import ExitStack, contextmanager, suppress

import pytest

from tests.compat import releases
from tests.process.support import STEADY, WAIT_S, as_flags, command, environment, eventually, run, succeed
from tests.support.processes import Children
from zkv import AsyncClient, Client, ZkvError
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process
CONTAINER, NEIGHBOUR, HOST = "container", "neighbour", "host"
PUBLISHED = "tcp://localhost:5550"
NODE_PORTS = range(5560, 5564)
CONNECT_S = 2
"""If the container loses its address while a connection is forwarded, the attempt would block the port for minutes."""


@pytest.fixture
def network(namespaces):
    with namespaces.Network(CONTAINER, NEIGHBOUR, HOST) as network:
        network.cut(HOST)
        yield network


class Container:
    """Runs the launcher's commands in the container's namespace."""

    def __init__(self, network, run_dir):
        self.network = network
        self.run_dir = run_dir

    @property
    def address(self):
        return self.network.address_of(CONTAINER)

    @property
    def manager(self):
        return f"tcp://{self.address}:5550"

    def launch(self, *words):
        with self.network.entered(CONTAINER):
            return succeed("launch", *words, f"--run-dir={self.run_dir}")

    def start(self, *options):
        usual = "--detach", "--nodes=2", "--shards=4", "--port-range=5560-5579", "--map-port=5552", *as_flags(STEADY)
        return self.launch("start", *usual, *options)


@pytest.fixture
def container(network, tmp_path):
    container = Container(network, tmp_path / "run")
    yield container
    run("launch", "stop", f"--run-dir={container.run_dir}")


def shut_down(*ends):
    for end in ends:
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


def copy_bytes(source, target):
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    shut_down(source, target)


def forward(listener, container):
    """Forward connections to the same port of the container, until the listener is shut down."""
    with ExitStack() as stack, suppress(OSError):
        while True:
            outside = stack.enter_context(listener.accept()[0])
            target = container.address, listener.getsockname()[1]
            try:
                inside = stack.enter_context(socket.create_connection(target, CONNECT_S))
            except OSError:
                outside.close()
                continue
            inside.settimeout(None)
            for ends in ((outside, inside), (inside, outside)):
                thread = threading.Thread(target=copy_bytes, args=ends)
                thread.start()
                stack.callback(thread.join)
            stack.callback(shut_down, outside, inside)


@contextmanager
def on_host(container, *ports):
    """Run the block on the host, with these ports published."""
    with ExitStack() as stack:
        for port in ports:
            with container.network.entered(HOST):
                listener = stack.enter_context(socket.create_server(("127.0.0.1", port)))
            with container.network.entered(CONTAINER):  # the thread stays in the namespace in which it starts
                thread = threading.Thread(target=forward, args=(listener, container))
                thread.start()
            stack.callback(thread.join)
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
        with container.network.entered(HOST):
            yield


KEYS = {f"key{number}": number for number in range(50)}


def ask_gateway(address, *lines):
    with socket.create_connection((address, 6379), WAIT_S) as connection, connection.makefile("rb") as replies:
        connection.sendall("".join(f"{line}\r\n" for line in lines).encode())
        return [replies.readline().decode().strip() for _ in lines]


def fetch(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
    try:
        with opener.open(url, timeout=WAIT_S) as page:
            return page.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


@pytest.mark.parametrize("bind", ["0.0.0.0", "::", "10.10.10.1"])
def test_neighbour_and_host_use_the_cluster(container, bind):
    container.start(f"--bind={bind}", "--insecure")
    with container.network.entered(NEIGHBOUR), Client(container.manager, WAIT_S) as kv:
        kv.mput(KEYS)

    async def read():
        async with AsyncClient(PUBLISHED, WAIT_S) as kv:
            return await kv.mget(list(KEYS))

    with on_host(container, 5550, 5560, 5561, 5562, 5563):
        assert asyncio.run(read()) == list(KEYS.values())
        with AdminLink(PUBLISHED, WAIT_S) as link:
            assert len(link.timings(link.status())) == 2
        done = subprocess.run(command("client", "get", "key7", "--manager", PUBLISHED), capture_output=True, text=True)
        assert done.stdout.startswith("key7, 7"), done.stderr


def test_waits_and_watches_work_from_the_host(container):
    """They use a second connection, which takes its map from the first instead of asking the manager."""
    container.start("--bind=0.0.0.0", "--insecure")
    with on_host(container, 5550, 5552, *NODE_PORTS), Client(PUBLISHED, WAIT_S) as kv:
        kv.put("key", 1)
        with kv.watch("key") as events:
            kv.put("key", 2)
            assert events.poll(WAIT_S).value == 2


def test_nodes_reach_each_other_after_the_address_has_changed(container):
    container.start("--bind=0.0.0.0", "--insecure")
    container.network.renumber(CONTAINER)
    with container.network.entered(NEIGHBOUR), Client(container.manager, WAIT_S, ack="all") as kv:
        kv.mput(KEYS)
        assert kv.mget(list(KEYS)) == list(KEYS.values())


def test_clients_go_on_when_the_container_returns_with_another_address(container):
    container.start("--bind=0.0.0.0", "--insecure")
    with on_host(container, 5550, 5552, *NODE_PORTS), Client(PUBLISHED, WAIT_S) as kv:
        kv.mput(KEYS)
        container.launch("stop")
        container.network.renumber(CONTAINER)
        container.start("--bind=0.0.0.0", "--insecure")

        def read():
            with suppress(ZkvError):
                return kv.mget(list(KEYS))

        assert eventually(read, "the keys are read") == list(KEYS.values())


def test_client_goes_on_when_the_nodes_no_longer_share_the_addresses_of_the_manager(container):
    container.start("--bind=0.0.0.0", "--insecure", "--nodes=1")
    data_dir = container.run_dir / "data"
    manager = command("manager", f"--state-dir={data_dir}/manager", "--bind=tcp://0.0.0.0:5550", "--insecure")
    node = command("node", "--name=server1", f"--data-dir={data_dir}/server1", "--insecure")
    with container.network.entered(CONTAINER), Client(PUBLISHED, WAIT_S) as kv, Children() as children:
        kv.mput(KEYS)
        container.launch("stop")
        children.start_ready("manager", manager)
        children.start_ready("server1", container.network.command(NEIGHBOUR, [*node, f"--manager={container.manager}"]))

        def read():
            with suppress(ZkvError):
                return kv.mget(list(KEYS))

        assert eventually(read, "the keys are read") == list(KEYS.values())


def test_restarted_manager_and_added_node_are_reachable(container):
    container.start("--bind=0.0.0.0", "--insecure", "--no-manager-restart")
    container.launch("kill", "manager")
    container.launch("restart", "manager")
    container.launch("add", "--wait")  # otherwise it returns when the node listens, which may be before it has joined
    with on_host(container, 5550, *range(5560, 5566)), AdminLink(PUBLISHED, WAIT_S) as link:
        assert len(link.timings(link.status())) == 3


def test_error_names_the_port_that_is_not_published(container):
    container.start("--bind=0.0.0.0", "--insecure")

    def error_of_put():
        with Client(PUBLISHED, 2) as kv, pytest.raises(ZkvError) as caught:
            kv.put("key", 1)
        return str(caught.value)

    with on_host(container, 5550):
        eventually(lambda: "through tcp://localhost:556" in error_of_put(), "the error names the port")


def test_client_of_the_last_release_works_from_a_neighbour(container):
    if not releases.is_available(releases.LAST):
        pytest.skip("the release is not in this clone")
    container.start("--bind=0.0.0.0", "--insecure")
    program = f"import zkv\nwith zkv.Client({container.manager!r}, 30) as kv: kv.put('a', 1); print(kv.get('a'))"
    done = subprocess.run(
        container.network.command(NEIGHBOUR, [sys.executable, "-c", program]),
        cwd=releases.source_of(releases.LAST),
        capture_output=True,
        text=True,
    )
    assert done.stdout == "1\n", done.stderr


def test_gateway_and_page_are_open_without_a_secret(container):
    assert "anyone who can connect" in container.start("--bind=0.0.0.0", "--insecure", "--gateway", "--web")
    with container.network.entered(NEIGHBOUR):
        assert ask_gateway(container.address, "SET a 1") == ["+OK"]
        assert fetch(f"http://{container.address}:8550/") == 200


def test_secret_guards_every_port_even_with_insecure(container):
    output = container.start("--bind=0.0.0.0", "--secure", "--insecure", "--gateway", "--web")
    assert "the gateway uses no TLS" in output
    secret = str(container.run_dir / "data" / "secret")
    password = succeed("admin", "secret", "text", secret).strip()
    token = container.launch("env", "--web").strip().partition("?")[2]
    assert token not in output + container.launch("status", "--json")
    with container.network.entered(NEIGHBOUR):
        with Client(container.manager, WAIT_S) as kv, pytest.raises(ZkvError, match="requires a secret"):
            kv.get("a")
        assert ask_gateway(container.address, "SET a 1")[0].startswith("-NOAUTH")
        assert ask_gateway(container.address, f"AUTH {password}", "SET a 1") == ["+OK", "+OK"]
        assert fetch(f"http://{container.address}:8550/") == 403
        assert fetch(f"http://{container.address}:8550/?{token}") == 200
    with on_host(container, 5550, *NODE_PORTS), Client(PUBLISHED, WAIT_S, secret=secret) as kv:
        kv.mput(KEYS)


def test_insecure_keeps_the_secret_of_the_last_start_and_says_so(container):
    exposed = "--bind=0.0.0.0", "--insecure"
    assert "--no-secure" not in container.start(*exposed, "--secure")
    container.launch("stop")
    assert "--no-secure turns it off" in container.start(*exposed)
    with (
        container.network.entered(NEIGHBOUR),
        Client(container.manager, WAIT_S) as kv,
        pytest.raises(ZkvError, match="requires a secret"),
    ):
        kv.get("a")
    container.launch("stop")
    assert "anyone who can connect" in container.start(*exposed, "--no-secure")


def test_next_start_is_on_loopback_and_says_so(container):
    container.start("--bind=0.0.0.0", "--insecure", "--gateway")
    container.launch("stop")
    assert "--bind 0.0.0.0 is not kept" in container.start()
    with container.network.entered(NEIGHBOUR):
        for port in (5550, 5552, 6379, *NODE_PORTS):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((container.address, port), WAIT_S)


def test_node_of_another_machine_is_refused(container):
    container.start("--bind=0.0.0.0", "--insecure")
    node = command("node", "--name=far", "--insecure", f"--manager={container.manager}")
    done = subprocess.run(
        container.network.command(NEIGHBOUR, node), env=environment(), capture_output=True, text=True, timeout=WAIT_S
    )
    assert done.returncode == 3
    assert "one machine or container" in done.stderr


def test_address_of_another_machine_is_refused_before_fresh_deletes_anything(container):
    container.start()
    with container.network.entered(CONTAINER):
        succeed("client", "put", "a", "1", "--manager=tcp://127.0.0.1:5550")
        container.launch("stop")
        options = "--fresh", "--bind=10.10.10.99", "--insecure", f"--run-dir={container.run_dir}"
        assert run("launch", "start", *options).returncode == 2
        container.start()
        assert succeed("client", "get", "a", "--manager=tcp://127.0.0.1:5550").startswith("a, 1")
