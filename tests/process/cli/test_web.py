"""The page in a real browser, the metrics, and the commands that look into a cluster."""

from __future__ import annotations

import json
import os
import re
import signal
from http.client import HTTPConnection, HTTPResponse
from typing import Any
from urllib.parse import urlsplit

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.docs.pages import ROOT
from tests.process.support import WAIT_S, eventually, run, succeed
from tests.support.browser import CHROMIUM, MISSING, browsing
from zkv import CallReport, LocalCluster, TimedOut, WrongType
from zkv.monitor.canary import PREFIX, Canary
from zkv.monitor.fault_guards import fault_lock

pytestmark = pytest.mark.process
in_browser = pytest.mark.skipif(CHROMIUM is None, reason=MISSING)
WELL = "healthy: two copies of everything"


def fetch(cluster: LocalCluster, path: str, **headers: str) -> tuple[HTTPResponse, str]:
    connection = HTTPConnection(urlsplit(cluster.dashboard or "").netloc, timeout=WAIT_S)
    try:
        connection.request("GET", path, headers={name.replace("_", "-"): text for name, text in headers.items()})
        response = connection.getresponse()
        return response, response.read().decode()
    finally:
        connection.close()


@in_browser
def test_the_page_through_a_kill_with_its_keys_and_on_a_phone() -> None:
    with (
        LocalCluster(2, 2, shards=16, secure=True, allow_faults=True, allow_changes=True) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
        browsing(cluster.dashboard) as (page, errors),
    ):

        def press(name: str) -> None:
            page.get_by_role("button", name=name, exact=True).press("Enter")

        def sees(text: Any) -> None:
            page.get_by_text(text).first.wait_for()

        sees(WELL)
        press("Kill")
        sees(re.compile("server1 died .* ago; its keys are served; 16 shards lack a copy"))
        sees(re.compile(r"writes interrupted for about \d"))
        press("Pause")
        sees("Without server2 some keys would have no copy")
        press("Bring all back")
        for text in (WELL, "the cluster is healthy again", re.compile("^0 lost")):
            sees(text)
        page.locator(".chart").get_by_text("incr").wait_for()
        press("Stop the load")

        evil = "user:<img src=x onerror=alert(1)>"
        kv.mput({f"user:{number:02}": number for number in range(20)} | {evil: 1, "other": 0}, ttl_s=600)
        page.get_by_label("Keys that begin with").fill("user:")
        press("List")
        sees("keys 1 to 18")
        press("Next")
        press(evil)
        sees(re.compile(r"int · 1 B · version \d+ · expires in \d+ min · shard \d+ on server\d, copies on server"))
        press("Edit")
        kv.put(evil, {"a": evil}, ttl_s=600)
        sees("before: 1")
        press("Save")
        sees("Somebody has changed it meanwhile")
        press("Cancel")
        page.get_by_role("dialog").wait_for(state="detached")
        press("Edit")
        page.get_by_label("Value, as in Python").fill("(1, 'two')")
        press("Save")
        eventually(lambda: kv.get(evil) == (1, "two"), "it is saved")
        assert 0 < (kv.ttl(evil) or 0) <= 600
        page.get_by_role("dialog").wait_for(state="detached")

        kv.put("user:19", 10**1_000_000)
        press("user:19")
        sees("user:19: not shown")

        with cluster.client(namespace="shop", timeout_s=WAIT_S) as shop:
            shop.put("other", "in the shop")
            page.get_by_label("Keys that begin with").fill("oth")
            press("List")
            press("[shop] other")
            sees("'in the shop'")
            press("Edit")
            press("Delete")
            eventually(lambda: not shop.exists("other"), "it is deleted")
            assert kv.exists("other")

        page.set_viewport_size({"width": 360, "height": 740})
        page.emulate_media(color_scheme="dark")
        page.wait_for_function("document.documentElement.scrollWidth <= 360 && document.body.matches('.body--dark')")
        assert errors == []


@in_browser
@pytest.mark.slow
def test_the_page_goes_on_after_restarts_and_allows_nothing_unasked() -> None:
    with (
        LocalCluster(2, 2, shards=16, web=True, manager_restart=False) as cluster,
        browsing(cluster.dashboard) as (page, _),
    ):
        page.get_by_text(WELL).wait_for()
        os.kill(cluster.status()["web"]["pid"], signal.SIGSTOP)
        page.get_by_text("zkv-web does not answer").wait_for()
        os.kill(cluster.status()["web"]["pid"], signal.SIGCONT)
        page.get_by_text("zkv-web does not answer").wait_for(state="hidden")
        cluster.kill("manager")
        page.get_by_text("no manager answers").wait_for()
        os.kill(cluster.status()["web"]["pid"], signal.SIGKILL)
        cluster.restart_manager()
        page.get_by_text(WELL).wait_for()
        assert page.get_by_role("button", name=re.compile("Kill|Edit"), include_hidden=True).count() == 0
        assert fetch(cluster, "/", Host="evil.example")[0].status == 403


def test_metrics_and_who_may_see_more() -> None:
    with LocalCluster(2, 2, shards=16, web=True, secure=True, memory_limit="1MiB") as cluster, cluster.client() as kv:

        def samples() -> list[Any]:
            families = text_string_to_metric_families(fetch(cluster, "/metrics")[1])
            return [sample for family in families for sample in family.samples]

        def total(name: str, **labels: str) -> float:
            return float(
                sum(one.value for one in samples() if one.name == name and labels.items() <= one.labels.items())
            )

        kv.mput({"large": bytes(2**21)}, return_exceptions=True)
        with kv.watch("key") as events:

            def backlog() -> float:
                kv.put("key0", 0)  # again each time, because a node keeps the events of an idle shard only for seconds
                next(events)
                return total("zkv_watch_backlog_events")

            eventually(backlog, "the event is kept")
        kv.mget([f"key{number}" for number in range(100)])
        eventually(lambda: total("zkv_operations_total", op="get") >= 100, "the gets are counted")
        assert 2 <= total("zkv_request_duration_seconds_bucket", op="get", le="+Inf") < 100
        assert total("zkv_refusals_total", reason="no_room") >= 1
        used = "".join(path.read_text() for path in [*ROOT.glob("launch/monitoring/*"), ROOT / "docs/MONITORING.md"])
        assert set(re.findall(r"\bzkv_\w+", used)) <= {
            name for one in samples() for name in (one.name, one.name.removesuffix("_sum"))
        }
        cluster.kill("server1")
        eventually(
            lambda: (total("zkv_takeovers_total"), total("zkv_shards", state="short")) >= (1, 16), "it is missed"
        )

        assert str(cluster.dashboard) in cluster._repr_html_()
        assert [fetch(cluster, path)[0].status for path in ("/", "/?token=%C3%A4", "/metrics/../")] == [403] * 3
        cookie = (
            fetch(cluster, f"/?{urlsplit(cluster.dashboard or '').query}")[0].headers["set-cookie"].partition(";")[0]
        )
        assert fetch(cluster, "/", Cookie=cookie)[0].status == 200
        assert fetch(cluster, "/", Cookie=cookie, Origin="http://127.0.0.1:1")[0].status == 403
        assert fetch(cluster, "/", Cookie=cookie, Sec_Fetch_Site="cross-site", Sec_Fetch_Dest="image")[0].status == 403


def test_a_drill_and_the_requests_that_it_has_made_slow() -> None:
    with LocalCluster(3, 2, shards=16, memory_limit="1MiB", eviction="lru") as cluster, cluster.client() as kv:
        assert "--by" in run("admin", "drill", "--yes", ZKV_MANAGER=cluster.manager).stderr
        there = {"ZKV_RUN_DIR": str(cluster.run_dir)}
        assert "say --yes" in run("admin", "drill", **there).stderr
        assert "not {node}" in run("admin", "drill", "--yes", "--by=echo {node}", **there).stderr
        with fault_lock(kv):
            assert "another drill" in run("admin", "drill", "--yes", **there).stderr
        receipt = json.loads(succeed("admin", "drill", "--yes", "--fault=pause", "--json", **there))
        assert (receipt["lost"], receipt["errors"], receipt["needed_the_node"]) == (0, 0, False)
        assert [node["state"] for node in cluster.wait_healthy()["nodes"]] == ["up"] * 3
        assert kv.count() == 0
        assert any(one["key"].startswith(PREFIX) for one in json.loads(succeed("admin", "slow", "--json", **there)))
        for number in range(1500):
            kv.put(f"key{number}", bytes(1000))
        eventually(lambda: "NOT all copies would fit" in succeed("admin", "status", **there), "it is full")
        assert "keys would be evicted" in run("admin", "drill", "--yes", **there).stderr


def test_the_canary_notices_what_is_lost_and_a_client_reports_its_calls() -> None:
    with LocalCluster(1, 1, shards=4) as cluster, cluster.client() as kv:
        assert "the only copy" in run("admin", "drill", "--yes", ZKV_RUN_DIR=str(cluster.run_dir)).stderr
        canary = Canary(kv, 60)
        for key, by in zip(kv.keys(PREFIX), (-3, 2), strict=True):
            kv.incr(key, by)
        eventually(lambda: (canary.lost, canary.doubled) == (3, 2), "it has noticed")
        kv.mdelete([*kv.keys(PREFIX)])
        eventually(lambda: canary.vanished == 2, "it has noticed")
        canary.stop()
        assert canary.lost == 3

        with cluster.client(on_call=lambda _: 1 / 0) as broken, pytest.warns(RuntimeWarning, match="ZeroDivision"):
            assert broken.incr("done all the same") == 1
        reports: list[CallReport] = []
        kv.put("text", "a")
        with cluster.client(on_call=reports.append) as told, pytest.raises(WrongType):
            told.incr("text")
        assert reports.pop().error == "wrong_type"
        cluster.pause("server1")
        with cluster.client(on_call=reports.append) as told, pytest.raises(TimedOut):
            told.put("key", 1, if_absent=True, timeout_s=0.05)
        assert [(one.op, one.keys, one.error) for one in reports] == [("put_if_absent", 1, "timed_out")]
