"""Let three consumer groups with four workers each handle a stream's entries, while nodes and workers are killed.

The cluster has four nodes and three replicas, and a node is killed every four to eight seconds. Each worker is a
process. Every few seconds, one of them is killed or paused, usually in the middle of a commit. The workers, the faults
and the check are those of the chaos test (tests/chaos/groups): a worker completes each entry in a transaction that
also writes a receipt, and exactly one receipt must exist for each entry and each group. The faults continue until the
last entry has been handled. That takes about seven minutes on two cores, or two with --batch 20.

\b
    python experiments/failures/group_workers.py
    python experiments/failures/group_workers.py --batch 20

Exit status 1 if a check has failed.
"""

from __future__ import annotations

import secrets
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from tests.chaos.crews.member import MemberJob
from tests.chaos.groups.crew import GroupCrew
from tests.chaos.groups.worker import WORKERS
from tests.chaos.nemesis import Nemesis
from tests.chaos.processes import WorkerPool
from tests.chaos.run import cluster_id
from tests.checkers.violations import Violation
from zkv import Client, LocalCluster, ZkvError

NODES: Final = 4
SHARDS: Final = 8
ENTRIES_PER_S: Final = 200.0
STEP_S: Final = 0.25
STALL_S: Final = 60.0
"""The run fails if the workers record no transaction for this long."""


def inject_faults(kv: Client, crew: GroupCrew, nemesis: Nemesis) -> list[Violation]:
    """Inject faults until all entries are handled, and at least one node and one worker have been killed."""
    recorded_bytes, progress_s = 0, time.monotonic()
    while not crew.pool.exited():
        nemesis.step()
        crew.step()
        time.sleep(STEP_S)
        with suppress(ZkvError):
            if nemesis.faults and crew.counts["killed"] and crew.is_finished(kv):
                break
        if (size := sum(file.stat().st_size for file in crew.job.directory.glob("*/*"))) > recorded_bytes:
            recorded_bytes, progress_s = size, time.monotonic()
        elif time.monotonic() > progress_s + STALL_S:
            return [Violation("no-convergence", f"the workers have done nothing for {STALL_S:g} s")]
    return []


def trial(entries: int, seed: int, batch: int = 1, per_s: float = ENTRIES_PER_S) -> dict[str, Any]:
    """Run the workers and the faults, and return the results."""
    with (
        tempfile.TemporaryDirectory(prefix="zkv-groups-") as directory,
        LocalCluster(NODES, 3, shards=SHARDS, respawn=True) as cluster,
        cluster.client(timeout_s=1) as kv,
        WorkerPool() as pool,
    ):
        job = MemberJob(
            "worker", cluster.manager, Path(directory), time.monotonic_ns(), seed, 0.0, {}, per_s, cluster_id(cluster)
        )
        crew = GroupCrew(pool, job, entries=entries, batch=batch, processes=WORKERS)
        crew.open()
        pool.wait_ready()
        nemesis, began_s = Nemesis(cluster, seed, name="main", kills_only=True), time.monotonic()
        violations = inject_faults(kv, crew, nemesis)
        seconds = round(time.monotonic() - began_s, 1)
        crew.end_faults()
        nemesis.heal()
        violations += crew.close() + crew.check_final_state()
        totals = {"seed": seed, "seconds": seconds, "nodes_killed": len(nemesis.faults)}
        return totals | crew.figures() | {"violations": list(map(str, violations))}


@click.command(help=__doc__)
@click.option("--entries", type=click.IntRange(min=1), default=10_000, show_default=True)
@click.option("--batch", type=click.IntRange(1, 100), default=1, show_default=True, help="Most entries per commit.")
@click.option("--seed", type=int, help="Seed for the faults; random by default.")
@announced(420)
def main(entries: int, batch: int, seed: int | None) -> None:
    figures = trial(entries, secrets.randbelow(2**31) if seed is None else seed, batch)
    click.echo(figures)
    sys.exit(bool(figures["violations"]))


if __name__ == "__main__":
    main()
