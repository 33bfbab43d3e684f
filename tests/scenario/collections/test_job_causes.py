"""How a node stores the cause of a job's last failure, and how it lists consumer groups."""

import pytest

from tests.scenario.collection_calls import C, all_members, call
from tests.scenario.memory import every_write
from tests.scenario.memory.quota_cluster import QUOTA, QuotaCluster
from tests.scenario.transaction_calls import cluster, live_nodes
from zkv.client.collections.stored_items import QUEUE_START
from zkv.core import operations
from zkv.core.keys import split_member
from zkv.core.node.collections.collection import SHORT_CAUSE_BYTES, Collection
from zkv.core.node.collections.queues import verbs as queues
from zkv.core.node.collections.streams.groups import COUNTED_AT_ONCE
from zkv.core.protocol import wire
from zkv.core.protocol.collections import CAUSE_BYTES, EXPIRED_CAUSE, JOB_CAUSE, PAGE_BYTES, STATES, header_of
from zkv.core.protocol.groups import GroupCounts
from zkv.core.protocol.streams import ZERO_ID

HIDE_MS = 100


class Queue:
    """The calls of a worker, with the verbs of a queue."""

    def __init__(self, **settings):
        self.bench = cluster(**settings)

    def call(self, verb, *arguments):
        return call(self.bench, f"queue.{verb}", *arguments)

    def put(self, count=1):
        self.call("put", [(b"%d" % number, number, 0, 0, 0, False) for number in range(count)])

    def take(self, most=1, tries=None):
        """Return the claims and the causes of the next jobs."""
        jobs = self.call("take_with_causes", most, HIDE_MS, tries)
        return [job[:2] for job in jobs], [job[4] for job in jobs]

    def release(self, claims, cause, *, is_unused=False):
        assert all(held is True for held in self.call("release_with_cause", claims, 0, is_unused, cause))

    def dead(self):
        return self.call("dead_with_causes", 0, 10)


class Group(Queue):
    """The same calls with the verbs of a consumer group."""

    def call(self, verb, *arguments):
        return call(self.bench, f"group.{verb.partition('_')[0]}", b"billing", *arguments)

    def put(self, count=1):
        self.call("create", ZERO_ID, 0, True)
        call(self.bench, "stream.add", [(b"", number) for number in range(count)], None, 0)

    def dead(self):
        return self.call("dead", b"", 10)[0]


both_kinds = pytest.mark.parametrize("kind", [Queue, Group])


def stored_causes(bench):
    return [key for key in all_members(bench) if split_member(key)[1].startswith(JOB_CAUSE)]


@both_kinds
def test_job_has_the_cause_of_its_last_failed_attempt(kind):
    jobs = kind()
    jobs.put()
    claims, causes = jobs.take()
    assert causes == [b""]
    for cause, is_unused, expected in (
        (b"first", False, b"first"),
        (b"stopped", True, b"first"),
        (b"second", False, b"second"),
        (b"", False, b""),
        (b"third", False, b"third"),
    ):
        jobs.release(claims, cause, is_unused=is_unused)
        claims, causes = jobs.take()
        assert causes == [expected]
    jobs.bench.advance(HIDE_MS + 1)
    claims, causes = jobs.take()
    assert causes == [EXPIRED_CAUSE]
    jobs.release(claims, b"", is_unused=True)
    assert jobs.take()[1] == [EXPIRED_CAUSE]


@both_kinds
@pytest.mark.parametrize("cause", [b"last", EXPIRED_CAUSE])
def test_dead_letter_keeps_its_cause_when_it_is_revived(kind, cause):
    jobs = kind()
    jobs.put()
    jobs.release(jobs.take(tries=2)[0], b"first")
    claims, _ = jobs.take(tries=2)
    if cause != EXPIRED_CAUSE:
        jobs.release(claims, cause)
    jobs.bench.advance(HIDE_MS + 1)
    (letter,) = jobs.dead()
    assert letter[4] == cause
    assert jobs.call("revive", [letter[:2]]) == [True]
    assert jobs.take()[1] == [cause]


@both_kinds
def test_causes_beyond_their_budget_are_shortened_and_then_left_out(kind):
    limit_bytes = 300_000
    jobs = kind(memory_limit_bytes=limit_bytes)
    jobs.put(100)
    for claim in jobs.take(100)[0]:
        jobs.release([claim], bytes(CAUSE_BYTES))
    sizes = [len(cause) for _ in range(10) for cause in jobs.take(10)[1]]
    assert (len(sizes), set(sizes)) == (100, {CAUSE_BYTES, SHORT_CAUSE_BYTES, 0})
    assert limit_bytes / 25 < sum(sizes) < limit_bytes / 10


@pytest.mark.parametrize(("eviction", "keys"), [("none", 0), ("lru", 0), ("lru", 50)])
def test_causes_take_at_most_a_tenth_of_a_quota_and_evict_nothing(eviction, keys):
    quotas = QuotaCluster(nodes=2)
    quotas.set_policy("shop", eviction=eviction)
    quotas.write("shop", keys)
    key = quotas.key("shop")

    def run(*arguments):
        return wire.unpack(quotas.writer.columns([every_write.verb(*arguments)._replace(key=key)])[1][0])

    run("queue.put", [(b"%d" % number, number, 0, 0, 0, False) for number in range(40)])
    size = quotas.size_of("shop")
    for name, claim, *_ in run("queue.take_with_causes", 40, 60_000, None):
        assert run("queue.release_with_cause", [(name, claim)], 0, False, bytes(CAUSE_BYTES)) == [True]
    grown = quotas.size_of("shop") - size
    assert grown == 0 if keys else CAUSE_BYTES < grown <= QUOTA / 10
    assert not quotas.evicted()


def test_every_view_of_a_queue_shows_that_a_claim_has_expired():
    jobs = Queue()
    jobs.put()
    jobs.release(jobs.take()[0], b"first")
    jobs.take()
    for state, cause in (("taken", b"first"), ("ready", EXPIRED_CAUSE)):
        index, *_, found = jobs.call("get_with_cause", b"0")
        assert (STATES[index], found) == (state, cause)
        for verb, arguments in (("jobs", (STATES.index(state), b"", 9)), ("page", (QUEUE_START,))):
            (row,), _ = jobs.call(f"{verb}_with_causes", *arguments)
            assert (row[0], row[-1]) == (b"0", cause)
        jobs.bench.advance(HIDE_MS + 1)


def test_copy_of_a_queue_has_the_same_causes():
    jobs, copy = Queue(), Queue()
    jobs.put(2)
    jobs.release(jobs.take()[0], b"why")
    copy.call("put_with_causes", jobs.call("page_with_causes", QUEUE_START)[0])
    assert copy.take(2)[1] == [b"why", b""]


@pytest.mark.parametrize("verb", ["done", "cancel", "release"])
def test_calls_without_a_cause_leave_no_cause_behind(verb):
    jobs = Queue()
    jobs.put(2)
    assert not stored_causes(jobs.bench)
    jobs.release(jobs.take()[0], b"why")
    assert stored_causes(jobs.bench)
    if verb == "cancel":
        jobs.call("cancel", b"0")
    else:
        ((name, claim, *_),) = jobs.call("take_with_causes", 1, HIDE_MS, None)
        verb, *options = ("release_with_cause", 0, False, b"") if verb == "release" else ("done", False)
        assert jobs.call(verb, [(name, claim)], *options) == [True]
    assert not stored_causes(jobs.bench)


def test_causes_count_towards_the_size_of_a_page():
    jobs = Queue()
    jobs.call("put_with_causes", [(b"%d" % number, 1, 0, 0, 0, False, bytes(CAUSE_BYTES)) for number in range(300)])
    state = jobs.bench.node("P").state
    queue = Collection(state, 0, header_of(state.storage.store.value(0, C)))
    first, after = queues.page_with_causes(queue, QUEUE_START)
    assert len(first) <= PAGE_BYTES // CAUSE_BYTES
    assert [job[-1] for job in first + queues.page_with_causes(queue, after)[0]] == [bytes(CAUSE_BYTES)] * 300


# --- the list of groups -----------------------------------------------------------------------------------------------


def listed_groups(bench):
    rows, _ = bench.op(operations.GROUPS, "P", [""], None, operands=[0], shards=[0]).value or ([], None)
    assert {node.state.storage.store.collections.has_groups(0, C) for node in map(bench.node, "PB")} == {bool(rows)}
    return rows


@pytest.mark.parametrize("ending", [("group.delete", b"billing"), ("stream.clear",)])
def test_stream_is_listed_while_it_has_a_group(ending):
    jobs = Group()
    call(jobs.bench, "stream.add", [(b"", 0)], None, 0)
    assert listed_groups(jobs.bench) == []
    jobs.put(2)
    ((key, (counts,), has_more),) = listed_groups(jobs.bench)
    assert (key, GroupCounts(*counts).name, GroupCounts(*counts).lag, has_more) == (C, b"billing", 3, False)
    registry = jobs.bench.node("P").state.storage.store.collections
    assert registry.queue_bytes == registry.size_of(0, C)
    call(jobs.bench, *ending)
    assert listed_groups(jobs.bench) == []
    assert not any(node.state.storage.store.collections.queue_bytes for node in live_nodes(jobs.bench))


def test_list_has_one_page_of_the_groups_of_a_stream():
    bench = cluster()
    for number in range(COUNTED_AT_ONCE + 1):
        call(bench, "group.create", b"%d" % number, None, 0, True)
    ((_, groups, has_more),) = listed_groups(bench)
    assert (len(groups), has_more) == (COUNTED_AT_ONCE, True)
