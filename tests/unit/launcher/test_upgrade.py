"""A rolling upgrade does not begin if a node is too old, and continues where it was interrupted."""

from types import SimpleNamespace

import pytest

from zkv import Unsupported
from zkv.core.cluster_version import PREVIOUS, UPGRADE_STEP, release_of
from zkv.launcher.upgrade import PROGRESS_FILE, RollingUpgrade


def test_rolling_upgrade_refuses_a_node_that_is_too_old_before_it_asks_the_launcher_for_anything(tmp_path):
    releases = [release_of(PREVIOUS), release_of(PREVIOUS - 1)]
    nodes = [{"name": f"n{number}", "state": "up", "version": release} for number, release in enumerate(releases)]
    status = {"version": releases[0], "nodes": nodes, "cluster_version": PREVIOUS - 1}
    link = SimpleNamespace(status=lambda: status)
    upgrade = RollingUpgrade(SimpleNamespace(path=tmp_path), link, timeout_s=1.0, announce=print)
    with pytest.raises(Unsupported, match=UPGRADE_STEP):
        upgrade.run(force=True)


def test_interrupted_upgrade_starts_a_node_that_has_left_the_cluster_but_has_not_exited_yet(tmp_path, monkeypatch):
    (tmp_path / PROGRESS_FILE).write_text("server1 ab")
    link = SimpleNamespace(status=lambda: {"nodes": []})
    upgrade = RollingUpgrade(SimpleNamespace(path=tmp_path), link, timeout_s=1.0, announce=print)
    started = []
    monkeypatch.setattr(upgrade, "_launcher_status", lambda: {"nodes": [{"boot": "ab", "up": True}]})
    monkeypatch.setattr(upgrade, "_start_again", lambda name, boot: started.append(name))
    upgrade._resume()
    assert started == ["server1"]
