"""The web page in a real browser, the metrics, and `zkv admin drill` and `slow`."""

from __future__ import annotations

import json
import os
import re
import signal
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.docs.pages import ROOT
from tests.process.cli.web_page import button, confirm, fetch, in_browser
from tests.process.support import BRIEFLY_STEADY, STEADY, WAIT_S, eventually, run, succeed
from tests.support.browser import browsing
from tests.support.wording import check_wording
from zkv import AccessDenied, CallReport, LocalCluster, TimedOut, WrongType
from zkv.monitor.canary import PREFIX, Canary
from zkv.monitor.fault_guards import fault_lock

pytestmark = [pytest.mark.process, pytest.mark.lowest("nicegui", "prometheus-client", "playwright")]
TIME_AXES_ARE_ALIGNED = """() => {
    const {chart} = Object.values(mounted_app.$refs).find(component => component?.chart);
    const {min, max} = chart.getOption().xAxis[0];
    const pixel = (xAxisIndex, time) => chart.convertToPixel({xAxisIndex}, time);
    return chart.getWidth() < 360 && [min, max].every(time => pixel(0, time) === pixel(1, time));
}"""


def wait_for_health(page: Any, health: str) -> None:
    page.wait_for_function("health => document.title.startsWith(health)", arg=health)


@in_browser
def test_page_injects_only_chosen_faults_and_is_no_longer_healthy_after_a_stop() -> None:
    with (
        LocalCluster(3, 2, shards=16, secure=True, allow_faults=True, **STEADY) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
        browsing(cluster.dashboard) as (page, errors),
    ):

        def ask(fault: str, node: str) -> None:
            page.get_by_label("Target").click()
            page.get_by_role("option", name=node).click()
            button(faults, fault).dblclick()
            dialog.get_by_text(f"{fault} {node}?").wait_for()

        def check_text(locator: Any) -> None:
            check_wording(locator.first.inner_text())

        def offered_operations() -> list[str]:
            page.get_by_label("Operation").click()
            options = page.get_by_role("option")
            options.first.wait_for()
            texts: list[str] = options.all_inner_texts()
            page.keyboard.press("Escape")  # an open list does not change
            options.first.wait_for(state="detached")
            return texts

        def running() -> dict[str, int]:
            return {node["name"]: node["pid"] for node in cluster.status()["nodes"] if node["state"] != "dead"}

        faults = page.locator(".faults")
        dialog = page.get_by_role("dialog")
        headline = page.locator(".headline span").last
        notifications = page.locator(".q-notification__message")
        wait_for_health(page, "healthy")
        check_text(headline)
        assert button(faults, "Kill").is_disabled()
        ask("Kill", "server1")
        confirm(page, "Kill")
        page.locator(".timeline li", has_text="✓").nth(1).wait_for()  # the events `formed` and `healed`
        check_text(page.locator(".timeline .felt"))
        assert button(faults, "Kill").is_disabled()
        assert running().keys() == {"server2", "server3"}

        ask("Kill", "server2")
        cluster.kill("server2")
        wait_for_health(page, "degraded")
        button(dialog, "Kill").click()
        check_text(notifications.filter(has_text="server2"))
        button(dialog, "Cancel").click()
        ask("Pause", "server3")
        button(dialog, "Pause").click()
        check_text(notifications.filter(has_text="server3"))
        button(dialog, "Cancel").click()
        button(faults, "Restore all").dblclick()
        wait_for_health(page, "healthy")
        button(faults, "Add a node").dblclick()
        confirm(page, "Add")
        page.locator(".about", has_text="4 nodes up").wait_for()
        assert len(running()) == 4
        check_text(page.locator(".receipt b", has_text=re.compile("^0 ")))
        page.locator(".chart").get_by_text("incr").wait_for()
        button(faults, "Stop the load").dblclick()
        assert len(kv.hash("absent")) == 0  # the node calls this "evaluate"
        eventually(lambda: "collection read" in offered_operations(), "the operation can be chosen")

        page.set_viewport_size({"width": 360, "height": 740})
        page.emulate_media(color_scheme="dark")
        page.wait_for_function("document.documentElement.scrollWidth <= 360 && document.body.matches('.body--dark')")
        page.wait_for_function(TIME_AXES_ARE_ALIGNED)
        assert errors == []

        kv.close()
        cluster.close()
        wait_for_health(page, "no connection")
        assert page.locator(".silence").is_visible()
        assert not headline.is_visible()


@in_browser
@pytest.mark.slow
def test_page_partitions_and_drains_only_the_chosen_node() -> None:
    with (
        LocalCluster(3, 2, shards=8, allow_faults=True, manager_restart=False, **BRIEFLY_STEADY) as cluster,
        browsing(cluster.dashboard) as (page, errors),
    ):

        def ask(fault: str, node: str) -> None:
            page.get_by_label("Target").click()
            page.get_by_role("option", name=node).click()
            button(page.locator(".faults"), fault).dblclick()
            page.get_by_role("dialog").get_by_text(f"{fault} {node}?").wait_for()

        def wait_for_nodes(*names: str) -> None:
            page.locator(".about", has_text=f"{len(names)} nodes up").wait_for()
            assert {node["name"] for node in cluster.wait_healthy()["nodes"] if node["state"] == "up"} == set(names)

        wait_for_health(page, "healthy")
        ask("Partition", "server2")
        confirm(page, "Partition")
        wait_for_nodes("server1", "server3")
        button(page, "Restore all").click()
        wait_for_nodes("server1", "server2", "server3")
        ask("Drain", "server1")
        confirm(page, "Drain")
        wait_for_nodes("server2", "server3")
        page.locator(".receipt b", has_text=re.compile("^0 lost")).wait_for()

        ask("Kill", "server2")
        cluster.kill("manager")
        button(page.get_by_role("dialog"), "Kill").click()
        page.locator(".q-notification__message", has_text="Start it again").wait_for()
        assert errors == []


@in_browser
@pytest.mark.slow
def test_page_survives_restarts_and_is_read_only_by_default() -> None:
    with (
        LocalCluster(2, 2, shards=16, web=True, manager_restart=False, **STEADY) as cluster,
        browsing(cluster.dashboard) as (page, _),
    ):
        wait_for_health(page, "healthy")
        with cluster.client(timeout_s=WAIT_S) as kv:
            kv.put("color", "green")
        page.get_by_label("Key prefix").fill("color")
        button(page, "List").click()
        value = page.get_by_text("'green'")
        value.wait_for()
        cluster.pause("manager", *cluster.names)
        wait_for_health(page, "no manager")
        value.wait_for(state="hidden")
        page.locator(".keys td").first.wait_for(state="detached")
        page.get_by_text("total unknown").wait_for()
        cluster.resume("manager", *cluster.names)
        value.wait_for()
        wait_for_health(page, "healthy")
        os.kill(cluster.status()["web"]["pid"], signal.SIGSTOP)
        wait_for_health(page, "no connection")
        page.locator(".silence").wait_for()
        os.kill(cluster.status()["web"]["pid"], signal.SIGCONT)
        page.locator(".silence").wait_for(state="hidden")
        cluster.kill("manager")
        page.locator(".old").first.wait_for()
        page.locator(".headline", has_text=cluster.manager).wait_for()
        os.kill(cluster.status()["web"]["pid"], signal.SIGKILL)
        cluster.restart_manager()
        wait_for_health(page, "healthy")
        page.locator(".old").first.wait_for(state="detached")
        assert page.get_by_role("button", name=re.compile("Kill|Edit|Delete|New key"), include_hidden=True).count() == 0
        assert fetch(cluster, "/", Host="evil.example")[0].status == 403


def test_metrics_are_public_and_page_requires_token(tmp_path: Path) -> None:
    options = {"memory_limit": "1MiB", "backup_dir": tmp_path, **STEADY}
    with LocalCluster(2, 2, shards=16, web=True, secure=True, **options) as cluster, cluster.client() as kv:

        def samples() -> list[Any]:
            families = text_string_to_metric_families(fetch(cluster, "/metrics")[1])
            return [sample for family in families for sample in family.samples]

        def total(name: str, **labels: str) -> float:
            return float(
                sum(
                    sample.value
                    for sample in samples()
                    if sample.name == name and labels.items() <= sample.labels.items()
                )
            )

        kv.mput({"large": bytes(2**21)}, return_exceptions=True)
        with kv.watch("key") as events:

            def backlog() -> float:
                kv.put("key0", 0)  # a node keeps the events of an idle shard only for a few seconds
                next(events)
                return total("zkv_watch_backlog_events")

            eventually(backlog, "the event is kept")
        kv.mget([f"key{number}" for number in range(100)])
        eventually(lambda: total("zkv_operations_total", op="get") >= 100, "the gets are counted")
        assert 2 <= total("zkv_request_duration_seconds_bucket", op="get", le="+Inf") < 100
        assert total("zkv_refusals_total", reason="no_room") >= 1
        used = "".join(
            path.read_text() for path in [*ROOT.glob("launch/monitoring/*"), *ROOT.glob("docs/*/monitoring.md")]
        )
        eventually(lambda: total("zkv_top_key_info"), "the largest keys are known")
        with cluster.client(secret=cluster.add_user("nobody"), timeout_s=WAIT_S) as nobody, pytest.raises(AccessDenied):
            nobody.put("key", 1)
        eventually(lambda: total("zkv_denied_requests_total", user="nobody"), "the refusal is counted")
        eventually(lambda: total("zkv_backup_age_seconds", schedule="launcher"), "the first backup is shown")
        cluster.set_namespace("shop", quota="1MiB")
        eventually(lambda: total("zkv_namespace_quota_bytes", namespace="shop") == 2**20, "the quota is shown")
        without_manager = {"zkv_unmanaged_unserved_shards"}  # tests/unit/monitor/test_unmanaged.py has it
        assert set(re.findall(r"\bzkv_\w+", used)) - without_manager <= {
            name for sample in samples() for name in (sample.name, sample.name.removesuffix("_sum"))
        }
        cluster.kill("server1")
        eventually(
            lambda: (total("zkv_takeovers_total"), total("zkv_shards", state="short")) >= (1, 16),
            "the failure is counted",
        )

        address, _, token = str(cluster.dashboard).partition("?token=")
        assert (address in cluster._repr_html_(), token in cluster._repr_html_()) == (True, False)
        assert [fetch(cluster, path)[0].status for path in ("/", "/?token=%C3%A4", "/metrics/../")] == [403] * 3
        cookie = (
            fetch(cluster, f"/?{urlsplit(cluster.dashboard or '').query}")[0].headers["set-cookie"].partition(";")[0]
        )
        assert fetch(cluster, "/", Cookie=cookie)[0].status == 200
        assert fetch(cluster, "/", Cookie=cookie, Origin="http://127.0.0.1:1")[0].status == 403
        assert fetch(cluster, "/", Cookie=cookie, Sec_Fetch_Site="cross-site", Sec_Fetch_Dest="image")[0].status == 403


def refused_drill(*arguments: str, **variables: str) -> str:
    """Run a drill that must be refused, check the wording of the error, and return it."""
    done = run("admin", "drill", *arguments, **variables)
    assert done.returncode == 2
    message = done.stderr.splitlines()[-1]
    check_wording(message)
    return message


def test_drill_checks_preconditions_and_loses_no_writes() -> None:
    # The drill's pause must be detected within the timeout of its writes, and a stall of two seconds must not.
    options = {"shards": 16, "memory_limit": "1MiB", "eviction": "lru", "suspect_ms": 2500, "dead_ms": 2600}
    with LocalCluster(3, 2, **options) as cluster, cluster.client() as kv:
        assert "--by" in refused_drill("--yes", ZKV_MANAGER=cluster.manager)
        variables = {"ZKV_RUN_DIR": str(cluster.run_dir)}
        assert "--yes" in refused_drill(**variables)
        assert "{node}" in refused_drill("--yes", "--by=echo {node}", **variables)
        with fault_lock(kv):
            refused_drill("--yes", **variables)
        result = json.loads(succeed("admin", "drill", "--yes", "--fault=pause", "--json", **variables))
        assert (result["lost"], result["errors"], result["needed_the_node"]) == (0, 0, False)
        assert [node["state"] for node in cluster.wait_healthy()["nodes"]] == ["up"] * 3
        assert kv.count() == 0
        assert any(
            request["key"].startswith(PREFIX) for request in json.loads(succeed("admin", "slow", "--json", **variables))
        )
        for first in range(0, 1500, 50):
            kv.mput({f"key{number}": bytes(1000) for number in range(first, first + 50)})
        eventually(lambda: cluster.health()["memory"]["fits_after_loss"] is False, "the cluster is nearly full")
        refused_drill("--yes", **variables)


def test_canary_detects_lost_duplicated_and_missing_writes() -> None:
    with LocalCluster(1, 1, shards=4) as cluster, cluster.client() as kv:
        assert "server1" in refused_drill("--yes", ZKV_RUN_DIR=str(cluster.run_dir))
        canary = Canary(kv, 60)
        for key, by in zip(kv.keys(PREFIX), (-3, 2), strict=True):
            kv.incr(key, by)
        eventually(lambda: (canary.lost, canary.doubled) == (3, 2), "the canary detects it")
        kv.mdelete([*kv.keys(PREFIX)])
        eventually(lambda: canary.vanished == 2, "the canary detects it")
        canary.stop()
        assert canary.lost == 3


def test_on_call_receives_errors_and_cannot_fail_a_call() -> None:
    with LocalCluster(1, 1, shards=4, **STEADY) as cluster, cluster.client() as kv:
        with cluster.client(on_call=lambda _: 1 / 0) as broken, pytest.warns(RuntimeWarning, match="ZeroDivision"):
            assert broken.incr("counter") == 1
        reports: list[CallReport] = []
        kv.put("text", "a")
        with cluster.client(on_call=reports.append) as reporting, pytest.raises(WrongType):
            reporting.incr("text")
        assert reports.pop().error == "wrong_type"
        cluster.pause("server1")
        with cluster.client(on_call=reports.append) as reporting, pytest.raises(TimedOut):
            reporting.put("key", 1, if_absent=True, timeout_s=0.05)
        assert [(report.op, report.keys, report.error) for report in reports] == [("put_if_absent", 1, "timed_out")]
