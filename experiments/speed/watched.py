"""Measure the effect of the web page and metrics on the throughput and p99 of a saturated cluster.

These states are interleaved:

\b
    alone      zkv-web is stopped
    again      the same, to show the noise
    watched    a page is open, as in a browser on another machine, and /metrics is scraped each second
    drawn      the same, with Chromium rendering the page on the cluster's CPUs

\b
    python experiments/speed/watched.py
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from pathlib import Path
from statistics import median
from typing import Any, Final
from urllib.request import ProxyHandler, build_opener

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from tests.support.browser import CHROMIUM, MISSING, browsing
from tests.support.load import loaded
from tests.support.measuring import cpu_s, percentile
from zkv import LocalCluster
from zkv.cli.common.live import progress

WAYS: Final = ("alone", "again", "watched", "drawn")
SECONDS: Final = 2
# Make the page receive updates without rendering them, and keep its connection while zkv-web is stopped.
_BLIND: Final = """() => {
    const take = socket.onevent.bind(socket);
    socket.onevent = packet => window.blind || take(packet);
    socket.io.engine._pingTimeout = 1e6;
}"""


@experiment(__doc__)
@click.option("--rounds", default=30, show_default=True)
def main(rounds: int) -> None:
    if CHROMIUM is None:
        click.echo(f"skipped: {MISSING}")
        return
    spans: dict[str, list[tuple[float, float]]] = {way: [] for way in WAYS}
    web_s, scraper = 0.0, build_opener(ProxyHandler({}))
    with LocalCluster(5, 3, web=True) as cluster, browsing(cluster.dashboard) as (page, _):
        pid = cluster.status()["web"]["pid"]
        page.evaluate(_BLIND)
        with loaded(cluster.manager, 2) as load, progress("watching", "rounds") as show:
            for number in range(rounds):
                for way in random.sample(WAYS, len(WAYS)):
                    page.evaluate(f"window.blind = {int(way != 'drawn')}")
                    time.sleep(0.3)
                    if is_alone := way in WAYS[:2]:
                        os.kill(pid, signal.SIGSTOP)
                    began_s, used_s = time.monotonic(), cpu_s([pid])
                    for _second in range(SECONDS):
                        if not is_alone:
                            scraper.open(f"{cluster.dashboard}metrics").read()
                        time.sleep(1)
                    spans[way].append((began_s, time.monotonic()))
                    web_s += (cpu_s([pid]) - used_s) * (way == "watched")
                    os.kill(pid, signal.SIGCONT)
                assert page.evaluate("socket.io.engine._pingTimeout") == 1e6, "the page has lost its connection"
                show(number + 1, rounds)
    calls = {way: [(load.latencies_ms(*span), span[1] - span[0]) for span in spans[way]] for way in WAYS}
    speeds = {way: [(len(took) / for_s, percentile(took, 0.99)) for took, for_s in calls[way]] for way in WAYS}
    ratios = {
        way: {
            what: round(median(a[at] / b[at] for a, b in zip(speeds[way], speeds["alone"], strict=True)), 3)
            for at, what in enumerate(("throughput", "p99"))
        }
        for way in WAYS[1:]
    }
    figures: dict[str, Any] = {
        "ratios": ratios,
        "web_ms_a_second": round(1000 * web_s / rounds / SECONDS),
        "rounds": rounds,
    }
    click.echo(json.dumps(figures, indent=1))
    record("watched", **figures)


if __name__ == "__main__":
    main()
