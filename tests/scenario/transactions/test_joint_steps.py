"""Under a joint map, one step uses the keys of several shards, and takes effect whole or not at all (SAFETY 76)."""

from dataclasses import replace

import pytest

from tests.scenario.harness import Bench, S, T
from tests.scenario.transaction_calls import (
    NEW,
    OLD,
    Runner,
    Steps,
    extend_both,
    leftovers,
    live_nodes,
    put,
    read,
    values,
    write_both,
)
from zkv.client.transactions.portions import WAVE_KEYS
from zkv.core import operations
from zkv.core.keys import internal_key
from zkv.core.operations import ATOMIC, COMMIT, GET, LOCK, PREPARE
from zkv.core.protocol.steps import TransactionStep
from zkv.core.shardmap import JOINT, PARTING, SPREAD


class JointBench(Bench):
    """Two joint shards, in which S and T are "old"."""

    def __init__(self, replicas="PBC", **settings):
        super().__init__(s=replicas, t=replicas, others="Q", **settings)
        self.bond = JOINT
        self.change_both(replicas)
        assert self.put("P", [S, T], OLD).statuses == ["OK", "OK"]

    def decide(self, **changes):
        super().decide(**changes)
        self.map = replace(self.map, bond=self.bond)

    def change_both(self, replicas, **how):
        self.change(s=replicas, t=replicas, **how)

    def part(self):
        self.bond = PARTING
        self.change_both("PBC")
        self.bond = SPREAD
        self.change()


def joint(bench, op, *ops, name="t", reads=(), locked=()):
    """Send a joint step whose home is s."""
    return Steps(bench, name).send(op, "s", TransactionStep(reads, (), ops, participants=locked, is_joint=1))


def has_locks(bench):
    return bool(bench.node("P").state.storage.store.locks.by_shard)


def test_transaction_takes_one_read_and_one_step():
    bench = JointBench()
    runner = Runner(bench)
    runner.transact(extend_both)
    assert runner.sent == [GET, ATOMIC]
    assert values(bench) == ["old+", "old+"]
    assert [bench.held_by(pid, key)[1] for pid in "BC" for key in (S, T)] == ["old+"] * 4


@pytest.mark.parametrize(("keys", "is_joint"), [(WAVE_KEYS, True), (WAVE_KEYS + 1, False)])
def test_transaction_beyond_one_wave_takes_two_phases(keys, is_joint):
    runner = Runner(JointBench())
    runner.transact(lambda tx: [tx.put(f"key{number}", "new") for number in range(keys)])
    assert (runner.sent == [ATOMIC]) == is_joint
    assert runner.transact(lambda tx: tx.mget(["key0", f"key{keys - 1}"])) == NEW


@pytest.mark.parametrize("stale", [S, T], ids=["s", "t"])
def test_rule_76_read_is_validated_in_its_own_shard(stale):
    bench = JointBench()
    reads = [read(bench, S), read(bench, T)]
    bench.put("P", stale, "old")
    assert joint(bench, ATOMIC, put(S), put(T), reads=reads).status == "CONFLICT"
    assert joint(bench, ATOMIC, put(S), put(T), name="u", reads=[read(bench, S), read(bench, T)]).status == "OK"


def test_rule_76_step_is_refused_while_the_shards_part():
    bench = JointBench()
    bench.bond = PARTING
    bench.change_both("PBC")
    assert joint(bench, ATOMIC, put(T), put(S)).status == "CONFLICT"
    assert values(bench) == OLD


def test_client_commits_in_two_phases_once_the_shards_have_parted():
    bench = JointBench()
    runner = Runner(bench)
    runner.before = lambda op: len(runner.sent) == 1 and bench.part()
    runner.transact(write_both)
    assert runner.sent == [ATOMIC, PREPARE, PREPARE, COMMIT]
    assert values(bench) == NEW


def test_rule_76_retry_gets_its_result_after_the_shards_have_moved():
    bench = JointBench()
    ask = joint(bench, ATOMIC, put(T), put(S))
    result = ask.value
    bench.part()
    bench.change(t="PB+Q")
    bench.advance(500)
    bench.change(s="BC+Q", t="QP")
    bench.advance(500)
    bench.change(s="QB")
    bench.change(t="PB")
    bench.change(t="PB+Q")  # Q copies the sessions of t again, after those of s
    bench.advance(500)
    retry = bench.again(ask, "Q")
    assert (retry.status, retry.value) == ("OK", result)


def test_rule_76_read_waits_for_the_commit_of_every_shard_that_it_has_used():
    bench = JointBench()
    fault = bench.hold("P", "C", "BATCH")
    bench.put("P", T, "new", client="w")
    ask = joint(bench, ATOMIC, put(T)._replace(op=GET, value=None))
    assert ask.status == "UNANSWERED"
    bench.heal(fault)
    assert ask.status == "OK"


def test_rule_76_refusal_of_one_shard_holds_the_replies_of_all():
    bench = JointBench()
    bench.drop(receiver="P", kind="MAP")
    bench.decide(s="PBC", t="PBC")
    bench.tell("B", "C")
    fault = bench.hold("P", kind="BATCH")
    bench.put("P", T, "new", client="w")
    ask = joint(bench, ATOMIC, put(T)._replace(op=GET, value=None))
    bench.heal(fault)
    assert ask.status == "UNANSWERED"


def test_rule_76_no_shard_is_activated_before_the_others():
    bench = JointBench()
    bench.drop("P", "C", "BATCH")
    bench.put("P", T, "new", client="w")
    ask = joint(bench, ATOMIC, put(T)._replace(op=GET, value=None))
    bench.change_both("PBC")  # only t has entries that C lacks
    assert (bench.active("s"), ask.status) == ("", "UNANSWERED")
    bench.heal()
    bench.advance(500)
    assert (bench.active("s"), bench.active("t"), ask.status) == ("P", "P", "OK")


@pytest.mark.parametrize(("survivors", "expected"), [("B", NEW), ("C", OLD), ("CB", NEW)])
def test_rule_76_failover_keeps_all_of_a_step_or_none(survivors, expected):
    bench = JointBench()
    bench.drop("P", "C", "BATCH")
    assert joint(bench, ATOMIC, put(T), put(S)).status == "UNANSWERED"
    bench.fail_over("P", s=survivors, t=survivors)
    bench.advance(1000)
    assert values(bench) == expected


def test_step_commits_while_a_replica_is_refilled():
    bench = JointBench("PB")
    fault = bench.hold("Q", "P")
    bench.change_both("PB+Q")
    assert joint(bench, ATOMIC, put(T), put(S)).status == "OK"
    bench.heal(fault)
    bench.advance(1000)
    assert bench.filled == {"s": {"Q"}, "t": {"Q"}}
    assert [bench.held_by("Q", key)[1] for key in (S, T)] == NEW


def test_rule_76_step_waits_for_a_lock_outside_its_home():
    bench = JointBench()
    rival = Steps(bench, "u", home="t")
    assert rival.lock("t", put(T)).status == "OK"
    ask = joint(bench, ATOMIC, put(T), put(S))
    assert ask.status == "UNANSWERED"
    rival.abort("t")
    assert (ask.status, values(bench)) == ("OK", NEW)


def test_one_step_takes_all_locks_and_one_commits_and_releases_them():
    bench = JointBench()
    assert joint(bench, LOCK, put(S), put(T)).status == "OK"
    writes = [bench.put("P", key, "later", client=client) for key, client in ((S, "v"), (T, "w"))]
    assert [ask.status for ask in writes] == ["UNANSWERED"] * 2
    assert joint(bench, ATOMIC, put(S), put(T), locked=[1]).status == "OK"
    assert not has_locks(bench)
    assert values(bench) == ["later", "later"]


def test_lock_that_waits_does_not_hold_up_a_rival_in_a_higher_shard():
    bench = JointBench()
    rival = Steps(bench, "u")
    assert rival.lock("s", put(S)).status == "OK"
    ask = joint(bench, LOCK, put(S), put(T))
    assert rival.lock("t", put(T)).status == "OK"
    assert ask.status == "UNANSWERED"


def test_locks_of_a_joint_step_outlast_the_parting_and_are_resolved():
    bench = JointBench()
    joint(bench, LOCK, put(S), put(T))
    bench.part()
    bench.change(t="BC")
    assert bench.node("B").state.storage.store.locks.find(1, internal_key(1, b"t"))
    bench.advance(5000)
    assert not leftovers(live_nodes(bench))


def test_rule_76_step_does_not_release_a_prepared_intent():
    bench = JointBench()
    assert Steps(bench, home="s").prepare("t", put(T)).status == "OK"
    assert joint(bench, ATOMIC, put(S), locked=[1]).status == "CONFLICT"


def test_rule_76_participant_is_not_prepared_before_its_record():
    bench = JointBench()
    steps = Steps(bench)
    step = TransactionStep((), (), [put(T)], decided=b"t", is_joint=1)
    assert steps.send(PREPARE, "t", step).status == "CONFLICT"
    steps.prepare("s", put(S))
    assert steps.send(PREPARE, "t", step).status == "OK"


def test_commit_finishes_the_participants_in_the_same_batch():
    bench = JointBench()
    bench.hold(kind="RESOLVE")
    steps = Steps(bench).run(2)
    fault = bench.hold("P", "B", "BATCH")
    steps.commit()
    bench.release(fault, 1)
    assert [bench.held_by("B", key)[1] for key in (S, T)] == NEW


def test_one_reply_of_joint_shards_needs_no_validation():
    runner = Runner(JointBench())
    assert runner.transact(lambda tx: tx.mget([S, T, "missing"])) == ["old", "old", None]
    assert runner.sent == [GET]


def test_rule_76_one_reply_is_validated_if_the_shards_have_parted_meanwhile():
    bench = JointBench()
    runner = Runner(bench)
    runner.before = lambda op: len(runner.sent) == 1 and bench.part()
    assert runner.transact(lambda tx: tx.mget([S, T])) == OLD
    assert runner.sent == [GET, operations.EXISTS]
