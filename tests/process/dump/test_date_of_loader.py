"""A load or an import goes by its machine's date, so it must say if that differs from cluster time."""

import pytest

from tests.process.support import WAIT_S, cluster_of_module, run, succeed
from zkv.cli.common import dump_context
from zkv.runtime.system import wall_us

pytestmark = pytest.mark.process
DAY_US = 86_400 * 10**6


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=2) as started:
        yield started


@pytest.mark.parametrize(
    ("save", "restore"), [("admin dump a.zkv", "admin load a.zkv"), ("client export a.jsonl", "client import a.jsonl")]
)
def test_command_warns_only_if_its_date_differs(cluster, save, restore, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.put("key", 1, ttl_s=3600)
    succeed(*save.split(), "--manager", cluster.manager)
    words = (*restore.split(), "--if-absent", "--manager", cluster.manager)
    assert "this machine's date" not in run(*words).stderr
    monkeypatch.setattr(dump_context, "wall_us", lambda: wall_us() + DAY_US)
    assert run(*words).stderr.count("BEHIND this machine's date") == 1
