"""A load raises the epochs whenever the dump's origin may have issued higher fencing tokens."""

from types import SimpleNamespace

import pytest

from zkv.data.dump_source import fencing
from zkv.errors import Unavailable
from zkv.runtime import deadlines

CLUSTER = 7
EPOCHS = [10_000, 50_000]


class Link:
    """Stands in for an `AdminLink` to a manager whose first `delays` replies say that a shard is still behind."""

    def __init__(self, delays=0):
        self.delays, self.asked = delays, []

    def map(self):
        return SimpleNamespace(cluster=CLUSTER, shards=[SimpleNamespace(epoch=epoch) for epoch in EPOCHS])

    def deadline(self, limit_s):
        return deadlines.Deadline(limit_s, list)

    def ask(self, _, epoch):
        self.asked.append(epoch)
        return {"behind": len(self.asked) <= self.delays}


def requested_epochs(link, dumped_epochs, cluster=CLUSTER, **options):
    summary = SimpleNamespace(head=SimpleNamespace(cluster=cluster), epochs=dumped_epochs)
    fencing.raise_epochs(link, summary, 0, timeout_s=5, **options)
    return link.asked


@pytest.mark.parametrize(
    ("dumped_epochs", "options"),
    [([10_001, 50_000], {}), (EPOCHS, {"cluster": CLUSTER + 1}), (EPOCHS, {"moves_keys": True})],
    ids=["one_shard_is_behind", "other_cluster", "other_namespace"],
)
def test_all_shards_are_raised_above_the_highest_dumped_epoch(dumped_epochs, options):
    (epoch,) = requested_epochs(Link(), dumped_epochs, **options)
    assert epoch > max(dumped_epochs)


def test_load_waits_for_the_new_epochs_and_fails_without_them(monkeypatch):
    pauses_s = []
    monkeypatch.setattr(fencing, "time", SimpleNamespace(sleep=pauses_s.append))
    monkeypatch.setattr(deadlines, "now_s", lambda: sum(pauses_s))
    assert len(requested_epochs(Link(delays=2), EPOCHS, moves_keys=True)) == 3
    with pytest.raises(Unavailable):
        requested_epochs(Link(delays=10_000), EPOCHS, moves_keys=True)
