"""A quota refuses only the writes that cannot fit, and evicts nothing for a value that is larger than itself."""

import pytest

from tests.scenario.memory.every_write import plain
from tests.scenario.memory.quota_cluster import QUOTA, SHARDS, VALUE, QuotaCluster
from zkv.core import operations


def test_room_that_a_delete_has_freed_can_be_used_at_once_at_every_primary():
    cluster = QuotaCluster(replicas=3)
    cluster.set_policy("shop")
    value = b"v" * (QUOTA * 3 // 4)
    for shard in range(SHARDS):
        key = cluster.key("shop", shard)
        assert cluster.put_all([key], value) == [key]
        cluster.advance(600)
        assert not cluster.put_all([cluster.key("shop", (shard + 1) % SHARDS)], value)
        assert cluster.writer.send([plain(operations.DELETE)._replace(key=key)]) == {"OK"}


def test_write_is_refused_if_others_have_taken_the_freed_room():
    cluster = QuotaCluster(replicas=3)
    cluster.set_policy("shop")
    value, key = b"v" * (QUOTA * 3 // 4), cluster.key("shop", 0)
    cluster.put_all([key], value)
    cluster.advance(600)
    cluster.writer.send([plain(operations.DELETE)._replace(key=key)])
    assert len(cluster.put_all([cluster.key("shop", shard) for shard in range(1, SHARDS)], value)) == 1


@pytest.mark.parametrize("name", ["spread", "{one}"])
def test_cache_evicts_nothing_for_a_value_that_outgrows_the_quota(name):
    cluster = QuotaCluster()
    cluster.set_policy(name, eviction="lru")
    keys = cluster.put_all([cluster.key(name)], 50 * VALUE) + cluster.write(name, 10)
    assert not cluster.put_all(keys[:1], 120 * VALUE)
    assert cluster.existing(keys) == keys
