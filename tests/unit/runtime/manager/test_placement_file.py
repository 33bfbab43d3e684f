"""The operator's placement file: each change is reported once, and a briefly missing file counts as unchanged."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from zkv.core.placement.layout import LayoutError
from zkv.core.settings import ClusterSettings
from zkv.errors import SettingError
from zkv.runtime.manager.placement_file import CHECK_MS, PlacementFile

FIRST = '{"nodes": ["a", "b"], "shards": {"0-6": ["a", "b"], "7": ["b"]}}'


def test_change_is_reported_once_whether_in_place_or_by_rename(tmp_path: Path) -> None:
    path = tmp_path / "map.json"
    path.write_text(FIRST)
    file = PlacementFile(str(path))
    assert file.read_if_changed(0.0) == FIRST
    assert file.read_if_changed(CHECK_MS) is None
    path.write_text("in place")
    assert file.read_if_changed(CHECK_MS + 1) is None, "the next check is not due yet"
    assert file.read_if_changed(2 * CHECK_MS) == "in place"
    path.unlink()
    assert file.read_if_changed(3 * CHECK_MS) is None
    other = tmp_path / "other"
    other.write_text("replaced")
    other.rename(path)
    assert file.read_if_changed(4 * CHECK_MS) == "replaced"
    assert file.read_if_changed(5 * CHECK_MS) is None


def test_new_cluster_takes_nodes_shards_and_replicas_from_file(tmp_path: Path) -> None:
    path = tmp_path / "map.json"
    path.write_text(FIRST)
    settings = PlacementFile(str(path)).settings(ClusterSettings())
    assert (settings.nodes, settings.shards, settings.replicas) == (2, 8, 2)


@pytest.mark.parametrize(("text", "cause"), [(None, type(None)), ("{", LayoutError)], ids=["missing", "invalid"])
def test_new_cluster_rejects_missing_or_invalid_file(tmp_path: Path, text: str | None, cause: type) -> None:
    path = tmp_path / "map.json"
    if text is not None:
        path.write_text(text)
    file = PlacementFile(str(path))
    with pytest.raises(SettingError, match=path.name) as caught:
        file.settings(ClusterSettings())
    assert isinstance(caught.value.__cause__, cause)
    assert text is not None or os.strerror(errno.ENOENT) in str(caught.value)
    assert file.read_if_changed(0.0) == text
