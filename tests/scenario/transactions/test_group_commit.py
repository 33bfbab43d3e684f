"""Tasks of one `AsyncClient` commit together (SAFETY 68). They run on a simulated host, in virtual time."""

import asyncio
import random
from dataclasses import replace
from functools import partial

import pytest

from tests.scenario.transactions.support import Idle
from tests.support.hosts import on_host
from zkv import ClosedError, ConditionFailed, LockLost, TimedOut, WrongType
from zkv.client.namespaces import stored_key
from zkv.client.transactions.function import BoundFunction
from zkv.client.transactions.group_commit import groups
from zkv.client.transactions.group_commit.committer import GroupCommitter
from zkv.client.transactions.step_sender import StepSender
from zkv.core import operations
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import shard_of

SETTINGS = ClusterSettings(nodes=2, replicas=1, shards=8, suspect_ms=9000, dead_ms=20_000, lease_ms=12_000)
in_cluster = on_host(Idle, SETTINGS, _namespace="recipes", timeout_s=3.0)


@pytest.fixture
def sizes(monkeypatch):
    """The number of members of each group that has committed."""
    found, deliver = [], GroupCommitter._deliver
    monkeypatch.setattr(
        GroupCommitter, "_deliver", lambda self, *rest: (found.append(len(self.group.members)), deliver(self, *rest))
    )
    return found


def at(monkeypatch, method, action):
    """Call `action` once, after the first group has been sealed or bound."""
    actions, original = [action], getattr(groups.CommitGroups, method)
    monkeypatch.setattr(groups.CommitGroups, method, lambda *both: (original(*both), actions and actions.pop()())[0])


def transact(kv, function, *arguments, keys=("n",), timeout_s=None):
    """Run a transaction that waits for its turn before its first run."""
    return kv._transact_on(keys, BoundFunction(function, arguments, {}), timeout_s)


async def line_up(kv, calls, keys=("n",)):
    """Start a task for each call, so that all wait for their turns in this order."""
    await kv.transact(lambda tx: tx.put("connected", 1))
    blocker = kv._shared_state().queues.new_ticket()
    assert blocker.try_take((), [stored_key(kv.namespace, key) for key in keys])
    tasks = [asyncio.ensure_future(call) for call in calls]
    await asyncio.sleep(0.005)
    blocker.release()
    return tasks


async def outcomes(tasks):
    results = await asyncio.gather(*tasks, return_exceptions=True)
    return [type(result) if isinstance(result, BaseException) else result for result in results]


async def together(kv, *functions):
    return await outcomes(await line_up(kv, [transact(kv, function) for function in functions]))


async def count(tx, own=None):
    if own:
        await tx.put(own, 1)
    return await tx.incr("n")


def node_of(part, key):
    return part.sim.by_boot[part.sim.map.shards[shard_of(stored_key(part.kv.namespace, key), 8)].primary]


@in_cluster
async def test_rule_68_callers_commit_in_their_order_in_groups_of_limited_size(part, sizes):
    assert await together(part.kv, *[count] * 70) == list(range(1, 71))
    assert (sizes, await part.kv.get("n"), part.kv._shared_state().groups.recent) == ([64, 6], 70, ())


CALLS = [
    lambda tx: tx.incr("n"),
    lambda tx: tx.put("n", 5, ttl_s=1000),
    lambda tx: tx.put("n", 6, keep_ttl=True),
    lambda tx: tx.put("n", 7, if_absent=True),
    lambda tx: tx.delete("n"),
    lambda tx: tx.delete("n"),
    lambda tx: tx.exists("n"),
    lambda tx: tx._any_exists(["n", "missing"]),
    lambda tx: tx.touch("n", 3000),
    lambda tx: tx.persist("n"),
    lambda tx: tx.ttl("n"),
    lambda tx: tx.hash("h").incr("field"),
    lambda tx: tx.hash("h").put("other", 1),
    lambda tx: tx.hash("h").pop("field", None),
    lambda tx: tx.hash("h").length(),
    lambda tx: tx.hash("n").length(),
    lambda tx: tx.delete("h"),
    lambda tx: tx.exists("h"),
    lambda tx: tx.touch("h", 2000),
    lambda tx: tx.ttl("h"),
    lambda tx: tx.get("h"),
]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
@in_cluster
async def test_rule_68_members_get_the_results_that_they_get_one_after_the_other(part, sizes, seed):
    async def run(calls, tx):
        results = [await tx.incr("runs")] + [await call(tx) for call in calls]
        return [round(result, -2) if type(result) is float else result for result in results]

    rng, kv = random.Random(seed), part.kv
    functions = [partial(run, rng.choices(CALLS, k=rng.randint(1, 3))) for _ in range(50)]
    grouped = await together(kv, *functions)
    await kv.mdelete(["n", "h", "runs"])
    assert grouped == [(await outcomes([kv.transact(function)]))[0] for function in functions]
    assert sum(sizes) > 25


@in_cluster
async def test_rule_68_groups_merge_when_a_member_uses_the_keys_of_both(part, sizes):
    async def add(tx, keys):
        return [await tx.incr(key) for key in keys]

    calls = [transact(part.kv, add, keys, keys=keys) for keys in ("a", "b", "ab", "b")]
    assert (await outcomes(await line_up(part.kv, calls, "ab")), sizes) == ([[1], [1], [2, 2], [3]], [4])


@in_cluster
async def test_rule_68_neither_results_nor_exceptions_come_from_a_group_that_fails(part):
    async def overtaken(tx):
        if (number := await count(tx)) == 1:
            await part.kv.put("n", 10)
        return number

    async def refuse(tx):
        raise (KeyError if await count(tx) < 10 else IndexError)

    results = await together(part.kv, overtaken, refuse, lambda tx: tx.get("n"), count)
    assert results.pop(2) in (10, 11, 12), "the second run of a reader takes no turn"
    assert results == [11, IndexError, 12]


@in_cluster
async def test_rule_68_rejected_operation_fails_only_its_own_member(part, sizes):
    async def wrong(tx):
        await tx.deque("connected").append(await count(tx))

    assert await together(part.kv, count, count, count, wrong, count, count) == [1, 2, 3, WrongType, 4, 5]
    assert sum(sizes) >= 4, "the others still share their commits"


@pytest.mark.parametrize("keys", ["abc", "aab"])
@in_cluster
async def test_rule_68_batches_get_their_own_versions_and_conditions(part, sizes, keys):
    def batch(key):
        pipeline = part.kv.pipeline(atomic=True)
        pipeline.incr("n")
        pipeline.put(key, 1, if_absent=True)
        pipeline.put(next(name for name in "uvwxyz" if node_of(part, name) is not node_of(part, "n")), 1)
        return pipeline.execute()

    results = await outcomes(await line_up(part.kv, map(batch, keys)))
    assert sizes == [3] if keys == "abc" else results.pop(1) is ConditionFailed
    expected = [(number, await part.kv.version(key)) for number, key in enumerate(sorted(set(keys)), 1)]
    assert [(number, put.version) for number, put, _ in results] == expected


@in_cluster
async def test_rule_68_slow_function_delays_no_earlier_member_and_runs_once(part):
    async def slow(tx):
        runs.append(await count(tx))
        await tasks[0]
        return runs

    runs = []
    tasks = await line_up(part.kv, [transact(part.kv, function) for function in (count, slow, count)])
    assert await outcomes(tasks) == [1, [2], 3]


@in_cluster
async def test_rule_68_function_that_asks_for_a_version_gets_the_committed_one(part):
    async def look(tx):
        return await tx.get("n"), await tx.entry("n")

    assert await together(part.kv, count, look) == [1, (1, await part.kv.entry("n"))]


@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize(("moment", "total"), [("seal", 2), ("bind", 3)])
@in_cluster
async def test_rule_68_cancelled_member_commits_only_if_it_is_bound(part, monkeypatch, victim, moment, total):
    at(monkeypatch, moment, lambda: tasks[victim].cancel())
    tasks = await line_up(part.kv, [transact(part.kv, count, own) for own in "abc"])
    await outcomes([tasks[victim]])
    await part.kv.put("abc"[victim], "later")
    results = await outcomes(tasks)
    assert (results.pop(victim), list(map(type, results))) == (asyncio.CancelledError, [int, int])
    assert await part.kv.mget(["n", "abc"[victim]]) == [total, "later"]


@in_cluster
async def test_rule_68_decision_outlasts_the_deadline_of_the_first_member(part, monkeypatch):
    home = node_of(part, "n")
    at(monkeypatch, "bind", home.pause)
    hurried, unhurried = await line_up(part.kv, [transact(part.kv, count, timeout_s=limit) for limit in (0.4, 3)])
    with pytest.raises(TimedOut) as caught:
        await hurried
    home.resume()
    assert (caught.value.outcome_unknown, await unhurried, await part.kv.get("n")) == (True, 2, 2)


@in_cluster
async def test_rule_68_silent_node_of_one_member_does_not_fail_the_others(part, monkeypatch):
    far = next(key for key in "abcdefgh" if node_of(part, key) is not node_of(part, "n"))
    at(monkeypatch, "seal", node_of(part, far).pause)
    tasks = await line_up(part.kv, [transact(part.kv, count, own, timeout_s=3.9) for own in (None, far, None)])
    assert (await outcomes(tasks), tasks[1].exception().outcome_unknown) == ([1, TimedOut, 2], False)


@in_cluster
async def test_rule_68_hurried_member_does_not_wait_for_the_abort_at_a_silent_node(part, monkeypatch):
    far = next(key for key in "abcdefgh" if node_of(part, key) is not node_of(part, "n"))
    at(monkeypatch, "seal", node_of(part, far).pause)
    tasks = await line_up(part.kv, [transact(part.kv, count, own, timeout_s=0.5) for own in (None, far)])
    assert await outcomes(tasks) == [1, TimedOut]


@in_cluster
async def test_rule_68_tasks_of_one_function_lose_no_increment_of_a_pending_value(part):
    async def twice(tx):
        await tx.get("n")
        await tx.version("other")
        return sorted(await asyncio.gather(count(tx), count(tx)))

    assert await together(part.kv, count, twice) == [1, [2, 3]]


@pytest.mark.parametrize("keep_ttl", [False, True])
@in_cluster
async def test_rule_68_version_still_matches_after_a_pending_write_without_effect(part, keep_ttl):
    await part.kv.hash("n").put("field", 1)
    version = await part.kv.version("n")
    assert await together(
        part.kv,
        lambda tx: tx.hash("n").setdefault("field", 2),
        lambda tx: tx.put("n", 1, if_version=version, keep_ttl=keep_ttl),
    ) == [1, True]


@in_cluster
async def test_rule_68_members_share_a_commit_after_replies_have_become_slow(part, sizes):
    await part.kv.mget(list("abcdefgh"))
    part.sim.network.latency_ms = part.sim.direct.latency_ms = (10, 10)
    assert (await together(part.kv, *[lambda tx: tx.hash("n").incr("field")] * 3), sizes) == ([1, 2, 3], [3])


@in_cluster
async def test_rule_68_members_that_read_over_a_slow_link_share_a_commit(part, sizes):
    part.sim.network.latency_ms = part.sim.direct.latency_ms = (20, 20)
    assert (await together(part.kv, *[lambda tx: tx.hash("n").incr("field")] * 5), sizes) == ([1, 2, 3, 4, 5], [5])


@pytest.mark.parametrize("kind", ["queue", "group"])
@in_cluster
async def test_rule_68_only_one_member_completes_a_job(part, kind):
    def source(client):
        return client.queue("jobs") if kind == "queue" else client.stream("jobs").group("workers")

    async def complete(tx):
        await source(tx).done(job)
        return await count(tx)

    await source(part.kv).take(timeout_s=0)  # this creates the group
    await (part.kv.queue("jobs").put(1) if kind == "queue" else part.kv.stream("jobs").add(1))
    job = await source(part.kv).take()
    assert await together(part.kv, complete, complete, count) == [1, LockLost, 2]


@in_cluster
async def test_rule_68_commit_ends_when_the_last_client_is_closed(part, monkeypatch):
    kv = part.new_client(hedge=False, timeout_s=10)
    at(monkeypatch, "bind", node_of(part, "n").pause)
    tasks = await line_up(kv, [transact(kv, count) for _ in range(2)])
    await asyncio.sleep(0.1)
    await kv.close()
    assert await outcomes(tasks) == [ClosedError] * 2
    assert all(task.exception().outcome_unknown for task in tasks)
    await asyncio.sleep(0.01)
    assert not kv._cleanups._running


@on_host(Idle, replace(SETTINGS, replicas=2, joint_shards="auto"), _namespace="recipes", timeout_s=3.0)
async def test_group_prepares_all_joint_shards_with_one_request(part, monkeypatch):
    calls = [transact(part.kv, count, f"own{number}") for number in range(10)]
    tasks = await line_up(part.kv, calls)
    sent, send = [], StepSender._send

    def record(self, op, shards, *rest):
        sent.append((op, len(shards)))
        return send(self, op, shards, *rest)

    monkeypatch.setattr(StepSender, "_send", record)
    assert await asyncio.gather(*tasks) == list(range(1, 11))
    (first, shards), (second, _), *_ = sent
    assert (first, second) == (operations.PREPARE, operations.COMMIT)
    assert shards > 2
