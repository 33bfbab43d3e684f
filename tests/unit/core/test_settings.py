"""The settings: bounds, constraints, wire encoding, and the generated documentation."""

from __future__ import annotations

import dataclasses
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.wording import raises
from zkv.core.settings import ClusterSettings, ManagerConfig, NodeConfig, SettingError, settings_of, split_endpoint
from zkv.errors import UsageError


def test_defaults_are_valid() -> None:
    ClusterSettings()
    NodeConfig(name="server1")
    ManagerConfig(in_memory=True)


@pytest.mark.parametrize(
    ("changes", "mentioned"),
    [
        ({"replicas": 6, "scatter_width": 5}, "replicas 6 nodes 5"),
        ({"scatter_width": 1}, "scatter_width 1 replicas 3"),
        ({"heartbeat_ms": 200}, "heartbeat_ms 200 suspect_ms 400"),
        ({"suspect_ms": 800}, "suspect_ms 800 dead_ms 800"),
        ({"lease_ms": 299}, "lease_ms 299 heartbeat_ms 100"),
        ({"lease_ms": 728}, "lease_ms 728 drift_margin 0.1 dead_ms 800"),
        ({"session_ttl_ms": 264_000}, "session_ttl_ms 264000 timeout_limit_ms 120000"),
        ({"shards": 0}, "shards 0 1"),
        ({"shards": 65537}, "shards 65537 65536"),
        ({"drift_margin": float("nan")}, "drift_margin nan"),
        ({"shards": 16.0}, "shards 16.0"),
        ({"replicas": True}, "replicas True"),
    ],
)
def test_invalid_setting_error_names_settings_and_values(changes: dict[str, Any], mentioned: str) -> None:
    with raises(SettingError) as caught:
        ClusterSettings(**changes)
    assert isinstance(caught.value, UsageError)
    words = iter(re.findall(r"[\w.]+", str(caught.value)))
    assert all(word in words for word in mentioned.split()), "each name and value must occur, in this order"


def test_constraints_allow_boundary_values() -> None:
    # 600 * (1 + 0.1) exceeds 660 in floats, but the boundary must be allowed.
    ClusterSettings(lease_ms=600, dead_ms=660)
    ClusterSettings(lease_ms=300)
    ClusterSettings(heartbeat_ms=199, lease_ms=600)
    ClusterSettings(session_ttl_ms=264_001)
    with pytest.raises(SettingError):
        ClusterSettings(lease_ms=601, dead_ms=660)


def test_settings_are_frozen() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        ClusterSettings().shards = 7  # type: ignore[misc]


@given(st.integers(1, 65536), st.integers(1, 5), st.integers(300, 700), st.floats(0, 0.1))
def test_settings_round_trip_through_wire_format(
    shards: int, replicas: int, lease_ms: int, drift_margin: float
) -> None:
    settings = ClusterSettings(shards=shards, replicas=replicas, lease_ms=lease_ms, drift_margin=drift_margin)
    wire = settings.to_wire()
    assert all(type(value) in (int, float, str) for value in wire.values())
    assert ClusterSettings.from_wire(wire) == settings


def test_from_wire_ignores_unknown_and_defaults_missing_settings() -> None:
    assert ClusterSettings.from_wire({"shards": 16, "from_the_future": "?"}) == ClusterSettings(shards=16)


@pytest.mark.parametrize("wire", [None, [], {"shards": "16"}, {"shards": None}, {"lease_ms": -1}])
def test_from_wire_refuses_invalid_settings(wire: Any) -> None:
    with pytest.raises(SettingError):
        ClusterSettings.from_wire(wire)


@pytest.mark.parametrize(
    ("endpoint", "parts"),
    [("tcp://127.0.0.1:0", ("127.0.0.1", 0)), ("tcp://[::1]:5550", ("::1", 5550)), ("tcp://*:1", ("*", 1))],
)
def test_endpoint_is_split_into_host_and_port(endpoint: str, parts: tuple[str, int]) -> None:
    assert split_endpoint(endpoint) == parts


@pytest.mark.parametrize(
    "endpoint",
    ["", "tcp://", "localhost:5550", "tcp://host", "tcp://host:", "tcp://host:65536", "ipc:///x:1", "tcp://host:²"],
)
def test_invalid_endpoint_is_refused(endpoint: str) -> None:
    with pytest.raises(SettingError, match="tcp://HOST:PORT"):
        split_endpoint(endpoint)


@pytest.mark.parametrize(
    "changes",
    [
        {"name": ""},
        {"name": "a b"},
        {"name": "x" * 65},
        {"manager": "tcp://127.0.0.1:0"},
        {"manager": "tcp://*:5550"},
        {"bind": "0.0.0.0:0"},
        {"advertise": "tcp://10.0.0.1:0"},
        {"weight": 0.0},
        {"ready_fd": -1},
    ],
)
def test_invalid_node_config_is_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(SettingError, match=next(iter(changes))):
        NodeConfig(**{"name": "server1", **changes})


def test_manager_requires_exactly_one_state_store() -> None:
    ManagerConfig(state_dir="state")
    for config in ({}, {"state_dir": "state", "in_memory": True}, {"state_dir": ""}):
        with pytest.raises(SettingError, match="state_dir"):
            ManagerConfig(**config)


def test_each_environment_variable_has_one_meaning() -> None:
    seen = [
        (setting.env, setting.help)
        for cls in (ClusterSettings, ManagerConfig, NodeConfig)
        for setting in settings_of(cls)
        if setting.env
    ]
    assert len(dict(seen)) == len(set(seen))


def test_ready_fd_is_only_node_setting_without_variable() -> None:
    assert [setting.name for setting in settings_of(NodeConfig) if setting.env is None] == ["ready_fd"]


def test_every_default_lies_within_its_bounds() -> None:
    for cls in (ClusterSettings, ManagerConfig, NodeConfig):
        for setting in settings_of(cls):
            assert setting.help.endswith(".")
            if setting.default is not ...:
                setting.check(setting.default)
