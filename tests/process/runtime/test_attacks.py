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
    log = cluster.run_dir / "server1.log"
    logged = log.read_text().count("rejected")
    figures = run_attack(cluster, name, 0.7, calm_s=0.01, until=COUNTED_AS.get(name, ""))
    assert (figures["errors"], figures["let_in"]) == (0, False)
    assert figures["grown_mb"] < 500
    assert name not in COUNTED_AS or COUNTED_AS[name] in figures["rejected"]
    members = [(node["state"], node["draining"]) for node in cluster.wait_healthy()["nodes"]]
    assert members == [("up", False)] * 2
    assert log.read_text().count("rejected") - logged < 10
