"""Measure startup and healing on real Slurm and over real ssh, with machines failing under load.

Each machine is a network namespace with its own slurmd or sshd, so this needs root.

\b
    python experiments/failures/machines.py
    python experiments/failures/machines.py --on ssh

Exit status 1 if a write was lost or a call failed.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, steps
from tests.support import namespaces
from tests.support.machine_trial import DAEMONS, HOSTS, Trial, inject_slurm_faults, inject_ssh_faults
from tests.support.services import Site, missing


@click.command(help=__doc__)
@click.option("--on", "engines", type=click.Choice([*DAEMONS]), multiple=True, default=[*DAEMONS])
@announced(90)
def main(engines: tuple[str, ...]) -> None:
    for on in steps("site", engines):
        if lack := namespaces.missing() or missing(DAEMONS[on]):
            click.echo(f"{on} skipped: {lack}")
            continue
        with Site(DAEMONS[on], HOSTS) as site:
            (site.home / "hosts").write_text("\n".join(HOSTS))
            trial, began_s = Trial(site), time.monotonic()
            place = "ssh:hosts" if on == "ssh" else "slurm --nodes 3 --durability none"
            site.run(f"zkv-launch start --detach --on {place}")
            trial.figures = {"health": trial.health()["health"], "start_s": round(time.monotonic() - began_s, 1)}
            (inject_ssh_faults if on == "ssh" else inject_slurm_faults)(trial)
            site.run("zkv-launch stop")
        click.echo(f"{on}: {json.dumps(trial.figures)}")
        if trial.figures["lost"] or trial.figures["errors"]:
            sys.exit(1)


if __name__ == "__main__":
    main()
