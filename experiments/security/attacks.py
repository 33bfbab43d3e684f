"""What does a well-behaved client notice while a closed cluster is attacked?

It puts and gets a key of the attacked node 200 times a second: first in peace, then beside each of `attackers.py`. The
attacker runs on the same machine, and takes its share of the processors.

\b
    python experiments/security/attacks.py
    python experiments/security/attacks.py half_open flood --seconds 20

Exit status 1 if the client had an error, the map changed, or an attacker was let in.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.security.attackers import ATTACKERS, LET_IN, Target
from experiments.shared.measuring import paced, rss_bytes, summary
from experiments.shared.record import ROOT, experiment, record
from zkv import LocalCluster, ZkvError
from zkv.core.shardmap import shard_of

PER_S: Final = 200
HELD: Final = [bytes(2**20), "honest"]


def rejected(cluster: LocalCluster) -> Counter[str]:
    """What all processes have rejected so far."""
    health = cluster.health()
    return sum((Counter(one["rejected"]) for one in (health, *health["nodes"])), Counter())


def withstand(cluster: LocalCluster, name: str, seconds: float, *, calm_s: float, until: str = "") -> dict[str, Any]:
    """The figures of one attack. `until`: it goes on, up to 30 times as long, until this kind was rejected."""
    health, processes, before = cluster.health(), cluster.status(), rejected(cluster)
    pids = processes["manager"]["pid"], processes["nodes"][0]["pid"]
    errors, sizes = [], []
    with cluster.client(timeout_s=10) as kv:
        own, *held = islice((key for key in map(str, count()) if kv.locate(key) == "server1"), 3)
        kv.mput(dict(zip(held, HELD, strict=True)))
        node, peer, *_ = health["nodes"]
        large, small = ((key, shard_of(key, health["shards"])) for key in held)
        ids = int(health["cluster"], 16), health["map_version"], int(node["boot"], 16), int(peer["boot"], 16)
        target = Target(cluster.manager, node["endpoint"], cluster.secret, *ids, large, small)

        def call() -> None:
            sizes.append(sum(map(rss_bytes, pids)))
            try:
                kv.put(own, 1) if len(sizes) % 2 else kv.get(own)
            except ZkvError as error:
                errors.append(str(error))

        calm = paced(call, PER_S, calm_s)
        command = [sys.executable, "-m", "experiments.security.attackers", name, json.dumps(target)]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as attacker:
            assert attacker.stdout is not None
            try:
                attacker.stdout.readline()
                attacked = paced(call, PER_S, seconds)
                while until and until not in rejected(cluster) - before and len(attacked) < 30 * PER_S * seconds:
                    attacked += paced(call, PER_S, seconds)
                assert attacker.poll() is None, "the attacker has given up"
            finally:
                attacker.kill()
            let_in = LET_IN in attacker.stdout.read() or kv.mget(held) != HELD
    return {
        "errors": len(errors),
        "let_in": let_in,
        "map_changes": cluster.health()["map_version"] - health["map_version"],
        "calm": summary(calm),
        "attacked": summary(attacked),
        "grown_mb": round((max(sizes) - sizes[0]) / 1e6),
        "rejected": dict(rejected(cluster) - before),
    }


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """What the report says of these records."""
    attacks = records[-1]["attacks"].values()
    return {
        "attacks_count": str(len(attacks)),
        "attacks_errors": str(sum(one["errors"] for one in attacks)),
        "attacks_let_in": str(sum(one["let_in"] for one in attacks)),
        "attacks_calm": f"{max(one['calm']['p99_ms'] for one in attacks):.0f} ms",
        "attacks_p99": f"{max(one['attacked']['p99_ms'] for one in attacks):.0f} ms",
    }


@experiment(__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(ATTACKERS)))
@click.option("--seconds", default=8.0, show_default=True, help="Of each attack.")
def main(names: tuple[str, ...], seconds: float) -> None:
    attacks = {}
    for name in names or ATTACKERS:
        with LocalCluster(3, 3, secure=True) as cluster:
            one = attacks[name] = withstand(cluster, name, seconds, calm_s=seconds / 2)
        took = f"p99 {one['calm']['p99_ms']:.1f} ms before, {one['attacked']['p99_ms']:.1f} ms meanwhile"
        harm = f"{one['errors']} errors, {one['map_changes']} changes of the map{', LET IN' * one['let_in']}"
        click.echo(f"{name}: {took}; {one['grown_mb']} MB more; {harm}; rejected: {one['rejected']}")
    record("attacks", seconds=seconds, attacks=attacks)
    sys.exit(any(one["errors"] or one["map_changes"] or one["let_in"] for one in attacks.values()))


if __name__ == "__main__":
    main()
