"""A cluster for each module, and a gateway with an empty namespace for each test."""

from itertools import count

import pytest

from tests.process.support import cluster_of_module
from tests.support.gateway import RawClient, gateway_in_thread
from tests.support.processes import Children, free_ports
from tests.support.services import missing
from zkv.gateway import limits

_NUMBERS = count()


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
def kv(cluster, namespace):
    """A Python client of the gateway's database 0."""
    with cluster.client(namespace=namespace) as client:
        yield client


@pytest.fixture(scope="module")
def redis_port():
    if lack := missing("redis-server"):
        pytest.skip(lack)
    (port,) = free_ports(1)
    with Children() as children:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        children.start_listening("redis", command, port)
        yield port
