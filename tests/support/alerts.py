"""Have promtool evaluate the alert rules on real scrapes, each of which is stretched over many virtual minutes."""

import json
import re
import subprocess
import tempfile
import time
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import urlopen

import yaml

from tests.process.support import WAIT_S, eventually
from zkv.core.durations import parse_duration

ROOT = Path(__file__).parents[2]
RULES_FILE = ROOT / "launch/monitoring/alerts.yaml"
RULES = {
    rule["alert"]: rule for rule in yaml.safe_load(RULES_FILE.read_text())["groups"][0]["rules"] if "alert" in rule
}
USED = set(re.findall(r"zkv_\w+", RULES_FILE.read_text()))
STAYS_MINUTES = 6
"""Longer than the five minutes for which the rules remember a refusal."""
RESOLVES_MINUTES = 6
AGE = "zkv_queue_oldest_ready_seconds"


def firing_minutes(scrapes, *windows):
    """Given a scrape for each minute, return for each window at the end in how many of its minutes each alert fired."""
    series = []
    for name in set().union(*scrapes):
        metric, _, labels = re.sub(r'\w+="",?', "", name).partition("{")
        values = " ".join(f"{scrape[name]:f}" if name in scrape else "stale" for scrape in scrapes)
        target = '{job="zkv",' if "instance=" in labels else '{job="zkv",instance="web",'
        series.append({"series": metric + target + (labels or "}"), "values": values})
    count = 'max by (alertname) (count_over_time(ALERTS{{alertstate="firing"}}[{}s]))'
    query = " or ".join(f'label_replace({count.format(60 * size - 1)}, "window", "{size}", "", "")' for size in windows)
    check = {"expr": query, "eval_time": f"{len(scrapes) - 1}m", "exp_samples": []}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    with tempfile.NamedTemporaryFile("w") as file:
        print(json.dumps({"rule_files": [str(RULES_FILE)], "tests": [test]}), file=file, flush=True)
        done = subprocess.run(["promtool", "test", "rules", file.name], capture_output=True, text=True, check=False)
    # promtool prints the result of a query only if that differs from the expected one.
    found = re.findall(r'alertname="(\w+)", window="(\d+)"} ([\d.E+]+)', done.stdout + done.stderr)
    assert found or not done.returncode, done.stdout + done.stderr
    return [{name: float(count) for name, window, count in found if int(window) == size} for size in windows]


class Alerts:
    """The history of one `zkv web`, as Prometheus would have recorded it if each state had lasted for long."""

    def __init__(self, url, ready="zkv_manager_up"):
        """The history begins when the series `ready` exists."""
        self.url = url
        self.firing = set()
        self._offsets = {}
        """What virtual time has added to each counter."""
        self._last = self.wait_for(ready, 0)
        self._history = [self._last] * 2

    def scrape(self):
        """Return the samples that the rules use, by series."""
        try:
            with urlopen(urljoin(self.url, "metrics"), timeout=WAIT_S) as reply:
                samples = [line.rpartition(" ") for line in reply.read().decode().splitlines()]
        except OSError:
            return {"up": 0}
        return {"up": 1} | {name: float(value) for name, _, value in samples if name.partition("{")[0] in USED}

    def wait_for(self, series, least=1):
        """Return the first scrape in which a series has at least this value."""

        def reached():
            time.sleep(0.1)
            return (scrape := self.scrape()).get(series, -1) >= least and scrape

        return eventually(reached, f"{series} >= {least}")

    def expect(self, *names, within=None, repeating=()):
        """Wait for a state in which exactly these alerts fire in time and stay. No other one may begin meanwhile.

        Counters stand still, as in a cluster without traffic. Those in `repeating` repeat their last rise each minute.
        """
        delays = [int(parse_duration(RULES[name]["for"]) // 60) + 2 for name in set(names) - self.firing]
        within = within or max([RESOLVES_MINUTES if self.firing - set(names) or not names else 0, *delays])
        minutes, deadline_s = within + STAYS_MINUTES, time.monotonic() + WAIT_S
        scrape = self._last
        while True:
            scrape = self._next_scrape(scrape)
            stretched = self._stretch(scrape, minutes, repeating)
            late, ever = firing_minutes(self._history + stretched, STAYS_MINUTES, minutes)
            has_gap = any(ever.get(name) != minutes for name in self.firing.intersection(names))
            if late == dict.fromkeys(names, STAYS_MINUTES) and ever.keys() <= self.firing | set(names) and not has_gap:
                break
            assert time.monotonic() < deadline_s, f"expected {names}, but got {ever}, and at the end {late}"
        if self.firing.isdisjoint(names):
            del self._history[:-1]  # promtool needs time for each minute
        self._history += stretched
        self._offsets = {name: stretched[-1][name] - scrape[name] for name in scrape if not name.startswith(AGE)}
        self._last, self.firing = scrape, set(names)

    def _next_scrape(self, last):
        """Return a scrape as soon as other series are positive than in `last`, or else after a pause."""
        for _ in range(15):
            time.sleep(0.1)
            scrape = self.scrape()
            if set(filter(scrape.get, scrape)) != set(filter(last.get, last)):
                break
        return scrape

    def _stretch(self, scrape, minutes, repeating):
        steps = {name: value - self._last.get(name, 0) for name, value in scrape.items() if name.startswith(repeating)}
        steps |= {name: 60 for name, value in scrape.items() if name.startswith(AGE) and value}
        return [
            {name: value + self._offsets.get(name, 0) + minute * steps.get(name, 0) for name, value in scrape.items()}
            for minute in range(minutes)
        ]
