"""The names of queues, streams and groups are printable text in the metrics, and only some callers see them."""

from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from zkv.client.queues.listing import GroupId, GroupSummary, QueueId, QueueSummary
from zkv.monitor.queues import QueuesView
from zkv.monitor.web.queue_metrics import HIDDEN, QueueMetrics

NAME = "é\x1b[2J\r\x9b\u202e"
ESCAPED = r"é\x1b[2J\r\x9b\u202e"


def test_names_are_escaped_and_those_with_the_same_label_share_one_series():
    queues = {QueueId(name, name): QueueSummary(ready=1) for name in (NAME, ESCAPED)}
    groups = {GroupId(name, name, name): GroupSummary(ready=1) for name in (NAME, ESCAPED)}
    text = generate_latest(QueueMetrics(QueuesView(queues, groups=groups), with_keys=True)).decode()
    assert text.replace("\n", "").isprintable()
    samples = {family.name: family.samples for family in text_string_to_metric_families(text)}
    for metric in ("zkv_queue_backlog_jobs", "zkv_group_backlog_entries"):
        named = [(set(sample.labels.values()), sample.value) for sample in samples[metric] if sample.value]
        assert named == [({ESCAPED}, 2)]


def test_caller_that_may_not_see_keys_gets_the_totals_of_each_namespace_without_names():
    queues = {QueueId("shop", f"inbox:{name}"): QueueSummary(ready=1) for name in ("ada", "bob")}
    groups = {GroupId("shop", f"feed:{name}", name): GroupSummary(ready=1) for name in ("ada", "bob")}
    text = generate_latest(QueueMetrics(QueuesView(queues, groups=groups), with_keys=False)).decode()
    assert "ada" not in text
    assert "bob" not in text
    samples = {family.name: family.samples for family in text_string_to_metric_families(text)}
    for metric in ("zkv_queue_backlog_jobs", "zkv_group_backlog_entries"):
        named = [(set(sample.labels.values()), sample.value) for sample in samples[metric] if sample.value]
        assert named == [({"shop", HIDDEN}, 2)]
