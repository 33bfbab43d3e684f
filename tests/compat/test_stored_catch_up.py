"""Today's code opens the WAL of a node that was sent only the writes that it had missed."""

import shutil

import pytest

from tests.compat import wal_contents
from tests.compat.support import WAIT_S, copy_of, versions_with
from zkv import LocalCluster
from zkv.core.node.storage.wal_records import EntriesRemoved, ShardsKept

pytestmark = pytest.mark.process


@pytest.mark.filterwarnings("ignore:.*server2:RuntimeWarning")
@pytest.mark.parametrize("version", versions_with("catch-up"))
def test_returned_node_alone_has_the_exact_contents(version, tmp_path):
    run_dir = copy_of(version, "catch-up/run", tmp_path)
    shutil.rmtree(run_dir / "data" / "server2")
    assert {ShardsKept, EntriesRemoved} <= set(map(type, wal_contents.records_in(run_dir)))
    with (
        LocalCluster(data_dir=run_dir / "data", start_timeout_s=WAIT_S) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        assert {entry.key: entry.value for entry in kv.scan()} == {"kept": "old", "changed": "new", "added": "new"}
