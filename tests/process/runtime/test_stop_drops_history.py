"""A node that is stopped leaves a WAL whose size depends on its data, and not on its history."""

from tests.process.support import NO_FAILOVER, WAIT_S
from zkv import LocalCluster
from zkv.runtime.wal.segments import WalReader

STOPS = 3
"""A node that stalls during its stop leaves the history to the next stop."""


def test_start_after_many_overwrites_replays_only_the_last_value(tmp_path):
    with LocalCluster(1, shards=8, data_dir=tmp_path, **NO_FAILOVER) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        for number in range(100):
            kv.put("key", [number, bytes(20_000)])
    for _ in range(STOPS):
        replayed_bytes = sum(WalReader(tmp_path / "server1", is_original=True).sizes.values())
        with LocalCluster(data_dir=tmp_path) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
            assert kv.get("key")[0] == 99
        if replayed_bytes < 100_000:
            break
    assert replayed_bytes < 100_000
