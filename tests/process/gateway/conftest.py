"""A cluster for each module, and a gateway with an empty namespace for each test."""

from contextlib import ExitStack
from itertools import count

import pytest

from tests.process.support import cluster_of_module
from tests.support.gateway import LOOPS, RawClient, blocked, gateway_in_thread
from tests.support.processes import Children, free_ports
from tests.support.services import missing, until
from zkv.gateway import limits

_NUMBERS = count()
ALWAYS_ON_BOTH_LOOPS = (
    "test_access.py",
    "test_connections.py",
    "test_limits.py",
    "test_slow_readers.py",
    "test_tls.py",
)
"""The files that test the handling of sockets."""
SLOW_ON_ASYNCIO = (
    "test_blocking.py",
    "test_fuzz.py",
    "test_lists.py",
    "test_logins.py",
    "test_monitoring.py",
    "test_outages.py",
    "test_pubsub.py",
    "test_scripts.py",
    "test_shares.py",
    "test_transactions.py",
    "test_watch.py",
)
"""The files in which connections end, tasks are cancelled or Lua's processes fail, which can depend on the loop.

All other files test what commands do, and run only on uvloop. The simulator runs the gateway on asyncio's loop.
"""


def pytest_generate_tests(metafunc):
    file, loops = metafunc.definition.path.name, ["uvloop"]
    if file in ALWAYS_ON_BOTH_LOOPS:
        loops.append("asyncio")
    elif file in SLOW_ON_ASYNCIO:
        loops.append(pytest.param("asyncio", marks=pytest.mark.slow))
    metafunc.parametrize("event_loop_name", loops, indirect=True, scope="module")


@pytest.fixture(scope="module", autouse=True)
def event_loop_name(request):
    """Make `gateway_in_thread` use this loop, and wait for a cluster that is only slow."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.support.gateway.new_event_loop", LOOPS[request.param])
        patch.setattr(limits, "FIRST_CONTACT_S", 20.0)
        yield request.param


@pytest.fixture(scope="module")
def tmp_path_factory(tmp_path_factory, event_loop_name):
    """Every module's cluster depends on this fixture. Each loop therefore gets a cluster without the other's data."""
    return tmp_path_factory


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=2, replicas=1, shards=16) as cluster:
        yield cluster


@pytest.fixture
def namespace():
    return f"redis{next(_NUMBERS)}"


@pytest.fixture
def gateway(cluster, namespace, monkeypatch):
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    with gateway_in_thread(cluster.manager, namespace=namespace) as gateway:
        yield gateway


@pytest.fixture
def ask(gateway):
    with RawClient(gateway.port) as client:
        yield client


@pytest.fixture
def other(cluster, namespace, gateway):
    """A client of a second gateway."""
    with gateway_in_thread(cluster.manager, namespace=namespace) as second, RawClient(second.port) as client:
        yield client


@pytest.fixture
def block(gateway):
    """Return a function that sends a command on a new connection, and returns that once it is blocked."""

    def start(text, *, waits=True):
        before, client = blocked(gateway), clients.enter_context(RawClient(gateway.port))
        client.send(*text.split())
        until(lambda: not waits or blocked(gateway) > before, "the gateway has noticed")
        return client

    with ExitStack() as clients:
        yield start


@pytest.fixture
def kv(cluster, namespace):
    """A Python client of the gateway's database 0."""
    with cluster.client(namespace=namespace) as client:
        yield client


@pytest.fixture(scope="module")
def redis_port(event_loop_name):
    """Each loop gets its own server, as it gets its own cluster."""
    if lack := missing("redis-server"):
        pytest.skip(lack)
    (port,) = free_ports(1)
    with Children() as children:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        children.start_listening("redis", command, port)
        yield port


@pytest.fixture
def redis(redis_port):
    with RawClient(redis_port) as client:
        client("flushall")
        yield client


@pytest.fixture
def _without_holding(gateway):
    """Let a command that meets an outage reply with its error."""
    gateway.holds.mode = "never"
