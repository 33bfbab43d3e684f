"""The queues on the web page in a real browser, their metrics, and the monitor behind both."""

import re
import subprocess
from urllib.parse import parse_qs, urlsplit

import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from tests.process.cli.web_page import button, confirm, fetch, in_browser
from tests.process.support import WAIT_S, command, environment, eventually
from tests.support.browser import browsing
from tests.support.queues import jobs_in_each_state
from zkv.client.queues.layout import new_rows
from zkv.client.queues.listing import GroupId, GroupSummary, QueueId, QueueSummary
from zkv.core.namespaces import prefix_of
from zkv.core.protocol.collections import STATES
from zkv.monitor import queues as monitoring
from zkv.monitor.queues import QueueMonitor, QueuesView
from zkv.monitor.web.queue_metrics import LABELLED_GROUPS, LABELLED_QUEUES, QueueMetrics

pytestmark = pytest.mark.process
MARKUP = "<img src=x onerror=alert(1)>\" title='{{ 1 }}' \\"
NAMESPACE = "<img src=y onerror=alert(2)>"


def samples(text, name, labels=("namespace", "queue")):
    return {
        tuple(map(sample.labels.get, labels)): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == name
    }


def metrics_with_token(cluster):
    (token,) = parse_qs(urlsplit(cluster.dashboard).query)["token"]
    return fetch(cluster, "/metrics", Authorization=f"Bearer {token}")[1]


def put_in_invalid_namespace(kv, name):
    """Do what only a client of the raw protocol can: the library refuses a namespace with markup."""
    call = "queue.put", new_rows(kv._codec, [1], 0, 0)
    kv._run(kv._call_collection(prefix_of(NAMESPACE) + kv.queue(name).key, call))


@in_browser
def test_page_and_metrics_show_queues_and_jobs_as_text(steady_cluster):
    cluster = steady_cluster(1, 1, shards=4, secure=True, allow_changes=True)
    with cluster.client(timeout_s=WAIT_S) as kv, cluster.client(timeout_s=WAIT_S, namespace="shop") as shop:
        ids = jobs_in_each_state(shop, MARKUP, MARKUP)
        put_in_invalid_namespace(kv, "raw")
        for number in range(10):
            kv.queue(f"q{number}").put_many(range(25))
        with browsing(cluster.dashboard) as (page, errors):
            section = page.get_by_role("region", name="Queues")
            queues, jobs = section.locator(".counts tbody tr"), section.locator(".jobs tbody tr")

            def press(name):
                section.get_by_role("button", name=name, exact=True).press("Enter")

            def column(number):
                return jobs.locator(f"td:nth-child({number})").all_text_contents()

            section.get_by_text(re.compile(r"^queues 1 to 10 of 12\b")).wait_for()
            press("q3")
            jobs.nth(19).wait_for()
            press("Next jobs")
            eventually(lambda: column(6) == list(map(str, range(20, 25))), "the second page is shown")
            assert section.get_by_role("button", name="Revive").count() == 0

            press("Next queues")
            press("raw")
            section.get_by_text(f"raw in {NAMESPACE}: ").wait_for()
            assert queues.first.locator("td").all_text_contents()[:3] == ["raw", NAMESPACE, "1"]
            assert queues.last.locator("td").all_text_contents()[:6] == [MARKUP, "shop", "1", "1", "1", "1"]
            assert queues.last.get_by_role("button").get_attribute("title") == MARKUP
            press(MARKUP)
            jobs.nth(3).wait_for()
            assert (column(1), column(2)) == ([ids[state] for state in STATES], list(STATES))
            assert column(6) == [MARKUP + state for state in STATES]

            assert ("shop", MARKUP) not in samples(fetch(cluster, "/metrics")[1], "zkv_queue_backlog_jobs")
            text = metrics_with_token(cluster)
            for name in ("backlog_jobs", "delayed_jobs", "taken_jobs", "dead_letters"):
                assert samples(text, f"zkv_queue_{name}")["shop", MARKUP] == 1
            assert 0 <= samples(text, "zkv_queue_oldest_ready_seconds")["shop", MARKUP] < 600

            press("Revive")
            confirm(page, "Revive")
            eventually(lambda: column(2) == ["ready", "ready", "delayed", "taken"], "the job is revived")
            assert shop.queue(MARKUP).counts()["dead"] == 0

            page.get_by_label("Key prefix").fill(shop.queue(MARKUP).key)
            page.get_by_role("button", name="List", exact=True).press("Enter")
            preview = page.locator(".value", has_text=MARKUP).first.inner_text().splitlines()
            assert [line.split()[0] for line in preview] == ["ready", "ready", "delayed", "taken"]

            section.get_by_label("Part of a name").fill("SHO")
            eventually(lambda: queues.count() == 1, "the list is filtered")

            group = shop.stream(MARKUP).group("billing", tries=1)
            shop.stream(MARKUP).add_many(["lamp", "desk"])
            group.release(group.take(), error=ValueError(MARKUP))
            press("billing")
            press(f"ValueError: {MARKUP}")
            page.get_by_role("dialog").locator(".value", has_text=f"ValueError: {MARKUP}").wait_for()
            button(page, "Close").click()
            cells, counts = section.locator(".groups tbody td").all_text_contents, ["1", "0", "0", "1", "1", "0"]
            eventually(lambda: cells() == ["billing", MARKUP, "shop", *counts], "the group's counts are shown")
            lags = samples(metrics_with_token(cluster), "zkv_group_lag_entries", ("namespace", "stream", "group"))
            assert lags["shop", MARKUP, "billing"] == 1
            press("Revive")
            confirm(page, "Revive")
            eventually(lambda: group.counts()["ready"] == 2, "the entry is revived")

            press(MARKUP)
            jobs.nth(3).wait_for()
            page.set_viewport_size({"width": 360, "height": 740})
            page.wait_for_function("document.documentElement.scrollWidth <= 360")
            shop.queue(MARKUP).clear()
            jobs.first.wait_for(state="detached")
            assert (page.locator("img").count(), errors) == (0, [])


@in_browser
def test_page_of_a_namespace_has_only_its_keys_and_queues_and_no_button_that_revives(steady_cluster, tmp_path):
    cluster = steady_cluster(1, 1, shards=4)
    with cluster.client(timeout_s=WAIT_S) as kv, cluster.client(timeout_s=WAIT_S, namespace="shop") as shop:
        jobs_in_each_state(shop, "mail")
        shop.queue("mail").put("second")
        kv.queue("other").put(1)
        kv.put("user:1", "outside")
        shop.put("user:2", "inside")
    line = command("web", "--manager", f"{cluster.manager}/shop", "--port", "0")
    with subprocess.Popen(line, env=environment(), stdout=subprocess.PIPE, text=True, cwd=tmp_path) as web:
        try:
            with browsing(web.stdout.readline().split()[-1]) as (page, errors):
                page.get_by_role("button", name="mail", exact=True).click()
                page.locator(".jobs tbody tr").nth(4).wait_for()
                assert page.locator(".counts tbody td").all_text_contents()[:-1] == ["mail", "shop", "2", "1", "1", "1"]
                page.get_by_label("Key prefix").fill("user:")
                button(page, "List").click()
                page.get_by_text("keys 1 to 1, ").wait_for()
                assert page.locator(".keys button").all_text_contents() == ["[shop] user:2"]
                assert page.get_by_label("Namespace", exact=True).is_disabled()
                assert (page.get_by_text("Revive").count(), errors) == (0, [])
        finally:
            web.terminate()


def test_metrics_of_groups_have_a_bounded_number_of_distinct_labels():
    groups = {GroupId("", "orders", f"g{n}"): GroupSummary(ready=n, lag=n) for n in range(1, LABELLED_GROUPS + 2)}
    groups |= {GroupId("", stream, "\udcff"): GroupSummary(lag=1, trimmed=999) for stream in (("a",), "('a',)")}
    text = generate_latest(QueueMetrics(QueuesView(groups=groups), with_keys=True)).decode()
    lags = samples(text, "zkv_group_lag_entries", ("stream", "group"))
    assert len(lags) == text.count("\nzkv_group_lag_entries") == LABELLED_GROUPS
    assert (lags["", ""], lags["orders", "g4"], lags["('a',)", "\\xff"]) == (1 + 2 + 3, 4, 2)


def test_metrics_have_a_bounded_number_of_labels():
    queues = {QueueId("", f'q"\n{n}'): QueueSummary(n, 0, 0, 1, 1000 * n) for n in range(1, LABELLED_QUEUES + 4)}
    queues[QueueId("shop", "ageless")] = QueueSummary(ready=999)
    text = generate_latest(QueueMetrics(QueuesView(queues, problem=""), with_keys=True)).decode()
    backlog, ages = (samples(text, f"zkv_queue_{name}") for name in ("backlog_jobs", "oldest_ready_seconds"))
    assert (len(backlog), backlog["", ""], backlog["", 'q"\\n5']) == (LABELLED_QUEUES + 1, 1 + 2 + 3 + 4, 5)
    assert (ages["", ""], backlog.keys() - ages.keys()) == (4, {("shop", "ageless")})
    assert samples(text, "zkv_queues") == {(None, None): len(queues)}


def test_monitor_remembers_empty_queues_and_reports_an_outage(steady_cluster):
    cluster, time_s = steady_cluster(1, 1, shards=4), [0.0]
    with cluster.client(timeout_s=WAIT_S) as kv:
        monitor = QueueMonitor(kv, lambda: time_s[0])

        def poll(after_s=monitoring.POLL_S):
            time_s[0] += after_s
            monitor.poll()
            assert monitor.view.problem == ""
            return {queue.name: summary.ready for queue, summary in monitor.view.queues.items()}

        assert poll() == {}
        kv.queue("mail").put_many([1, 2, 3])
        assert poll() == {"mail": 3}
        assert kv.queue("mail").clear() == 3
        assert poll() == {"mail": 0}
        kv.queue("other").put(1)
        assert [poll(), poll(monitoring.EMPTY_S)] == [{"mail": 0, "other": 1}, {"other": 1}]
        cluster.pause("server1")
        kv.timeout_s = 0.1
        monitor.poll()
        assert (monitor.view.queues, bool(monitor.view.problem)) == ({}, True)
        cluster.resume("server1")
