"""Run a well-behaved client while one of `attackers.py` runs against its local cluster."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

from tests.support.attackers import LET_IN, Target
from tests.support.measuring import paced, rss_bytes
from zkv import LocalCluster, ZkvError
from zkv.core.shardmap import shard_of

ROOT: Final = Path(__file__).resolve().parents[2]
PER_S: Final = 200
HELD: Final = [bytes(2**20), "honest"]


def rejected(cluster: LocalCluster) -> Counter[str]:
    """Return the rejection counters of all processes, summed by kind."""
    health = cluster.health()
    return sum((Counter(process["rejected"]) for process in (health, *health["nodes"])), Counter())


def run_attack(
    cluster: LocalCluster, name: str, seconds: float, *, until: str = "", is_direct: bool = False
) -> dict[str, Any]:
    """Run one attack and return its effect. With `until`, extend it up to 30-fold until that kind of rejection is
    counted.
    """
    health, processes, before = cluster.health(), cluster.status(), rejected(cluster)
    pids = processes["manager"]["pid"], processes["nodes"][0]["pid"]
    errors, sizes = [], []
    with cluster.client(timeout_s=30) as kv:
        own, *held = islice((key for key in map(str, count()) if kv.locate(key) == "server1"), 3)
        kv.mput(dict(zip(held, HELD, strict=True)))
        node, peer, *_ = health["nodes"]
        large, small = ((key, shard_of(key, health["shards"])) for key in held)
        ids = int(health["cluster"], 16), health["map_version"], int(node["boot"], 16), int(peer["boot"], 16)
        target = Target(cluster.manager, node["endpoint"], cluster.secret, *ids, large, small, is_direct)

        def call() -> None:
            sizes.append(sum(map(rss_bytes, pids)))
            try:
                kv.put(own, 1) if len(sizes) % 2 else kv.get(own)
            except ZkvError as error:
                errors.append(str(error))

        call()  # records the memory before the attack
        command = [sys.executable, "-m", "tests.support.attackers", name, json.dumps(target)]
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
        "grown_mb": round((max(sizes) - sizes[0]) / 1e6),
        "rejected": dict(rejected(cluster) - before),
    }
