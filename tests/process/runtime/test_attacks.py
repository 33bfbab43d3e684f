"""The attacks of docs/operating/security.md, against real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.process.jobs import no_new_process
from tests.process.support import cluster_of_module
from tests.support.attack_trial import run_attack
from tests.support.attackers import ATTACKERS

pytestmark = pytest.mark.process

COUNTED_AS = {
    "wrong_keys": "handshake",
    "fat_handshakes": "handshake",
    "forged_frames": "DEAD",
    "writing_reader": "read-only",
    "malformed_frames": "REQUEST",
    "endless_message": "flood",
}
ON_DIRECT_PORT = {
    "wrong_keys": "handshake",
    "half_open": "",
    "fat_handshakes": "handshake",
    "forged_frames": "BATCH",
    "writing_reader": "read-only",
    "malformed_frames": "noise",
    "flood": "",
    "deaf_reader": "",
}
"""The attacks that apply to the direct port, and what each is counted as. The others need multipart messages, ZeroMQ's
heartbeats or the manager.
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=2, replicas=2, shards=16, secure=True) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def nothing_is_left(cluster):
    """Replaces the check of conftest.py after each test, which would find the processes of `cluster`."""
    yield from no_new_process()


@pytest.mark.parametrize("name", ATTACKERS)
@pytest.mark.parametrize("is_fresh", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["shared", "fresh"])
def test_cluster_keeps_serving_under_attack(cluster, steady_cluster, is_fresh, name):
    assert f"`{name}`" in (Path(__file__).parents[3] / "docs/operating/security.md").read_text()
    if is_fresh:  # its memory and its limits on log messages show no trace of earlier attacks
        cluster = steady_cluster(2, 2, shards=16, secure=True)
    check_attack(cluster, name, COUNTED_AS.get(name, ""))


@pytest.mark.parametrize("name", ON_DIRECT_PORT)
def test_cluster_keeps_serving_under_attack_on_the_direct_port(cluster, name):
    check_attack(cluster, name, ON_DIRECT_PORT[name], is_direct=True)


def check_attack(cluster, name, counted_as, is_direct=False):
    log = cluster.run_dir / "server1.log"
    logged = log.read_text().count("rejected")
    figures = run_attack(cluster, name, 0.7, until=counted_as, is_direct=is_direct)
    assert (figures["errors"], figures["let_in"]) == (0, False)
    assert figures["grown_mb"] < 500
    assert not counted_as or counted_as in figures["rejected"]
    members = [(node["state"], node["draining"]) for node in cluster.wait_healthy()["nodes"]]
    assert members == [("up", False)] * 2
    assert log.read_text().count("rejected") - logged < 10
