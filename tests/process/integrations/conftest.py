"""Fixtures for the tests of the adapters."""

import pytest

from zkv.integrations.clients import client_at


@pytest.fixture
def kv(url):
    """Empty the cluster at the module's `url`, and return the client that the adapters share."""
    client_at(url).flush("")
    return client_at(url)
