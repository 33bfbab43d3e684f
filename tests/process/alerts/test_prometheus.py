"""A real Prometheus with the manual's configuration, and the completeness of the tests and of the manual."""

import json
import re
import time
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlencode, urlsplit
from urllib.request import urlopen

import pytest

from tests.process.support import WAIT_S, succeed
from tests.support.alerts import ROOT, RULES
from tests.support.load import loaded
from tests.support.processes import Children, free_ports
from tests.support.services import until

pytestmark = pytest.mark.process

MANUAL = (ROOT / "docs/operating/monitoring.md").read_text()


def test_every_alert_is_provoked_by_a_test():
    source = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*_alerts.py"))
    assert set(re.findall(r"Zkv\w+", "".join(re.findall(r"expect\(.*", source)))) == RULES.keys()


def test_manual_gives_the_severity_and_delay_of_every_alert():
    rows = re.findall(r"^\|(\**)`(Zkv\w+)`\**\|(\w+)\|", MANUAL, re.MULTILINE)
    listed = {name: ("critical" if bold else "warning", delay) for bold, name, delay in rows}
    assert listed == {name: (rule["labels"]["severity"], rule["for"]) for name, rule in RULES.items()}


def test_prometheus_reports_a_dead_node_but_no_load_drain_or_upgrade(watched):
    cluster, alerts = watched(4, 2, shards=8)
    (port,) = free_ports(1)
    configuration = re.search(r"```text\n(global:.*?)```", MANUAL, re.DOTALL)[1].replace("/path/to/zkv", str(ROOT))
    configuration = configuration.replace("127.0.0.1:8550", urlsplit(cluster.dashboard).netloc).replace("15s", "1s")

    def ask(path, **parameters):
        with urlopen(f"http://127.0.0.1:{port}/api/v1/{path}?{urlencode(parameters)}", timeout=WAIT_S) as reply:
            return json.load(reply)["data"]

    def query(expression):
        time.sleep(0.2)
        return [row["metric"] for row in ask("query", query=expression)["result"]]

    def has_scraped():
        with suppress(OSError):
            return query("zkv_manager_up == 1")

    with Children() as children:
        (children.directory / "zkv.yml").write_text(configuration)
        options = "--config.file=zkv.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"
        children.start_listening("prometheus", ["prometheus", *options], port)
        cluster.kill("server3")
        cluster.wait_healthy(WAIT_S)
        until(has_scraped, "the first scrape")
        with loaded(cluster.manager, 1, pace_s=0.01):
            cluster.drain("server4")
            succeed("launch", "upgrade", "--json", "--force", f"--run-dir={cluster.run_dir}")
        until(lambda: query('ALERTS{alertstate="firing"}'), "an alert fires")
        succeed("launch", "restart", "server3", f"--run-dir={cluster.run_dir}")
        alerts.expect()
        fired = query('last_over_time(ALERTS{alertstate="firing"}[1h])')
        assert [(alert["alertname"], alert["node"]) for alert in fired] == [("ZkvNodeDown", "server3")]
        assert {rule["health"] for rule in ask("rules")["groups"][0]["rules"]} == {"ok"}
        for panel in json.loads((ROOT / "launch/monitoring/grafana.json").read_text())["panels"]:
            for target in panel["targets"]:
                ask("query", query=re.sub(r"\$__\w+", "5m", target["expr"]).replace("$node", ".*"))
