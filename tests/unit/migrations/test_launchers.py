"""Today's processes accept the flags and the stored settings of a launcher of 0.7."""

import zlib

import click
import pytest

from zkv.cli.gateway import main as gateway
from zkv.cli.manager import main as manager
from zkv.core.settings import ClusterSettings
from zkv.errors import SettingError
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.parent_process import LOG_FILE_ENV


@pytest.mark.parametrize(
    ("kept", "expected"),
    [("memory_limit_bytes,eviction,oldest_client", "memory_limit_bytes,eviction"), ("oldest_client", ""), ("", "")],
)
def test_manager_ignores_the_removed_setting_among_its_flags(kept, expected):
    arguments = ["--nodes", "4", "--oldest-client", "0.1", "--shards", "8", "--amend", "--keep", kept]
    options = manager.make_context("zkv manager", arguments).params
    assert (options["nodes"], options["shards"], options["keep"]) == (4, 8, expected)


def test_spec_drops_the_removed_setting_of_a_plan():
    spec = ClusterSpec("/run", 3, 2, settings={"oldest_client": "0.1", "shards": 8})
    assert spec.settings == {"shards": 8}


def test_spec_refuses_the_removed_setting_if_it_is_given():
    with pytest.raises(SettingError, match="unknown cluster setting oldest_client"):
        ClusterSpec("/run", 3, 2, settings={"oldest_client": "0.1"}, given_settings=("oldest_client",))


def test_settings_of_0_7_are_read_and_have_its_fingerprint():
    settings = ClusterSettings.from_wire({"memory_limit_bytes": 2**20, "eviction": "lru", "oldest_client": "0.1"})
    assert settings == ClusterSettings(memory_limit_bytes=2**20, eviction="lru")
    assert settings.is_confirmed_by(zlib.crc32(b"1048576 lru 0.2"))


def test_gateway_accepts_the_removed_mode_of_holding_only_from_a_launcher(monkeypatch):
    with pytest.raises(click.ClickException, match="auto"):
        gateway.make_context("zkv gateway", ["--hold=auto"])
    monkeypatch.setenv(LOG_FILE_ENV, "gateway.log")
    assert gateway.make_context("zkv gateway", ["--hold=auto"]).params["hold"] == "always"
