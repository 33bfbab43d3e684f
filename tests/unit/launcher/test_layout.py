"""The numbers of nodes and shards that a start chooses. No process is started."""

import json
from pathlib import Path

import pytest

from zkv import SettingError
from zkv.launcher.files.datadir import spec_files
from zkv.launcher.files.resume import Options
from zkv.launcher.files.spec_builder import build_spec
from zkv.launcher.layout import note_on_idle_nodes
from zkv.launcher.spec import Autoscale, ClusterSpec, NodeTraits, Remote, node_names

pytestmark = pytest.mark.default_layout


def build(directory, remote=None, **options):
    places = {"run_dir": str(directory), "data_dir": str(directory / "data")}
    return build_spec(Options(**options), default_port=0, remote=remote, **places)


def size_of(spec):
    return spec.nodes, spec.replicas, spec.cluster_settings().shards


def store(spec):
    """Leave the files of a stopped cluster with this spec."""
    members = {name: NodeTraits() for name in node_names(spec.nodes)}
    for name in members:
        Path(spec.data_dir, name).mkdir(parents=True, exist_ok=True)
        Path(spec.data_dir, name, "00000001.wal").touch()
    for path, content in spec_files(spec, members, formed=True).items():
        path.write_bytes(content.data)


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ({}, (3, 3, 1)),
        ({"nodes": 1}, (1, 1, 1)),
        ({"nodes": 2}, (2, 2, 1)),
        ({"nodes": 5, "replicas": 5}, (5, 5, 1)),
        ({"replicas": 5}, (5, 5, 1)),
        ({"zones": ["a", "b", "c"]}, (3, 3, 1)),
        ({"autoscale": False}, (3, 3, 1)),
        ({"nodes": 4}, (4, 3, 1024)),
        ({"replicas": 2}, (3, 2, 1024)),
        ({"zones": ["a", "b", "c", "d"]}, (4, 3, 1024)),
        ({"weights": [1, 1, 1, 1, 2]}, (5, 3, 1024)),
        ({"autoscale": Autoscale(3, 8)}, (3, 3, 1024)),
        ({"autoscale": Autoscale(4, 8)}, (4, 3, 1024)),
        ({"autoscale": Autoscale(1, 2)}, (2, 2, 1024)),
        ({"settings": {"shards": 1024}}, (3, 3, 1024)),
        ({"nodes": 5, "settings": {"shards": 1}}, (5, 3, 1)),
    ],
    ids=str,
)
def test_new_cluster_gets_one_shard_only_if_each_node_holds_all_keys(tmp_path, options, size):
    built = build(tmp_path, **options)
    assert size_of(built.spec) == size
    assert not built.notes
    assert ClusterSpec.from_json(built.spec.to_json()) == built.spec


@pytest.mark.parametrize("on", ["ssh:/hosts", "slurm", "allocation"])
def test_cluster_on_other_machines_gets_many_shards(tmp_path, on):
    assert size_of(build(tmp_path, Remote(on), nodes=3).spec) == (3, 3, 1024)
    assert size_of(build(tmp_path, Remote(on)).spec) == (5, 3, 1024)


def test_placement_file_determines_the_shards(tmp_path):
    file = tmp_path / "map.json"
    file.write_text(json.dumps({"nodes": ["server1"], "shards": {"0-7": ["server1"]}}))
    assert "--shards" not in build(tmp_path, shard_map=str(file)).spec.manager_flags()


@pytest.mark.parametrize("options", [{"replicas": 0}, {"replicas": 17}, {"nodes": 0}, {"autoscale": [3, 7]}], ids=str)
def test_invalid_size_is_refused(tmp_path, options):
    with pytest.raises(SettingError):
        build(tmp_path, **options)


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_stored_cluster_whose_plan_names_no_shards_keeps_its_nodes_and_1024(tmp_path, nodes):
    store(ClusterSpec(str(tmp_path), nodes, min(nodes, 3), data_dir=str(tmp_path / "data")))
    built = build(tmp_path)
    assert size_of(built.spec) == (nodes, min(nodes, 3), 1024)
    assert not built.has_other_shards
    assert size_of(build(tmp_path, nodes=3).spec)[2] == 1024
    assert size_of(build(tmp_path, fresh=True).spec) == (3, 3, 1)


@pytest.mark.parametrize(
    ("options", "is_noted"),
    [
        ({}, False),
        ({"nodes": 3}, False),
        ({"nodes": 4, "replicas": 4}, False),
        ({"nodes": 4, "settings": {"shards": 1}}, False),
        ({"nodes": 4}, True),
        ({"replicas": 2}, True),
        ({"autoscale": Autoscale(3, 8)}, True),
    ],
    ids=str,
)
def test_stored_cluster_keeps_its_one_shard_and_notes_nodes_that_it_cannot_use(tmp_path, options, is_noted):
    store(build(tmp_path).spec)
    built = build(tmp_path, **options)
    assert built.spec.cluster_settings().shards == 1
    assert not built.has_other_shards
    assert any("zkv start --shards 1024" in note for note in built.notes) == is_noted


def test_note_does_not_advise_a_restart_that_cannot_keep_the_data():
    in_memory = ClusterSpec("/run", 3, 3, settings={"shards": 1})
    assert "zkv stop" not in note_on_idle_nodes(in_memory, 4)
    remote = ClusterSpec("/run", 3, 3, settings={"shards": 1}, data_dir="/run/ssh", remote=Remote("ssh:/hosts"))
    assert "zkv admin reshard" in note_on_idle_nodes(remote, 4)
