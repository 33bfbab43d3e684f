"""Check that acknowledged writes survive when all processes are killed at once under load.

The launcher, the manager and the nodes receive SIGKILL together while threads put increasing numbers under their keys.
A new cluster then starts on the same data directory, and every key must have the last acknowledged number or a later
one.

\b
    python experiments/failures/stops.py
    python experiments/failures/stops.py --stops 200

Exit status 1 if an acknowledged write was lost.
"""

from __future__ import annotations

import os
import random
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, progress
from tests.support.measuring import summary
from zkv import Client, LocalCluster, ZkvError

NODES: Final = 3
WRITERS: Final = 4
KEYS: Final = 50
"""Keys per writer."""
LOADED_S: Final = (0.1, 0.6)
"""Range of the time for which the writers run before the kill."""


class Writer(threading.Thread):
    """Puts growing numbers under its keys, and remembers the last that was acknowledged for each."""

    def __init__(self, manager: str, name: str, known: dict[str, int]) -> None:
        super().__init__()
        self._manager = manager
        self._name = name
        self._known = known
        self.written = 0

    def run(self) -> None:
        number = max(self._known.values(), default=0)
        with Client(self._manager, timeout_s=0.5) as kv:
            while True:
                number += 1
                key = f"{self._name}-{number % KEYS}"
                try:
                    kv.put(key, number)
                except ZkvError:
                    return  # the cluster has been killed
                self._known[key] = number
                self.written += 1


@click.command(help=__doc__)
@click.option("--stops", default=20, show_default=True, help="How often everything is killed.")
@click.option("--replicas", default=2, show_default=True)
@click.option("--seed", default=1, show_default=True)
@click.option("--quick", is_flag=True, help="Smoke test: two stops.")
@announced(60)
def main(stops: int, replicas: int, seed: int, quick: bool) -> None:
    stops, rng = 2 if quick else stops, random.Random(seed)
    known: dict[str, int] = {}
    lost, written, back_ms = 0, 0, []
    with tempfile.TemporaryDirectory(prefix="zkv-stops-") as home, progress("killing", "clusters") as show:
        for number in range(stops + 1):
            began_s = time.monotonic()
            with LocalCluster(NODES, replicas, shards=64, data_dir=home) as cluster, cluster.client() as kv:
                back_ms.append(1000 * (time.monotonic() - began_s))
                found = dict(zip(known, kv.mget(list(known)), strict=True))
                missing = {key: (last, found[key]) for key, last in known.items() if (found[key] or 0) < last}
                if missing:
                    click.echo(f"lost after stop {number} (acknowledged, found): {missing}", err=True)
                lost += len(missing)
                if number == stops:
                    break
                writers = [Writer(cluster.manager, f"writer{place}", known) for place in range(WRITERS)]
                for writer in writers:
                    writer.start()
                time.sleep(rng.uniform(*LOADED_S))  # a measurement interval, not a wait for a condition
                status = cluster.status()
                for pid in (cluster.launcher_pid, status["manager"]["pid"], *(node["pid"] for node in status["nodes"])):
                    os.kill(pid, signal.SIGKILL)
                for writer in writers:
                    writer.join()
                written += sum(writer.written for writer in writers)
            show(number + 1, stops)
    back = summary(back_ms[1:])
    click.echo(f"{stops} full stops, {written:,} writes acknowledged, {lost} lost; served again after {back}")
    sys.exit(1 if lost else 0)


if __name__ == "__main__":
    main()
