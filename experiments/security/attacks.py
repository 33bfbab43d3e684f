"""Measure the effect of attacks on a well-behaved client of a cluster with a secret.

The client puts and gets a key on the attacked node 200 times per second, first undisturbed and then during each attack
in `tests/support/attackers.py`. The attacker runs on the same machine and competes for its CPUs.

\b
    python experiments/security/attacks.py
    python experiments/security/attacks.py half_open flood --seconds 20

Exit status 1 if the client had an error, the shard map changed, or an attacker gained access.
"""

from __future__ import annotations

import sys
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, steps
from tests.support.attack_trial import run_attack
from tests.support.attackers import ATTACKERS
from zkv import LocalCluster


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(ATTACKERS)))
@click.option("--seconds", default=8.0, show_default=True, help="Length of each attack.")
@announced(lambda names, seconds: len(names or ATTACKERS) * (1.5 * seconds + 4))
def main(names: tuple[str, ...], seconds: float) -> None:
    attacks = {}
    for name in steps("attack", names or ATTACKERS):
        with LocalCluster(3, 3, shards=1024, secure=True) as cluster:
            measured = attacks[name] = run_attack(cluster, name, seconds, calm_s=seconds / 2)
        took = f"p99 {measured['calm']['p99_ms']:.1f} ms before, {measured['attacked']['p99_ms']:.1f} ms meanwhile"
        harm = f"{measured['errors']} errors, {measured['map_changes']} map changes{', LET IN' * measured['let_in']}"
        click.echo(f"{name}: {took}; {measured['grown_mb']} MB more; {harm}; rejected: {measured['rejected']}")
    sys.exit(
        any(
            attack_figures["errors"] or attack_figures["map_changes"] or attack_figures["let_in"]
            for attack_figures in attacks.values()
        )
    )


if __name__ == "__main__":
    main()
