"""What the manager checks when `replicas` changes, by a command or by the options of a restart (SAFETY 74)."""

import json

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv import __version__
from zkv.core.disk_room import FULL
from zkv.core.manager.state.given_settings import GivenSettings
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings, ManagerConfig

MIB = 2**20


def restart(harness, name, value, *, is_variable=False, keep=None):
    """Restart the manager with this option, and return the value that it then has."""
    config = ManagerConfig(
        in_memory=True,
        cluster=ClusterSettings(**{name: value}),
        given=frozenset({name}),
        amend=True,
        amends_changes_only=is_variable,
        keep=keep,
    )
    harness.disk = GivenSettings(config).amendment()(harness.disk)
    harness.start_manager(harness.manager.boot + 1)
    harness.run(1000)
    return getattr(harness.manager.settings.settled(), name)


@pytest.mark.parametrize("is_variable", [False, True])
@pytest.mark.parametrize("name", ["replicas", "min_in_sync"])
@pytest.mark.parametrize(("first", "chosen"), [(1, 3), (3, 1)])
def test_rule_74_restart_applies_only_a_new_value(is_variable, name, first, chosen):
    harness = ManagerHarness(working=True, **{name: first})
    restart(harness, name, first, is_variable=is_variable)
    assert harness.admin("set", **{name: chosen})
    found = [restart(harness, name, given, is_variable=is_variable) for given in (first, first, 2, first)]
    assert found == [chosen, chosen, 2, first]


@pytest.mark.parametrize("is_variable", [False, True])
def test_rule_74_restart_without_a_record_drops_no_replicas(is_variable):
    harness = ManagerHarness(replicas=1, working=True)
    assert harness.admin("set", replicas=3)
    assert [restart(harness, "replicas", given, is_variable=is_variable) for given in (1, 1, 2, 1)] == [3, 3, 2, 1]


def test_launcher_decides_by_itself_which_values_are_new():
    harness = ManagerHarness(replicas=1, working=True)
    restart(harness, "replicas", 1)
    assert harness.admin("set", replicas=3)
    assert [restart(harness, "replicas", 1, keep=keep) for keep in ("replicas", "")] == [3, 1]


def test_rule_74_shard_keeps_a_replica_whose_disk_has_room():
    harness = ManagerHarness(shards=3, working=True)
    for name in "ABC":
        harness.manager.roster.declare_disk(boot_of(name), True, 0.0)

    def run_with_disk(trouble):
        harness.request(wire.HELLO, "A", [__version__, [], trouble, [], None])
        harness.run(8000)  # an idle manager acts only every few seconds
        return harness.manager.map.shards

    run_with_disk(FULL)
    harness.admin("set", replicas=1)
    shards = run_with_disk(FULL)
    assert boot_of("A") not in {shard.primary for shard in shards}
    assert sorted(len(shard.replicas) for shard in shards) == [1, 1, 2]
    assert [len(shard.replicas) for shard in run_with_disk("")] == [1, 1, 1]


@pytest.mark.parametrize("eviction", ["none", "lru"])
def test_replicas_that_would_not_fit_are_refused(eviction):
    harness = ManagerHarness(replicas=1, shards=6, memory_limit_bytes=10 * MIB, eviction=eviction)
    for name in "ABC":
        harness.manager.roster.load[boot_of(name)] = Load(bytes=4 * MIB, limit_bytes=10 * MIB)
    harness.refusal("set", replicas=3)
    assert harness.admin("set", replicas=2)


def test_placement_file_determines_the_replicas():
    layout = json.dumps({"nodes": ["A", "B"], "shards": {"0-1": ["A", "B"]}})
    harness = ManagerHarness("AB", layout=layout, replicas=2, shards=2)
    harness.refusal("set", replicas=1)


@pytest.mark.parametrize("changes", [{"replicas": 3}, {"replicas": 1}, {"min_in_sync": 2}])
def test_change_is_accepted_during_an_upgrade(changes):
    harness = ManagerHarness(replicas=2, release="0.8.0")
    harness.admin("set", **changes)
    assert changes.items() <= harness.disk.settings.to_wire().items()
