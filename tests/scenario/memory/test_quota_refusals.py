"""A quota refuses only the writes that cannot fit, and evicts nothing for a value that is larger than itself."""

import pytest

from tests.scenario.memory.every_write import plain
from tests.scenario.memory.quota_cluster import QUOTA, SHARDS, VALUE, QuotaCluster
from zkv.core import operations
from zkv.core.keys import internal_key
from zkv.core.node.memory.quota import WAITER_MS
from zkv.core.quotas import Policy, PolicyTable

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("replicas", [1, 3])
def test_room_that_a_delete_has_freed_can_be_used_at_once_at_every_primary(replicas):
    cluster = QuotaCluster(replicas=replicas)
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


@pytest.mark.parametrize("used_share", [0.5, 1.0])
def test_first_allowances_leave_room_for_the_bytes_of_other_primaries(used_share):
    cluster = QuotaCluster(replicas=3)
    cluster.put_all([cluster.key("shop", 0)], b"v" * int(used_share * QUOTA - 1000))
    for core in cluster.cores:
        core.state.quotas.merge(PolicyTable().with_policy("shop", Policy(QUOTA, "none"), 1))
        while core.state.quotas.provisional:
            core.state.storage.do_chores()
            core.quota_link.tick()
    allowed_bytes = sum(core.state.quotas.allowances["shop"].allowed_bytes for core in cluster.cores)
    assert cluster.size_of("shop") <= allowed_bytes <= QUOTA


@pytest.mark.parametrize(("keys", "waiters"), [(0, 20), (73, 2)])
def test_few_transactions_wait_for_the_last_room_in_a_quota(keys, waiters):
    cluster = QuotaCluster()
    cluster.set_policy("shop")
    cluster.put_all([cluster.key("shop", 0)], (20 + keys) * VALUE)
    cluster.advance(600)
    quota = cluster.cores[0].memory.policies.quotas["shop"]
    holders = [internal_key(0, number.to_bytes(16, "big")) for number in range(20)]
    for _ in range(2):  # those that wait keep their places
        assert [holder for holder in holders if quota._may_wait(1000, holder)] == holders[:waiters]
    cluster.advance(2 * WAITER_MS)
    assert quota._may_wait(1000, holders[-1])


def test_large_writes_to_a_cache_take_turns_if_they_do_not_fit_together():
    cluster = QuotaCluster()
    cluster.set_policy("cache", eviction="lru")
    keys = [cluster.key("cache", min(core.primary.active)) for core in cluster.cores]
    assert cluster.put_all(keys, b"v" * (QUOTA * 3 // 5)) == keys
    assert cluster.size_of("cache") <= QUOTA


def test_write_that_is_executed_before_the_next_report_is_not_asked_for_again():
    """The manager would make the other primaries of a cache evict keys for a write that already has its room."""
    cluster = QuotaCluster()
    cluster.set_policy("shop", eviction="lru")
    core, key = cluster.cores[0], cluster.key("shop", 0)
    core.memory.policies.quotas["shop"]._want(len(VALUE), None)
    store = core.state.storage.store
    store.apply([0], [key], [store.positions[0] + 1], [VALUE])
    core.quota_link._update_needs()
    row = core.quota_link._row("shop")
    assert 0 < row.needed_bytes <= row.used_bytes
