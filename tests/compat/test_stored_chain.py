"""Today's code restores each point of a release's chain of increments, and undoes the restores of that release."""

import json

import pytest

from tests.compat import chain_data, contents
from tests.compat.releases import RELEASES
from tests.compat.support import FIXTURES, WAIT_S, copy_of, versions_with
from tests.process.support import cluster_of_module, run, succeed

pytestmark = [pytest.mark.process, pytest.mark.every_commit]
VERSIONS = versions_with("chain")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=4) as cluster:
        yield cluster


@pytest.fixture
def backups(version, cluster, tmp_path):
    """A copy of the release's directory of backups. The cluster is empty."""
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv._flush_all()
    return copy_of(version, "chain/backups", tmp_path)


def state_of(cluster):
    state = {}
    for namespace in ("", contents.NAMESPACE):
        with cluster.client(timeout_s=WAIT_S, namespace=namespace or None) as kv:
            state[namespace] = chain_data.state_of(kv)
    return state


def restore(cluster, source, *options, status=0):
    done = run("admin", "restore", str(source), *options, "--yes", "--manager", cluster.manager)
    assert done.returncode == status, done.stderr
    return done


@pytest.mark.parametrize("version", VERSIONS)
def test_directory_has_one_intact_chain(version):
    assert set(RELEASES[8:]) <= set(VERSIONS)
    backups = FIXTURES / version / "chain/backups"
    points = json.loads(succeed("admin", "points", str(backups), "--json"))["points"]
    assert [point["number"] for point in points] == list(chain_data.POINTS)
    assert [point["file"].endswith("-increment") for point in points] == [False, True, True, True]
    succeed("admin", "verify", str(backups))


@pytest.mark.parametrize("version", VERSIONS)
def test_each_point_is_restored_with_exact_contents(backups, cluster):
    for number in (3, 1, 4, 2):
        restore(cluster, backups, f"--point={number}")
        assert state_of(cluster) == chain_data.POINTS[number]


@pytest.mark.parametrize("version", VERSIONS)
def test_time_chooses_the_last_point_although_its_file_is_newer(backups, cluster):
    for file in backups.iterdir():
        file.touch()
    restore(cluster, backups, "--to=1s")
    assert state_of(cluster) == chain_data.POINTS[4]


@pytest.mark.parametrize("version", VERSIONS)
def test_undo_files_bring_back_what_the_restores_have_replaced(backups, cluster):
    (of_all,) = backups.glob("*-all.undo")
    (of_namespace,) = set(backups.glob("*.undo")) - {of_all}
    restore(cluster, backups, "--point=2")

    assert "has saved only one namespace" in restore(cluster, of_namespace, status=2).stderr
    restore(cluster, of_namespace, "--namespace", contents.NAMESPACE)
    assert state_of(cluster) == chain_data.POINTS[2] | {contents.NAMESPACE: chain_data.DAMAGED[contents.NAMESPACE]}

    restore(cluster, of_all)
    assert state_of(cluster) == chain_data.DAMAGED
