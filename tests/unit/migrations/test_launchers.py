"""The settings and options that a launcher of 0.7 has stored are read, and are refused if they are given today."""

import click
import pytest

from zkv.cli.gateway import main as gateway
from zkv.cli.manager import main as manager
from zkv.core.settings import ClusterSettings
from zkv.errors import SettingError
from zkv.launcher.spec import ClusterSpec
from zkv.migrations.launchers import current_options
from zkv.runtime.parent_process import LOG_FILE_ENV


def test_spec_drops_the_removed_setting_of_a_plan():
    spec = ClusterSpec("/run", 3, 2, settings={"oldest_client": "0.1", "shards": 8})
    assert spec.settings == {"shards": 8}


def test_spec_refuses_the_removed_setting_if_it_is_given():
    with pytest.raises(SettingError, match="unknown cluster setting oldest_client"):
        ClusterSpec("/run", 3, 2, settings={"oldest_client": "0.1"}, given_settings=("oldest_client",))


def test_stored_settings_are_read_without_the_removed_one():
    settings = ClusterSettings.from_wire({"memory_limit_bytes": 2**20, "eviction": "lru", "oldest_client": "0.1"})
    assert settings == ClusterSettings(memory_limit_bytes=2**20, eviction="lru")


@pytest.mark.parametrize(("mode", "expected"), [("auto", {}), ("never", {"gateway_hold": "never"})])
def test_stored_options_lose_only_the_removed_mode_of_holding(mode, expected):
    assert current_options({"gateway_hold": mode}) == expected


@pytest.mark.parametrize(("server", "flag"), [(manager, "--oldest-client=0.1"), (gateway, "--hold=auto")])
def test_server_refuses_a_removed_flag_even_from_a_launcher(monkeypatch, server, flag):
    monkeypatch.setenv(LOG_FILE_ENV, "server.log")
    with pytest.raises(click.ClickException, match=r"oldest-client|auto"):
        server.make_context("zkv", [flag])
