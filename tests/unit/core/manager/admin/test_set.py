"""The command "set", and the amendments with which a manager starts."""

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv import __version__
from zkv.core.manager.effects import Persist, Send
from zkv.core.protocol import wire
from zkv.core.settings import ClusterSettings, ManagerConfig
from zkv.errors import SettingError

MIB = 2**20


def test_change_is_stored_before_the_reply_and_survives_a_restart():
    harness = ManagerHarness()
    effects = harness.step([harness.frame(wire.ADMIN, "F", ["set", {"memory_limit_bytes": MIB}], cluster=0)])
    stored, *sent = (effect for effect in effects if isinstance(effect, Persist | Send))
    assert stored.settings.memory_limit_bytes == MIB
    assert sorted(send.route for send in sent) == [b"A", b"B", b"C", b"F"]  # the nodes get it at once
    reply = harness.admin("set", eviction="lru")
    unchanged = {"replicas": 3, "min_in_sync": 2, "joint_shards": "never"}
    assert reply == {"memory_limit_bytes": MIB, "eviction": "lru", **unchanged}
    harness.start_manager(2)
    assert (harness.manager.settings.memory_limit_bytes, harness.manager.settings.eviction) == (MIB, "lru")


def test_repeated_command_is_one_event():
    harness = ManagerHarness()
    assert harness.admin("set", eviction="ttl") == harness.admin("set", eviction="ttl")
    assert [event.data for event in harness.events_of("settings")] == [{"settings": {"eviction": "ttl"}}]


@pytest.mark.parametrize(
    "changes",
    [
        {"shards": 1},
        {"replicas": 0},
        {"replicas": "2"},
        {"replicas": 4},
        {"replicas": 6},
        {"replicas": 1, "min_in_sync": 2},
        {"eviction": "random"},
        {"memory_limit_bytes": "1GiB"},
        {"memory_limit_bytes": -1},
        {"memory_limit_bytes": 512},
        {"memory_limit_bytes": 0},
    ],
)
def test_invalid_command_changes_nothing(changes):
    harness = ManagerHarness(memory_limit_bytes=MIB, overflow="disk")
    before = harness.manager.settings
    harness.refusal("set", **{"eviction": "lru", **changes})
    assert harness.manager.settings == harness.disk.settings == before


def test_status_says_which_nodes_have_applied_a_change():
    harness = ManagerHarness("ABC")
    old = harness.manager.state.shared_settings
    harness.admin("set", eviction="lru")
    new = harness.manager.state.shared_settings
    release = [__version__, [], "", [], None]
    harness.request(wire.HELLO, "A", [*release, [new.live_fingerprint, MIB]])
    harness.request(wire.HELLO, "B", [*release, [old.live_fingerprint, None]])
    nodes = [(node["has_settings"], node["own_limit_bytes"]) for node in harness.manager.status()["nodes"]]
    assert nodes == [(True, MIB), (False, None), (False, None)]


def test_amendments_are_the_given_settings_that_are_not_kept():
    cluster = ClusterSettings(replicas=2, eviction="lru", tombstone_ms=500)
    options = {"in_memory": True, "cluster": cluster, "given": frozenset(("replicas", "eviction", "tombstone_ms"))}
    assert ManagerConfig(**options).amendments == {}
    assert ManagerConfig(**options, amend=True).amendments == {"eviction": "lru", "replicas": 2}
    assert ManagerConfig(**options, amend=True, keep="eviction").amendments == {"replicas": 2}
    with pytest.raises(SettingError, match="keep"):
        ManagerConfig(**options, amend=True, keep="evict")
