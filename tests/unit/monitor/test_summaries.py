"""The summary agrees with the status that it is shown beside."""

from tests.unit.text.replies import TWO, status
from zkv.monitor.summaries import Summarizer

HEALING = {"health": "healing", "short_shards": 16}


def test_summary_counts_the_unserved_shards_after_a_first_takeover():
    summarizer = Summarizer()
    summarizer.add_event({"kind": "death", "time_ms": 0, "node": "server3", "text": ""})
    summarizer.add_event({"kind": "takeover", "time_ms": 50, "duration_ms": 50, "text": ""})
    assert "keys are served" in summarizer.summarize(status(*TWO, **HEALING), 100)
    summary = summarizer.summarize(status(*TWO, **HEALING, inactive_shards=5), 200)
    assert "5 of 16" in summary
    assert "keys are served" not in summary


def test_outage_that_a_new_manager_has_found_is_a_lower_bound():
    summarizer = Summarizer()
    summarizer.add_event({"kind": "manager", "time_ms": 0, "is_start": True, "text": ""})
    for time_ms, word in ((20, "at least"), (600_000, "about")):
        summarizer.add_event({"kind": "death", "time_ms": time_ms, "node": f"server{time_ms}", "text": ""})
        summarizer.add_event({"kind": "takeover", "time_ms": time_ms + 50, "duration_ms": 50, "text": ""})
        assert summarizer.timeline[-1].write_impact == f"writes interrupted for {word} 50 ms"


def test_summary_of_a_backfill_that_starts_slowly_gives_no_time():
    summarizer = Summarizer()
    for now_ms, sent in ((0, 0), (7000, 1)):
        moving = {"shards": 16, "left_keys": 1000, "fill_keys": sent}
        summary = summarizer.summarize(status(*TWO, **HEALING, moving=moving), now_ms)
    assert summary.endswith("0 of 16 replicas restored")


def test_summary_does_not_call_new_replicas_restored():
    adding = status(*TWO, health="healing", short_shards=6, is_adding_replicas=True)
    assert Summarizer().summarize(adding, 0).endswith("adding replicas: 10 of 16 shards have 2")
