"""Fixtures for the tests that interrupt procedures."""

import pytest

pytest.register_assert_rewrite("tests.process.client.interruptions.procedures")

from tests.process.client.interruptions.procedures import SHARDS, SHORT_S  # noqa: E402
from tests.process.support import WAIT_S  # noqa: E402
from zkv import LocalCluster  # noqa: E402
from zkv.client.caching import functions as caching  # noqa: E402


@pytest.fixture(scope="module")
def cluster(nothing_is_left):
    with LocalCluster(nodes=1, replicas=1, shards=SHARDS) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def other(cluster):
    with cluster.client(timeout_s=WAIT_S, sticky=True) as client:  # the option gives it a connection of its own
        yield client


@pytest.fixture(autouse=True)
def short_claims(monkeypatch):
    """Let the claims of cached functions expire soon."""
    monkeypatch.setattr(caching, "CLAIM_MS", int(1000 * SHORT_S))


@pytest.fixture(autouse=True)
def empty_cluster(other):
    other.flush("")
