"""A short run of `experiments/failures/group_workers.py`."""

import pytest

from experiments.failures import group_workers


@pytest.mark.process
@pytest.mark.slow
def test_each_entry_commits_once_for_each_group_while_nodes_and_workers_are_killed():
    found = group_workers.trial(300, seed=1, batch=4, per_s=25.0)
    assert found["violations"] == []
    assert (found["entries"], found["receipts"]) == (300, 900)
    assert min(found[name] for name in ("nodes_killed", "clients_killed", "refused")) > 0
