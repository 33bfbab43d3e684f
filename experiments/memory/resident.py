"""Check that a node stays within its memory limit and the documented overhead when value sizes change.

Each workload starts a cluster, fills it to its limit with values of one size, and then replaces most of them with
values of another size. The result is the peak resident memory of the largest node, as Linux records it (VmHWM).

\b
    python experiments/memory/resident.py
    python experiments/memory/resident.py --limit-mib 64 --workload lru-grow
"""

from __future__ import annotations

import sys
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, steps
from tests.support.memory_workloads import WORKLOADS, run
from zkv.core.settings import ClusterSettings
from zkv.runtime.node.resident_memory import MIB, overhead_bytes


@click.command(help=__doc__)
@click.option("--limit-mib", default=200, show_default=True, type=click.IntRange(16), help="Limit of each node.")
@click.option("--workload", "names", multiple=True, type=click.Choice(list(WORKLOADS)), help="Default: all of them.")
@announced(400)
def main(limit_mib: int, names: tuple[str, ...]) -> None:
    limit = limit_mib * MIB
    bound = limit + overhead_bytes(limit, ClusterSettings().history_bytes)
    failed = False
    for name in steps("workload", names or WORKLOADS):
        figures = run(WORKLOADS[name], limit)
        peak, account = figures["peak_bytes"] // MIB, figures["account_bytes"] // MIB
        print(f"{name}: peak {peak} MiB of {bound // MIB} allowed, entries {account} MiB, {figures['wrong']} wrong")
        failed |= figures["peak_bytes"] > bound or figures["wrong"] > 0
    sys.exit(int(failed))


if __name__ == "__main__":
    main()
