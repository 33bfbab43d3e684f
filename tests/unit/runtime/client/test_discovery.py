"""Completing the location of a cluster from the environment."""

import pytest

from zkv.core.locations import Location
from zkv.core.settings import DEFAULT_MANAGER, NodeConfig
from zkv.errors import SettingError
from zkv.runtime.client.discovery import find_location, find_manager, find_secret

FORMS = ["zkv://db:7000", "tcp://db:7000", "db:7000", "zkv://db:7000/shop?timeout_s=2"]


@pytest.fixture(autouse=True)
def empty_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("ZKV_MANAGER", "ZKV_RUN_DIR", "ZKV_SECRET_FILE"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize("text", FORMS)
def test_find_manager_and_node_config_reduce_every_form_to_an_endpoint(monkeypatch, text):
    monkeypatch.setenv("ZKV_MANAGER", text)
    assert find_manager() == NodeConfig("server1", text).manager == "tcp://db:7000"


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        (None, Location("tcp://db:7000", "shop", "/key", 2.0)),
        ("zkv://", Location("tcp://db:7000", "shop", "/key", 2.0)),
        ("zkv:///blog?timeout_s=3&secret=", Location("tcp://db:7000", "blog", "", 3.0)),
        ("other:1", Location("tcp://other:1")),
    ],
)
def test_find_location_uses_the_environment_only_without_a_host(monkeypatch, named, expected):
    monkeypatch.setenv("ZKV_MANAGER", "zkv://db:7000/shop?secret=/key&timeout_s=2")
    assert find_location(named) == expected


def test_find_location_without_any_host_gives_the_default_manager(monkeypatch):
    monkeypatch.setenv("ZKV_MANAGER", "zkv:///shop")
    assert find_location(None) == Location(DEFAULT_MANAGER, "shop")


def test_find_secret_takes_the_secret_of_the_url_only_for_its_cluster(monkeypatch):
    monkeypatch.setenv("ZKV_MANAGER", "zkv://db:7000?secret=/key")
    assert (find_secret("tcp://db:7000"), find_secret("tcp://other:1")) == ("/key", "")


def test_malformed_environment_fails_only_callers_that_need_it(monkeypatch):
    monkeypatch.setenv("ZKV_MANAGER", "redis://db")
    with pytest.raises(SettingError):
        find_manager()
    assert (find_location("db:1").managers, find_secret("tcp://db:1")) == ("tcp://db:1", "")


def test_node_config_prefers_its_own_secret_and_needs_a_host():
    assert NodeConfig("server1", "db:1?secret=/url").secret == "/url"
    assert NodeConfig("server1", "db:1?secret=/url", secret="/own").secret == "/own"
    with pytest.raises(SettingError):
        NodeConfig("server1", "zkv://")
