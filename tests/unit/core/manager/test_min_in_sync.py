"""The number of replicas that a write needs: its default, an operator's choice, and what earlier releases stored."""

import json
import zlib
from dataclasses import replace

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv import __version__
from zkv.core import cluster_version
from zkv.core.manager.effects import Persist
from zkv.core.manager.state.given_settings import GivenSettings
from zkv.core.manager.state.pages import StatePages
from zkv.core.protocol import wire
from zkv.core.settings import ClusterSettings, ManagerConfig


def welcomed(harness):
    """Return the number that a node is told."""
    replies = dict(harness.request(wire.HELLO, "A", [__version__, [], "", [], None]))
    return replies[wire.WELCOME][0]["min_in_sync"]


def amended(stored, *, amend=False, keep=None, **values):
    cluster = ClusterSettings(**values)
    config = ManagerConfig(in_memory=True, cluster=cluster, given=frozenset(values), amend=amend, keep=keep)
    return GivenSettings(config).amendment()(stored)


def cluster_page(pages):
    return wire.unpack(zlib.decompress(pages["cluster"]))


@pytest.mark.parametrize(("replicas", "needed"), [(1, 1), (2, 1), (3, 2), (4, 2)])
def test_nodes_get_the_default_for_the_number_of_replicas(replicas, needed):
    harness = ManagerHarness("ABCD", replicas=replicas)
    assert welcomed(harness) == harness.manager.status()["min_in_sync"] == needed
    assert "min_in_sync" not in harness.manager.status()["weaker"]


def test_default_follows_a_change_of_replicas():
    stored = amended(ManagerHarness().disk, replicas=3)
    for replicas, needed in [(1, 1), (3, 2)]:
        stored = amended(stored, amend=True, replicas=replicas)
        assert stored.intended.resolved().min_in_sync == needed


def test_default_allows_for_the_shard_with_the_fewest_copies_in_a_placement_file():
    def layout(second):
        return json.dumps({"nodes": list("ABC"), "shards": {"0": list("ABC"), "1": list(second)}})

    harness = ManagerHarness(working=True, layout=layout("ABC"))
    assert welcomed(harness) == 2
    harness.layout = layout("A")
    harness.run(200)
    assert welcomed(harness) == 1
    assert "min_in_sync" in harness.manager.status()["weaker"]


def test_operator_lowers_the_number_and_returns_to_the_default():
    harness = ManagerHarness()
    assert harness.admin("set", min_in_sync=1)["min_in_sync"] == 1
    harness.start_manager(2)
    harness.run(200)
    assert welcomed(harness) == 1
    assert "min_in_sync" in harness.manager.status()["weaker"]
    assert harness.admin("set", min_in_sync=0)["min_in_sync"] == welcomed(harness) == 2
    harness.refusal("set", min_in_sync=4)


@pytest.mark.parametrize("chosen", [0, 1, 2])
def test_pages_keep_the_choice_and_have_a_number_that_0_7_accepts(chosen):
    pages = StatePages({}).write([Persist(None, ManagerHarness(min_in_sync=chosen).disk)])
    assert StatePages(pages).stored.settings.min_in_sync == chosen
    assert cluster_page(pages)["settings"]["min_in_sync"] >= 1


@pytest.mark.parametrize(("stored", "chosen"), [(1, 0), (2, 2), (3, 3)])
def test_1_in_the_pages_of_0_7_is_no_choice(stored, chosen):
    pages = StatePages({}).write([Persist(None, ManagerHarness(min_in_sync=stored).disk)])
    page = cluster_page(pages)
    del page["is_min_in_sync_chosen"]
    pages["cluster"] = zlib.compress(wire.pack(page))
    assert StatePages(pages).stored.settings.min_in_sync == chosen


@pytest.mark.parametrize(("version", "recorded", "chosen"), [(7, 1, 0), (7, 3, 3), (8, 1, 1), (8, 2, 0)])
def test_choice_is_recovered_from_the_settings_of_a_node(version, recorded, chosen):
    settings = ClusterSettings(min_in_sync=recorded).to_wire() | {cluster_version.SETTING: version}
    assert cluster_version.chosen_settings(settings).min_in_sync == chosen


def test_first_flag_needs_no_amend_and_does_not_undo_a_later_command():
    stored = amended(ManagerHarness().disk, min_in_sync=1)
    assert stored.settings.min_in_sync == 1
    stored = replace(stored, settings=stored.settings.amended({"min_in_sync": 0}))
    assert amended(stored, min_in_sync=1).settings.min_in_sync == 0


def test_inherited_flag_is_not_applied_when_the_launcher_restarts_the_manager():
    stored = amended(ManagerHarness().disk, amend=True, keep="min_in_sync", min_in_sync=1)
    assert amended(stored, min_in_sync=1).settings.min_in_sync == 0


def test_number_rises_and_falls_together_with_replicas():
    stored = ManagerHarness(replicas=2).disk
    for replicas in (3, 1):
        stored = amended(stored, amend=True, replicas=replicas, min_in_sync=replicas)
        assert (stored.intended.replicas, stored.intended.min_in_sync) == (replicas, replicas)


def test_forced_drain_that_would_stop_all_writes_is_refused():
    harness = ManagerHarness()
    harness.admin("drain", name="A", force=True)
    assert "--min-in-sync 1" in harness.refusal("drain", name="B", force=True)
    harness.admin("set", min_in_sync=1)
    harness.admin("drain", name="B", force=True)


def test_status_lists_the_weaker_options():
    harness = ManagerHarness(ack="primary", min_in_sync=1, on_loss="reset")
    assert harness.manager.status()["weaker"] == ["in_memory", "min_in_sync", "ack", "on_loss", "no_secret"]
