"""Measure the cost of encryption.

Two clusters of three nodes with three replicas, one with encryption and one without, are measured in interleaved
rounds. Each result is the median ratio of their rates within a round.

\b
    python experiments/security/encryption.py
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from experiments.speed.durability import Work, in_turn, works_of
from zkv import Client, LocalCluster


def large_works(kv: Client) -> dict[str, Work]:
    """Return workloads of single operations with 1 MB values."""
    value = os.urandom(10**6)
    return {"large puts": lambda: bool(kv.put("large", value)), "large gets": lambda: bool(kv.get("large"))}


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Return the values that the report quotes: rates relative to those without encryption."""
    return {
        f"encryption_{what}".replace(" ", "_"): f"{one['closed']:.2f}" for what, one in records[-1]["of_open"].items()
    }


@experiment(__doc__)
@click.option("--rounds", default=20, show_default=True)
def main(rounds: int) -> None:
    with ExitStack() as stack:
        sides = {}
        for side in ("open", "closed"):
            cluster = stack.enter_context(LocalCluster(3, 3, secure=side == "closed"))
            kv = stack.enter_context(cluster.client(timeout_s=20))
            sides[side] = works_of(kv) | large_works(kv)
        medians, of_open = in_turn(sides, rounds)
    for what, rates in medians.items():
        click.echo(f"{what}: {rates['closed']:,} per second, {of_open[what]['closed']:.2f} of {rates['open']:,}")
    record("encryption", rounds=rounds, per_s=medians, of_open=of_open)


if __name__ == "__main__":
    main()
