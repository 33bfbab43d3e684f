"""Tests and experiments do not lose their spread shards because those of a small cluster are joint by default."""

import ast
from pathlib import Path

import pytest

from zkv.launcher.files.resume import Options
from zkv.launcher.files.spec_builder import build_spec

pytestmark = pytest.mark.essential

ROOT = Path(__file__).resolve().parents[2]


def is_explicit(call, constants):
    """Return whether a call of `LocalCluster` names its shards, or evidently has more nodes than replicas."""
    given = dict(zip(("nodes", "replicas"), call.args, strict=False)) | {word.arg: word.value for word in call.keywords}
    if given.keys() & {"shards", "joint_shards", "shard_map"}:
        return True
    texts = [ast.unparse(given[name]) if name in given else "3" for name in ("nodes", "replicas")]
    nodes, replicas = (constants.get(text, text) for text in texts)
    return nodes.isdigit() and replicas.isdigit() and int(nodes) > int(replicas)


def implicit_clusters(file):
    tree = ast.parse(file.read_text(encoding="utf-8"))
    constants = {}
    for statement in tree.body:
        match statement:
            case ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=value)):
                constants[name] = str(value)
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=value)):
                constants[name] = str(value)
    for node in ast.walk(tree):
        is_cluster = isinstance(node, ast.Call) and ast.unparse(node.func).endswith("LocalCluster")
        if is_cluster and not is_explicit(node, constants):
            yield f"{file.relative_to(ROOT)}:{node.lineno}"


def test_small_cluster_of_an_experiment_names_its_shards():
    files = sorted(ROOT.glob("experiments/**/*.py"))
    files.remove(ROOT / "experiments/speed/joint_worker.py")  # it compares the defaults of two releases
    assert files
    assert not [place for file in files for place in implicit_clusters(file)]


def test_cluster_of_a_test_has_spread_shards_by_default():
    for nodes, expected in ((None, 5), (1, 1)):
        spec = build_spec(Options(nodes=nodes), run_dir="/run", data_dir=None, default_port=0).spec
        assert (spec.nodes, spec.cluster_settings().shards) == (expected, 1024)
        assert spec.cluster_settings().joint_shards == "never"
