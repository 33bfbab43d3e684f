"""The attacks of docs/operating/security.md, against real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.attack_trial import run_attack
from tests.support.attackers import ATTACKERS
from zkv import LocalCluster

pytestmark = pytest.mark.process

COUNTED_AS = {
    "wrong_keys": "handshake",
    "fat_handshakes": "handshake",
    "forged_frames": "DEAD",
    "writing_reader": "read-only",
    "malformed_frames": "REQUEST",
    "endless_message": "flood",
}


@pytest.mark.parametrize("name", ATTACKERS)
def test_cluster_keeps_serving_under_attack(name: str) -> None:
    assert f"`{name}`" in (Path(__file__).parents[3] / "docs/operating/security.md").read_text()
    with LocalCluster(2, 2, shards=16, secure=True) as cluster:
        figures = run_attack(cluster, name, 0.7, calm_s=0.01, until=COUNTED_AS.get(name, ""))
        assert (figures["errors"], figures["let_in"]) == (0, False)
        assert figures["grown_mb"] < 500
        assert name not in COUNTED_AS or COUNTED_AS[name] in figures["rejected"]
        members = [(node["state"], node["draining"]) for node in cluster.wait_healthy()["nodes"]]
        assert members == [("up", False)] * 2
        assert (cluster.run_dir / "server1.log").read_text().count("rejected") < 10
