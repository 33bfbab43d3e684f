"""Each server reads a variable, or logs that it does not."""

import logging
import os
import re
from importlib import import_module

import pytest

from tests.docs.pages import ROOT
from zkv.cli.common.options import was_given
from zkv.cli.common.unused_settings import GENERAL, KNOWN, log_unused_settings
from zkv.core.settings import ClusterSettings, NodeConfig
from zkv.runtime.node.unused_settings import UnusedSettings


@pytest.fixture
def start(monkeypatch, caplog):
    """Return a function that parses a server's settings, and returns the variables that it has read, and its log."""
    for name in [name for name in os.environ if name.startswith("ZKV_")]:
        monkeypatch.delenv(name)

    def start(server, *flags, level=logging.WARNING, **variables):
        main = import_module(f"zkv.cli.{server}").main
        caplog.clear()
        with monkeypatch.context() as patch, caplog.at_level(level, "zkv.settings"):
            for name, value in ({"ZKV_NODE_NAME": "a"} | variables).items():
                patch.setenv(name, value)
            with main.make_context(server, list(flags)) as ctx:
                log_unused_settings()
                return {option.envvar for option in main.params if was_given(ctx, option.name)}, caplog.text

    return start


def test_every_variable_in_the_source_is_known():
    texts = (path.read_text() for path in (ROOT / "zkv").rglob("*.py"))
    assert {name for text in texts for name in re.findall(r'"(ZKV_[A-Z_]+)"', text)} <= KNOWN


@pytest.mark.parametrize("server", ["manager", "node", "gateway", "web"])
def test_every_variable_is_read_or_named_in_the_log(start, server):
    options = import_module(f"zkv.cli.{server}").main.params
    values = {option.envvar: getattr(option.type, "choices", "1")[0] for option in options}
    like_a_client = {"ZKV_SECRET", "ZKV_SECRET_FILE"} if server == "web" else set()
    for name in KNOWN - GENERAL - like_a_client:
        read, log = start(server, level=logging.DEBUG, **{name: values.get(name, "1")})
        assert name in read or name in re.findall(r"\w+", log)


@pytest.mark.parametrize(
    ("server", "name", "meant"),
    [
        ("manager", "ZKV_EVICTON", "ZKV_EVICTION"),
        ("manager", "zkv_eviction", "ZKV_EVICTION"),
        ("manager", "ZKV_AMEND", "ZKV_MANAGER_AMEND"),
        ("manager", "ZKV_MEMORY_LIMIT_BYTES", "ZKV_MEMORY_LIMIT"),
        ("manager", "ZKV_SECRET", "ZKV_SECRET_FILE"),
        ("node", "ZKV_DATA_DIR", "ZKV_NODE_DATA_DIR"),
        ("gateway", "ZKV_TLS_CERT", "ZKV_GATEWAY_TLS_CERT"),
        ("web", "ZKV_WEB_PORT", "ZKV_WEB_PORT"),
    ],
)
def test_warning_names_the_intended_variable_but_not_the_value(start, server, name, meant):
    words = set(re.findall(r"\w+", start(server, **{name: "hunter2"})[1]))
    assert words & {name, meant, "hunter2"} == {name, meant}


@pytest.mark.parametrize("service", ["ZKV", "ZKV_WEB", "ZKV_MANAGER"])
def test_variables_of_a_kubernetes_service_cause_no_warning(start, service):
    suffixes = ["SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_MY_HTTP", "PORT"]
    suffixes += [f"PORT_80_TCP{end}" for end in ("", "_PROTO", "_PORT", "_ADDR")]
    assert not start("manager", **{f"{service}_{suffix}": "80" for suffix in suffixes})[1]


def test_option_that_another_one_defeats_causes_a_warning(start):
    assert "ZKV_NODE_DATA_DIR" in start("node", "--data-dir=a", ZKV_NODE_DATA_DIR="b")[1]
    assert "ZKV_DEAD_MS" in start("manager", "--dead-ms=2s", ZKV_DEAD_MS="soon")[1]
    assert "--data-dir" in start("node", ZKV_NODE_DURABILITY="disk")[1]
    assert "--amend" in start("manager", "--keep=eviction")[1]
    assert not start("manager", "--dead-ms=2s", ZKV_DEAD_MS="2000")[1]
    assert not start("node", "--data-dir=a", "--durability=disk", ZKV_DATA_DIR="b")[1]


@pytest.mark.parametrize(
    ("cluster", "node", "warnings"),
    [
        ({"overflow": "disk"}, {"memory_limit_bytes": 2**20}, 1),
        ({"overflow": "disk"}, {"data_dir": "data"}, 1),
        ({"overflow": "disk"}, {"data_dir": "data", "memory_limit_bytes": 2**20}, 0),
        ({"memory_limit_bytes": 2**21}, {"memory_limit_bytes": 2**20}, 1),
        ({"memory_limit_bytes": 2**21}, {}, 0),
    ],
)
def test_node_warns_once_about_a_cluster_setting_that_it_cannot_follow(caplog, cluster, node, warnings):
    unused = UnusedSettings(NodeConfig("a", **node))
    unused.check(ClusterSettings(**cluster))
    unused.check(ClusterSettings(**cluster, eviction="lru"))
    assert len(caplog.records) == warnings
