"""A trial of the experiment on a crash during recovery counts only if that crash interrupted a backfill."""

from types import SimpleNamespace

import pytest

from experiments import report_values
from experiments.failures.respawn import interrupted
from zkv.core.shardmap import Shard

SOURCE, BACKUP, LEARNER, OTHER = 1, 2, 3, 4


def map_of(replicas, learners=()):
    return SimpleNamespace(shards=[Shard(1, 1, replicas, learners)])


REPAIRING = map_of((SOURCE, BACKUP), (LEARNER,))
REPAIRED = map_of((SOURCE, BACKUP, LEARNER))
MOVING = map_of((SOURCE, BACKUP, OTHER), (LEARNER,))
WAITING = map_of((SOURCE, BACKUP))


@pytest.mark.parametrize(("boot", "role"), [(SOURCE, "source"), (LEARNER, "learner")])
def test_only_an_unfinished_repair_counts(boot, role):
    assert interrupted(REPAIRING, REPAIRING, boot, role) == 1
    assert interrupted(REPAIRING, REPAIRED, boot, role) == 0
    assert interrupted(REPAIRING, REPAIRING, BACKUP, role) == 0
    assert [interrupted(other, other, boot, role) for other in (REPAIRED, MOVING, WAITING)] == [0, 0, 0]


def trial(role, interrupted_shards, lost=0):
    figures = {"keys": 100, "acknowledged": 10, "missing": 0, "errors": 0, "second_crash_s": 0.5, "healed_s": 2.0}
    return figures | {"role": role, "interrupted_shards": interrupted_shards, "lost": lost, "whole": True}


def test_report_sets_apart_a_trial_that_interrupted_nothing():
    values = report_values.respawn([trial("source", 7), trial("source", 9), trial("learner", 5), trial("source", 0, 3)])
    assert "| source | 2 | 7 to 9 | 2.0 s | 0 | 0 of 220 |" in values["table"]
    assert values["whole"] == "3 of 3 trials"
    assert "1 trial " in values["others"]
    assert "3 lost writes" in values["others"]


def test_report_needs_a_trial_that_counts_for_each_role():
    with pytest.raises(ValueError, match="empty"):
        report_values.respawn([trial("source", 7), trial("learner", 0)])
