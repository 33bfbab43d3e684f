"""Measure how the durability, a secret and the replicas change the rate of one caller, and compare zkv with etcd.

The reference is the cluster of calls.py: three nodes with three replicas, each write on disk, and no secret. Each
other cluster differs from it in one respect. All of them run at the same time, and take turns of a tenth of a second.
etcd has three members, and is called through gRPC. Its transaction commits if the revisions of both keys are
unchanged.

\b
    python experiments/speed/deployments.py
    python experiments/speed/deployments.py --rounds 3
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import etcd_servers
from experiments.shared.progress import announced, steps
from experiments.shared.record import experiment, record
from experiments.shared.turns import interleave, timed
from experiments.speed.everyday.workloads import ACCOUNTS, ITEMS, SIZE, VALUE, WORKLOADS, key
from zkv import LocalCluster

CALLS: Final = ("get", "put", "mput-1000", "two-shards")
DEPLOYMENTS: Final[dict[str, dict[str, Any]]] = {
    "reference": {},
    "memory": {"data_dir": None},
    "process": {"durability": "process"},
    "secret": {"secure": True},
    "one node": {"nodes": 1, "replicas": 1},
}


@experiment(__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=15, show_default=True, help="Turns of each side.")
@announced(60)
def main(rounds: int) -> None:
    if missing := etcd_servers.missing():
        raise click.ClickException(f"install {missing}")
    peers, clients, found = etcd_servers.versions(), {}, {}
    with ExitStack() as stack:
        for name, changes in DEPLOYMENTS.items():
            home = stack.enter_context(tempfile.TemporaryDirectory(prefix="zkv-deployments-"))
            options: dict[str, Any] = {"nodes": 3, "replicas": 3, "data_dir": home, "secure": False, **changes}
            clients[name] = stack.enter_context(stack.enter_context(LocalCluster(**options)).client(timeout_s=30))
            clients[name].mput(ITEMS)
        etcd = etcd_servers.start_etcd(stack)  # last, because gRPC's threads make it unsafe to start further processes
        etcd_turns = {
            "put": {"etcd": timed(lambda number: etcd.put(key(number), VALUE))},
            "two-shards": {"etcd": timed(lambda number: etcd.transfer(*ACCOUNTS[number % SIZE]))},
        }
        for call in steps("call", CALLS):
            turns = {name: timed(partial(WORKLOADS[call].zkv, kv)) for name, kv in clients.items()}
            found[call] = interleave(turns | etcd_turns.get(call, {}), rounds)
            click.echo(f"{call}: {', '.join(f'{side} {median(rates):,.0f}/s' for side, rates in found[call].items())}")
    record("deployments", per_s=found, peers=peers)


if __name__ == "__main__":
    main()
