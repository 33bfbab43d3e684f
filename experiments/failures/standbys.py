"""Measure manager failover, and its effect on writes, when the leader is killed, stopped or partitioned.

The cluster has four nodes and three managers on a three-member etcd, one member of which is killed halfway. Each
manager has its own network namespace, so this needs root, and the managers cannot prove that a node has crashed. A
period without faults precedes each fault as a baseline.

\b
    python experiments/failures/standbys.py
    python experiments/failures/standbys.py --faults 4 --with-node 4

Exit status 1 if a write was lost or a call failed.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, progress
from tests.support import namespaces
from tests.support.load import loaded
from tests.support.measuring import summary
from tests.support.services import missing
from tests.support.standby_trial import FAULTS, NODES, SPAN_S, Cluster, depose


@click.command(help=__doc__)
@click.option("--faults", default=52, show_default=True, help="Faults of the leader only.")
@click.option("--with-node", default=12, show_default=True, help="Faults of the leader while a node is killed.")
@announced(360)
def main(faults: int, with_node: int) -> None:
    if lack := namespaces.missing() or missing("etcd"):
        click.echo(f"skipped: {lack}")
        return
    struck = []
    with (
        Cluster() as cluster,
        loaded(cluster.managers, 2, pace_s=0.003) as load,
        progress("striking", "leaders") as show,
    ):
        for number in range(faults + with_node):
            if number == faults // 2:
                cluster.etcd[0].kill()
                time.sleep(SPAN_S)
            time.sleep(SPAN_S)
            node = f"server{number % NODES + 1}" * (number >= faults)
            struck.append(depose(cluster, FAULTS[number % len(FAULTS)], node, SPAN_S))
            show(number + 1, faults + with_node)

    def longest(spans: list[tuple[float, float]], from_s: float) -> dict[str, float]:
        return summary([load.latencies_ms(at_s + from_s, at_s + from_s + SPAN_S)[-1] for at_s, _ in spans])

    figures: dict[str, Any] = {
        "led": {
            fault: summary([1000 * (b - a) for a, b in struck[n :: len(FAULTS)]]) for n, fault in enumerate(FAULTS)
        },
        "longest_call_before": longest(struck[:faults], -SPAN_S),
        "longest_call_after": longest(struck[:faults], 0),
        "longest_call_with_node": longest(struck[faults:], 0),
    }
    figures |= {"written": load.acknowledged, "lost": load.lost, "errors": load.errors}
    click.echo(json.dumps(figures, indent=1))
    sys.exit(bool(load.lost or load.errors))


if __name__ == "__main__":
    main()
