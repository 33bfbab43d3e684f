"""Measure the downtime of a change from one shard to 1,024 and back, beside that of an ordinary restart.

The downtime lasts from `zkv stop` until `zkv start --detach` returns. The cluster has three nodes and three replicas.
Each line of progress is printed with its time, and all keys are read after each start.

\b
    python experiments/elasticity/resharding.py
    python experiments/elasticity/resharding.py --keys 100000 --ttl 3600

Exit status 1 if a start fails or a key differs.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from zkv import Client
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.processes import child_environment, python_command

BATCH_KEYS: Final = 5000


def launch(run_dir: str, *arguments: str) -> bool:
    """Run `zkv launch`, print its progress, and return whether it has succeeded."""
    command, began_s = python_command("zkv.cli.launch", *arguments, "--run-dir", run_dir), time.monotonic()
    with subprocess.Popen(
        command, env=child_environment(), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        for line in process.stderr or ():
            click.echo(f"  {time.monotonic() - began_s:5.1f} s  {line}", nl=False, err=True)
    return process.returncode == 0


def start(run_dir: str, shards: int) -> Client:
    """Start the cluster, and return a client."""
    options = ["--nodes", "3", "--shards", str(shards), "--port", "0", "--durability", "process", "--insecure"]
    if not launch(run_dir, "start", *options, "--detach"):
        sys.exit(1)
    return Client(RunDir(Path(run_dir)).read()["manager"]["endpoint"], timeout_s=60)


def batches(keys: int, value_bytes: int) -> Iterator[dict[str, bytes]]:
    """Yield the contents of the cluster."""
    for first in range(0, keys, BATCH_KEYS):
        numbers = range(first, min(keys, first + BATCH_KEYS))
        yield {f"key:{number}": (b"%d" % number).ljust(value_bytes) for number in numbers}


@experiment(__doc__)
@click.option("--keys", default=1_000_000, show_default=True)
@click.option("--value-bytes", default=100, show_default=True)
@click.option("--ttl", type=float, help="Give every key this time to live, in seconds.")
@click.option("--quick", is_flag=True, help="Smoke test: a thousand keys.")
@announced(200)
def main(keys: int, value_bytes: int, ttl: float | None, quick: bool) -> None:
    keys, down_s = 1000 if quick else keys, {}
    with tempfile.TemporaryDirectory(prefix="zkv-resharding-") as run_dir:
        try:
            with start(run_dir, 1) as kv:
                for batch in batches(keys, value_bytes):
                    kv.mput(batch, ttl_s=ttl)
            for title, shards in (("restart with 1 shard", 1), ("1 to 1,024 shards", 1024), ("1,024 to 1 shard", 1)):
                began_s = time.monotonic()
                launch(run_dir, "stop")
                with start(run_dir, shards) as kv:
                    down_s[title] = time.monotonic() - began_s
                    click.echo(f"{title}: {keys:,} keys, down for {down_s[title]:.1f} s")
                    if any(kv.mget(list(batch)) != list(batch.values()) for batch in batches(keys, value_bytes)):
                        sys.exit("some keys differ")
        finally:
            launch(run_dir, "stop")
    if not quick:
        record("resharding", keys=keys, value_bytes=value_bytes, down_s=down_s)


if __name__ == "__main__":
    main()
