"""A cluster resumes its data with longer timers, and then with shorter ones."""

from tests.process.support import STEADY
from zkv import LocalCluster
from zkv.runtime.wal.verify import stored_state


def test_timers_change_at_each_start(tmp_path):
    for count, lease_ms in enumerate((600, 5000, 900), start=1):
        cluster = LocalCluster(2, 2, shards=4, data_dir=tmp_path, lease_ms=lease_ms, **STEADY)
        with cluster, cluster.client(timeout_s=30) as kv:
            assert kv.incr("starts") == count
        assert stored_state(tmp_path / "manager").settings.lease_ms == lease_ms
