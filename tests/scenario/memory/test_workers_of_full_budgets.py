"""Under the memory limit, a quota and a full disk alike, a worker keeps the job that it has taken (SAFETY 60, 71)."""

import pytest

from tests.scenario.memory.every_write import HOUR_MS, plain, verb
from tests.scenario.memory.full_node import caller
from tests.scenario.memory.quota_cluster import QUOTA, VALUE, QuotaCluster
from tests.support.grouped_streams import claims_of, entry
from zkv.client.plans import One
from zkv.core import operations
from zkv.core.namespaces import prefix_of
from zkv.core.node.memory.disk_budget import DiskBudget
from zkv.core.node.storage.wal_buffer import DiskStatus
from zkv.core.protocol import wire
from zkv.core.protocol.collections import PUT_BACK
from zkv.core.protocol.streams import ZERO_ID

BUDGETS = ["memory", "quota", "disk"]
JOBS = 3
OK, NO_ROOM = {"OK"}, {"NO_ROOM"}


class Site(QuotaCluster):
    """One node with one budget. Its disk loses as much space as the entries gain, and gets none back."""

    def __init__(self, budget, monkeypatch):
        self.disk_bytes = None
        super().__init__(nodes=1, replicas=1, memory_limit_bytes=QUOTA if budget == "memory" else 0)
        self.budget, self.state = budget, self.cores[0].state
        if budget == "quota":
            self.set_policy("shop")
        monkeypatch.setattr(DiskBudget, "worker_bytes", QUOTA // 5)

    def step_process(self, process):
        if self.disk_bytes is None:
            super().step_process(process)
            return
        store = self.state.storage.store
        before, self.state.wal.backfill_bytes = store.bytes, self.disk_bytes
        super().step_process(process)
        self.disk_bytes = max(0, self.disk_bytes - max(0, store.bytes - before))

    def crowd(self, *, with_results=False):
        """Take all the room that producers get, and optionally that for the results of jobs."""
        if self.budget == "disk" and self.disk_bytes is None:
            self.state.wal.disk, self.disk_bytes = DiskStatus(is_full=True), QUOTA // 2
        for value in (VALUE, b""):
            self.fill("shop", value=value)
        while with_results and self.put_all([named(f"celery-task-meta-{next(self.numbers)}")]):
            assert self.state.storage.used_bytes < 2 * QUOTA


@pytest.fixture(params=BUDGETS)
def site(request, monkeypatch):
    return Site(request.param, monkeypatch)


def named(name):
    return prefix_of("shop") + name


def put(name, value=VALUE):
    return plain(operations.PUT, value)._replace(key=named(name), ttl_ms=0)


def push(name, items=1):
    return verb("deque.push", [VALUE] * items, False, None)._replace(key=named(name))


def pop(name):
    return verb("deque.pop", True)._replace(key=named(name))


def put_back(site):
    op = push("jobs")
    plan = One(op.op, op.key, lambda reply, *_: reply.status, value=op.value, operand=PUT_BACK, timeout_s=2)
    return OK if site.writer._run(plan) == wire.OK else NO_ROOM


RECORDS = {
    "plain write": lambda site: site.writer.send([put(f"arq:in-progress:{next(site.numbers)}")]),
    "collection": lambda site: site.writer.send([push("unacked")]),
    "transaction": lambda site: site.writer.commit([push("unacked"), put("unacked_index", 1)]),
    "transaction with locks": lambda site: site.writer.commit([push("unacked"), put("rq:wip:a", 1)], with_locks=True),
    "put back": put_back,
}


@pytest.mark.parametrize("record", RECORDS)
def test_worker_records_each_job_although_producers_are_refused(site, record):
    site.writer.send([push("jobs", JOBS)])
    for _ in range(JOBS):
        site.crowd()
        assert site.writer.send([push("jobs")]) == NO_ROOM
        assert site.writer.send([pop("jobs")]) == OK
        site.crowd()
        assert RECORDS[record](site) == OK


@pytest.mark.parametrize("record", RECORDS)
def test_rule_71_pop_is_refused_or_its_record_is_stored_although_results_take_their_room(site, record):
    site.writer.send([push("jobs", JOBS)])
    site.crowd()
    assert site.writer.send([pop("jobs")]) == OK
    site.crowd(with_results=True)
    assert RECORDS[record](site) == OK
    assert site.writer.send([pop("jobs")]) == NO_ROOM or RECORDS[record](site) == OK


def test_rule_71_disk_refuses_pops_before_their_records_and_deletes_never(monkeypatch):
    site = Site("disk", monkeypatch)
    site.writer.send([push("jobs", 80)])
    site.crowd()
    popped = 0
    while site.writer.send([pop("jobs")]) == OK:
        assert site.writer.send([push("unacked")]) == OK
        popped += 1
    assert 20 < popped < 80
    while site.writer.send([push("unacked")]) == OK:
        assert site.disk_bytes > 0
    assert site.writer.send([plain(operations.DELETE)._replace(key=named("unacked"))]) == OK


def test_rule_71_disk_has_room_for_the_records_of_all_pops_that_it_admits_at_once(monkeypatch):
    site = Site("disk", monkeypatch)
    site.writer.send([push("jobs", 80)])
    site.crowd()
    popped = 0
    while popped < 80 and site.writer.send([pop("jobs")]) == OK:
        popped += 1
    assert popped > 10
    assert all(site.writer.send([push("unacked")]) == OK for _ in range(popped))


def pop_as_gateway(name):
    return verb("deque.pop_text", True)._replace(key=named(name))


def record_with_details(site):
    """Store more than the popped job, as Celery does. It holds any number of tasks with a countdown in this way."""
    return site.writer.send([put(f"arq:in-progress:{next(site.numbers)}", VALUE + 400 * b"d")])


@pytest.mark.parametrize("workers", [1, 3])
def test_rule_60_pop_of_a_gateway_is_refused_before_the_records_use_up_their_room(site, workers):
    for _ in range(7):
        assert site.writer.send([push("jobs", 10)]) == OK
    site.crowd()
    popped = 0
    while taken := sum(site.writer.send([pop_as_gateway("jobs")]) == OK for _ in range(workers)):
        assert all(record_with_details(site) == OK for _ in range(taken))
        popped += taken
    assert 10 < popped < 70


def test_other_pops_and_trims_drain_a_namespace_that_refuses_the_pop_of_a_gateway(monkeypatch):
    site = Site("quota", monkeypatch)
    site.writer.send([push("jobs", 80)])
    site.crowd()
    while record_with_details(site) == OK:
        pass
    assert site.writer.send([pop_as_gateway("jobs")]) == NO_ROOM
    elsewhere = [plain(operations.GET)._replace(key=site.key("shop", shard), ttl_ms=0) for shard in (0, 5)]
    assert site.writer.commit([pop_as_gateway("jobs"), *elsewhere]) == NO_ROOM
    assert site.writer.send([pop("jobs")]) == OK
    assert site.writer.send([verb("deque.trim", 0, 10, None)._replace(key=named("jobs"))]) == OK
    assert site.writer.send([pop_as_gateway("jobs")]) == OK


def test_full_disk_refuses_ttls_and_the_other_writes_of_a_transaction_that_pops(monkeypatch):
    site = Site("disk", monkeypatch)
    site.writer.send([push("jobs", JOBS)]), site.writer.send([put("old")])
    site.crowd()
    assert site.writer.send([plain(operations.TOUCH)._replace(key=named("old"))]) == NO_ROOM
    assert site.writer.commit([pop("jobs"), put("order")]) == NO_ROOM


def test_step_that_deletes_follows_one_that_has_borrowed_room(site):
    keys = [site.key("shop", shard) for shard in (0, 5)]
    site.put_all(keys, b"")
    site.crowd()
    ops = [put("celery-task-meta-1"), *(plain(operations.DELETE)._replace(key=key) for key in keys)]
    assert site.writer.commit(ops) == OK


def test_worker_updates_the_hash_of_a_job_that_no_producer_could_create(site):
    site.writer.send([verb("hash.update", [[b"status", "queued"]])._replace(key=named("rq:job:1"))])
    site.crowd()
    update = verb("hash.update", [[b"last_heartbeat", 300 * "t"]])
    assert site.writer.send([update._replace(key=named("rq:job:1"))]) == OK
    assert site.writer.send([update._replace(key=named("rq:job:2"))]) == NO_ROOM


def test_workers_of_a_queue_and_of_a_group_finish_their_jobs(site):
    queue, stream = caller(site, named("queue")), caller(site, named("stream"))
    for number in range(JOBS):
        queue("queue.add", b"%d" % number, VALUE, 0, 0)
    stream("stream.add", [[entry(number), VALUE] for number in range(1, JOBS + 1)], None, 0)
    stream("group.create", b"g", ZERO_ID, -1, False)
    for _ in range(JOBS):
        site.crowd(with_results=True)
        ((job, claim, *_),) = queue("queue.take_with_causes", 1, HOUR_MS, None)
        assert queue("queue.done", [(job, claim)], True) == [True]
        assert stream("group.done", b"g", claims_of(stream("group.take", b"g", 1, HOUR_MS, 5)), True) == [True]


def test_worker_borrows_room_in_a_cache_whose_victims_are_too_small():
    cluster = QuotaCluster(nodes=1, replicas=1, memory_limit_bytes=QUOTA, eviction="ttl")
    cluster.fill("shop")
    cluster.put_all([cluster.key("shop")], b"", HOUR_MS)
    assert cluster.writer.send([put("unacked", 3 * VALUE)]) == OK
