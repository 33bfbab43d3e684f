"""Compute an integral with the ranks of a Slurm job. Rank 0 adds up the parts. job.sbatch starts the cluster."""

import os

from zkv import Client

PARTS, STEPS = 60, 10_000

with Client() as kv:
    while (part := kv.incr("taken") - 1) < PARTS:  # each part goes to exactly one rank
        points = ((part + (step + 0.5) / STEPS) / PARTS for step in range(STEPS))
        kv.put(f"part:{part}", sum(4 / (1 + x * x) for x in points) / (PARTS * STEPS))
    if os.environ.get("SLURM_PROCID", "0") == "0":
        keys = [f"part:{part}" for part in range(PARTS)]
        kv.wait(keys, timeout_s=60)
        print(f"pi is {sum(kv.mget(keys)):.8f}")
