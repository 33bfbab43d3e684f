"""The experiments on consumer groups run, and notice missed targets."""

import pytest

from experiments.failures import group_workers
from experiments.speed import group_sizes, groups


def figures(per_s, **others):
    return {"per_s": per_s, "failures": {}, "consistent": True} | others


@pytest.mark.parametrize(
    ("redis_per_s", "many", "misses"),
    [
        (299, figures(50), 0),
        (301, figures(50), 1),
        (299, figures(49), 1),
        (299, figures(50, consistent=False), 1),
        (299, figures(50, failures={"TimedOut": 1}), 1),
    ],
)
def test_each_missed_target_is_reported(redis_per_s, many, misses):
    results = {groups.ONE: {"zkv": figures(100), "Redis": figures(redis_per_s)}, ("tasks", 100): {"zkv": many}}
    assert len(list(groups.missed("batches", results))) == misses


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.parametrize("run_size", group_sizes.LAYOUTS.values())
def test_round_of_calls_keeps_the_length_and_the_pending_entries(local_cluster, run_size):
    with local_cluster(1, 1, shards=4).client(timeout_s=60) as kv:
        stream = group_sizes.PendingStream(kv, group_sizes.SMALL, run_size)
        stream.run_round()
        counts = kv.stream(group_sizes.STREAM).groups()[group_sizes.GROUP.decode()]
        assert kv.stream(group_sizes.STREAM).length() == counts["taken"] + counts["dead"] == group_sizes.SMALL


@pytest.mark.process
@pytest.mark.slow
def test_each_entry_commits_once_for_each_group_while_nodes_and_workers_are_killed():
    found = group_workers.trial(300, seed=1, batch=4, per_s=25.0)
    assert found["violations"] == []
    assert (found["entries"], found["receipts"]) == (300, 900)
    assert min(found[name] for name in ("nodes_killed", "clients_killed", "refused")) > 0
