"""A cache below its quota evicts nothing, and raises its own allowance only if its requests go unanswered."""

import pytest

from tests.scenario.memory.quota_cluster import QUOTA, VALUE, QuotaCluster
from zkv.core.node.memory.budget import Demand
from zkv.core.node.outbox import Outbox
from zkv.core.protocol import wire
from zkv.core.protocol.messages import QuotaReport
from zkv.core.quotas import Allowance

pytestmark = pytest.mark.extended

LARGE = b"v" * (QUOTA // 7)


class Cache:
    """A cache whose keys are all in one shard, and the primary of that shard."""

    def __init__(self, patch, **settings):
        self._patch = patch
        self.cluster = QuotaCluster(**settings)
        self.cluster.set_policy("cache", eviction="lru")
        self.node = next(node for node in self.cluster.nodes.values() if 0 in node.core.primary.active)
        self.quotas = self.node.core.state.quotas
        self.quota = self.node.core.memory.policies.quotas["cache"]

    def put(self):
        self.cluster.put(self.cluster.writer.process, {self.cluster.key("cache", 0): LARGE})

    def admit(self, growth, kept=frozenset()):
        return self.quota.admit(growth, Demand(kept))

    def room_bytes(self):
        return self.quota.allowed_bytes - self.quota.evictor.own_bytes

    def cut_requests(self):
        """Lose the primary's reports about quotas. A partition would also make the manager move its shards."""
        outbox, send = self.node.core.state.outbox, Outbox.send

        def send_others(sender, address, message, *args, **how):
            if sender is not outbox or not isinstance(message, QuotaReport):
                send(sender, address, message, *args, **how)

        self._patch.setattr(Outbox, "send", send_others)

    def heal(self):
        self._patch.undo()

    def wait(self, growth, duration_ms):
        """Repeat a write that does not fit, as a client does."""
        for _ in range(duration_ms // 100):
            assert self.admit(growth) == wire.BUSY
            self.cluster.advance(100)

    def raised(self):
        assert not self.cluster.evicted()
        return self.node.core.state.counters["allowances raised without the manager"]

    def raises_at_once_for(self, growth):
        raised = self.raised()
        for _ in range(2):  # the first attempt may wait for the other primaries
            self.quota.evict_for([growth], set())
            self.cluster.advance(10)
        return self.raised() > raised


@pytest.fixture
def cache(monkeypatch):
    cache = Cache(monkeypatch)
    cache.put()
    cache.cluster.advance(2000)
    return cache


def test_wait_that_is_answered_just_in_time_lets_the_next_write_wait_too(cache):
    growth = cache.room_bytes() + len(VALUE)
    cache.cut_requests()
    cache.wait(growth, 900)
    cache.quotas.allow({"cache": Allowance(cache.quota.allowed_bytes + len(VALUE))})
    cache.cluster.advance(300)  # the client repeats the write only after the end of the wait
    assert cache.admit(growth) == wire.OK
    assert not cache.raises_at_once_for(growth + 1)


def test_larger_write_does_not_inherit_a_wait_that_has_been_answered(cache):
    growth = cache.room_bytes() + len(VALUE)
    cache.cut_requests()
    cache.wait(growth, 900)
    cache.quotas.allow({"cache": Allowance(cache.quota.allowed_bytes + len(VALUE))})
    cache.wait(growth + 1, 900)
    assert not cache.raises_at_once_for(growth + 1)


@pytest.mark.parametrize("raised_bytes", [[0], [len(VALUE), 0]], ids=["same", "there and back"])
def test_cache_waits_again_after_an_answer_that_equals_its_old_allowance(cache, raised_bytes):
    allowed_bytes = cache.quota.allowed_bytes
    cache.cut_requests()
    while not cache.raised():
        cache.put()
    for size in raised_bytes:
        cache.quotas.allow({"cache": Allowance(allowed_bytes + size)})
    assert not cache.raises_at_once_for(cache.room_bytes() + 1)


def test_cache_waits_again_long_after_its_requests_were_lost(cache):
    while cache.room_bytes() >= len(LARGE):
        cache.put()
        cache.cluster.advance(2000)
    cache.cut_requests()
    cache.put()
    assert cache.raised() == 1
    cache.cluster.advance(1000)
    cache.heal()
    cache.cluster.advance(10_000)
    cache.put()
    assert cache.raised() == 1


def test_busy_cache_waits_only_once_for_a_manager_that_is_down(cache):
    cluster = cache.cluster
    cluster.crash_manager()
    while not cache.raised():
        cache.put()
    for _ in range(15):
        cluster.advance(1000)
        began_ms = cluster.clock.now_ms
        cache.put()
        assert cluster.clock.now_ms - began_ms < 100
    assert 0.7 * QUOTA < cluster.size_of("cache") <= QUOTA


@pytest.mark.parametrize("latency_ms", [200, 225, 255])
def test_cache_on_slow_links_evicts_nothing_far_below_its_quota(monkeypatch, latency_ms):
    cache = Cache(monkeypatch, round_trip_ms=600, suspect_ms=1500, dead_ms=3000, lease_ms=2000)
    cache.cluster.network.latency_ms = latency_ms - 15, latency_ms
    cache.cluster.advance(3000)
    for _ in range(6):
        cache.put()
    assert not cache.raised()


def test_primary_does_not_ask_for_the_room_of_keys_that_it_has_lost_since_a_write_waited(cache):
    growth = cache.room_bytes() + len(VALUE)
    cache.quota._want(growth, None)
    assert cache.quota.evictor.evict(1, 1, (), include_recent=True)
    cache.cluster.advance(100)
    usage = cache.cluster.manager.core.state.allocator._reports_about("cache")[cache.node.core.boot]
    assert usage.needed_bytes == usage.used_bytes + growth


@pytest.mark.parametrize("is_written_again", [False, True])
def test_key_is_kept_only_while_a_write_to_that_key_waits(monkeypatch, is_written_again):
    cache = Cache(monkeypatch)
    cluster = cache.cluster
    key = cluster.key("cache", 0)
    cluster.put(cluster.writer.process, {key: b"v" * (QUOTA * 6 // 10)})
    cache.put()
    cache.put()
    cluster.advance(2000)
    assert cache.admit(QUOTA // 5, {key}) == wire.BUSY
    cluster.advance(50)
    assert cache.admit(QUOTA // 5, {key}) == wire.OK
    # A write at another primary needs the room of the key, so further writes have to wait here.
    other = next(core for core in cluster.cores if core is not cache.node.core).memory.policies.quotas["cache"]
    written = key if is_written_again else cluster.key("cache", 0)
    for _ in range(40):
        other.admit(QUOTA * 6 // 10, Demand())
        cluster.advance(20)
        cache.admit(QUOTA // 25, {written})
    assert bool(cluster.existing([key])) == is_written_again
