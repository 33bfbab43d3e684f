"""The number of nodes and the shards that a start chooses. No process is started."""

import json
from pathlib import Path

import pytest

from zkv import SettingError
from zkv.launcher.files.datadir import spec_files
from zkv.launcher.files.resume import Options
from zkv.launcher.files.spec_builder import build_spec
from zkv.launcher.layout import note_on_one_shard
from zkv.launcher.spec import Autoscale, ClusterSpec, NodeTraits, Remote, node_names

pytestmark = pytest.mark.default_layout


def build(directory, remote=None, **options):
    places = {"run_dir": str(directory), "data_dir": str(directory / "data")}
    return build_spec(Options(**options), default_port=0, remote=remote, **places)


def size_of(spec):
    settings = spec.cluster_settings()
    return spec.nodes, spec.replicas, settings.shards, settings.joint_shards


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
        ({}, (3, 3, 1024, "auto")),
        ({"nodes": 1}, (1, 1, 1024, "auto")),
        ({"replicas": 5}, (5, 5, 1024, "auto")),
        ({"zones": ["a", "b", "c"]}, (3, 3, 1024, "auto")),
        ({"autoscale": False}, (3, 3, 1024, "auto")),
        ({"nodes": 4}, (4, 3, 1024, "auto")),
        ({"replicas": 2}, (3, 2, 1024, "auto")),
        ({"zones": ["a", "b", "c", "d"]}, (4, 3, 1024, "auto")),
        ({"weights": [1, 1, 1, 1, 2]}, (5, 3, 1024, "auto")),
        ({"autoscale": Autoscale(3, 8)}, (3, 3, 1024, "never")),
        ({"autoscale": Autoscale(4, 8)}, (4, 3, 1024, "never")),
        ({"autoscale": Autoscale(1, 2), "settings": {"joint_shards": "auto"}}, (2, 2, 1024, "auto")),
        ({"settings": {"joint_shards": "never"}}, (3, 3, 1024, "never")),
        ({"settings": {"shards": 1024}}, (3, 3, 1024, "never")),
        ({"nodes": 5, "settings": {"shards": 1}}, (5, 3, 1, "never")),
    ],
    ids=str,
)
def test_new_cluster_gets_joint_shards_unless_it_names_a_layout(tmp_path, options, size):
    built = build(tmp_path, **options)
    assert size_of(built.spec) == size
    assert not built.notes
    assert ClusterSpec.from_json(built.spec.to_json()) == built.spec


@pytest.mark.parametrize("on", ["ssh:/hosts", "slurm", "allocation"])
def test_cluster_on_other_machines_gets_spread_shards(tmp_path, on):
    assert size_of(build(tmp_path, Remote(on), nodes=3).spec) == (3, 3, 1024, "never")
    assert size_of(build(tmp_path, Remote(on)).spec) == (5, 3, 1024, "never")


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
    assert size_of(built.spec) == (nodes, min(nodes, 3), 1024, "never")
    assert not built.has_other_shards
    assert size_of(build(tmp_path, nodes=3).spec)[2] == 1024
    assert size_of(build(tmp_path, fresh=True).spec) == (3, 3, 1024, "auto")


@pytest.mark.parametrize(
    ("options", "outgrows"),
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
def test_stored_cluster_outgrows_its_one_shard_with_nodes_that_it_cannot_use(tmp_path, options, outgrows):
    store(ClusterSpec(str(tmp_path), 3, 3, data_dir=str(tmp_path / "data"), settings={"shards": 1}))
    built = build(tmp_path, **options)
    assert size_of(built.spec)[2:] == ((1024, "auto") if outgrows else (1, "never"))
    assert built.outgrows == built.has_other_shards == outgrows


def test_one_shard_that_was_given_stays_at_later_starts(tmp_path):
    store(build(tmp_path, settings={"shards": 1}).spec)
    assert not build(tmp_path, nodes=4).has_other_shards


def test_note_does_not_advise_a_restart_that_cannot_keep_the_data():
    in_memory = ClusterSpec("/run", 3, 3, settings={"shards": 1})
    assert "zkv stop" not in note_on_one_shard(in_memory, 4, 3)
    remote = ClusterSpec("/run", 3, 3, settings={"shards": 1}, data_dir="/run/ssh", remote=Remote("ssh:/hosts"))
    assert "zkv admin reshard" in note_on_one_shard(remote, 4, 3)
