"""Check that a careless application neither hangs nor leaks while its cluster fails and restarts.

Several processes abandon clients in reference cycles, threads and event loops; they fork, cancel calls, are
interrupted, run out of file descriptors, and hold locks and watches. Meanwhile the cluster is stopped and restarted,
and loses nodes and its manager. Each action must soon succeed or raise one of zkv's errors, and must leak no descriptor
or thread. Each program must be able to exit with clients still open.

\b
    python experiments/soak/endurance.py                 half an hour, with three programs at a time
    python experiments/soak/endurance.py --minutes 1 --seed 7

Exit status 1 on a hang, a leak or an unexpected exception, which is printed with its seed.
"""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from tests.support.processes import free_ports
from zkv import LocalCluster, ZkvError

APPLICATION: Final = Path(__file__).with_name("endurance_application.py")
HANG_S: Final = 45.0
"""A program that prints nothing for this long is considered hung. Its actions are much shorter, even under load."""
LIFE_S: Final = (5.0, 40.0)
"""Shortest and longest time for which a program runs."""


class Program:
    """A running application, and what it has printed."""

    def __init__(self, manager: str, seed: int, life_s: float) -> None:
        self.seed = seed
        self._process = subprocess.Popen(
            [sys.executable, "-X", "faulthandler", str(APPLICATION), manager, str(seed), str(life_s)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.heard_s = time.monotonic()
        self.said: list[dict[str, Any]] = []
        self._errors: list[str] = []
        self._readers = [threading.Thread(target=read, daemon=True) for read in (self._listen, self._listen_to_errors)]
        for reader in self._readers:
            reader.start()

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.heard_s = time.monotonic()
            self.said.append(json.loads(line))

    def _listen_to_errors(self) -> None:
        assert self._process.stderr is not None
        self._errors.extend(self._process.stderr)

    def trouble(self) -> str | None:
        """Return a description of the program's failure, "" if it exited cleanly, or None while it is running."""
        status = self._process.poll()
        if status is None:
            if time.monotonic() - self.heard_s < HANG_S:
                return None
            self._process.send_signal(signal.SIGABRT)  # faulthandler prints where it hangs
            self._process.wait()
        for reader in self._readers:
            reader.join(5.0)
        doing = self.said[-1] if self.said else "nothing yet"
        if status is None:
            return f"hung after {doing}:\n{''.join(self._errors[-60:])}"
        return f"exit status {status} after {doing}:\n{''.join(self._errors[-30:])}" if status or self._errors else ""

    def kill(self) -> None:
        """Kill the program, at the end of the experiment."""
        self._process.kill()
        self._process.wait()


def live(minutes: float, programs: int, rng: random.Random) -> tuple[Counter[str], list[str], float]:
    """Run programs while the cluster is disturbed. Return (how often each thing happened, what was wrong, the duration
    of the slowest action in seconds)."""
    counts: Counter[str] = Counter()
    wrong: list[str] = []
    slowest_s = 0.0
    (port,) = free_ports(1)
    end_s = time.monotonic() + 60 * minutes
    running: list[Program] = []
    with ExitStack() as stack:
        cluster: LocalCluster | None = None
        change_s = 0.0
        while time.monotonic() < end_s and not wrong:
            if time.monotonic() >= change_s:
                cluster = _change(cluster, port, rng, counts, stack)
                change_s = time.monotonic() + rng.uniform(0.5, 12.0)
            while len(running) < programs:
                running.append(Program(f"tcp://127.0.0.1:{port}", rng.getrandbits(32), rng.uniform(*LIFE_S)))
            for program in list(running):
                trouble = program.trouble()
                if trouble is None:
                    continue
                running.remove(program)
                counts["programs"] += 1
                for said in program.said:
                    counts[f"{said['did']}: {said['outcome']}"] += 1
                    slowest_s = max(slowest_s, said["seconds"])
                if trouble:
                    wrong.append(f"program {program.seed}: {trouble}")
            time.sleep(0.05)
        for program in running:
            program.kill()
    return counts, wrong, slowest_s


def _change(
    cluster: LocalCluster | None, port: int, rng: random.Random, counts: Counter[str], stack: ExitStack
) -> LocalCluster | None:
    """Start, stop or disturb the cluster. Return the cluster, or None if it was stopped."""
    if cluster is None:
        counts["clusters started"] += 1
        return stack.enter_context(LocalCluster(nodes=3, replicas=2, shards=64, port=port, respawn=True))
    what = rng.choice(("stop", "kill", "kill", "pause", "manager", "nothing"))
    try:
        if what == "stop":
            cluster.close()
            counts["clusters stopped"] += 1
            return None
        if what == "kill":
            cluster.kill(rng.choice([node["name"] for node in cluster.status()["nodes"] if node["up"]]))
        elif what == "pause":
            name = rng.choice([node["name"] for node in cluster.status()["nodes"] if node["up"]])
            cluster.pause(name)
            time.sleep(rng.uniform(0.1, 2.0))
            cluster.resume(name)
        elif what == "manager":
            cluster.kill("manager")
        counts[f"cluster: {what}"] += 1
    except ZkvError:
        pass  # the node or the manager was being replaced
    return cluster


@click.command(help=__doc__)
@click.option("--minutes", default=30.0, show_default=True)
@click.option("--programs", default=3, show_default=True, help="Concurrent programs.")
@click.option("--seed", default=1, show_default=True)
@announced(lambda minutes, **_: 60 * minutes + 20)
def main(minutes: float, programs: int, seed: int) -> None:
    counts, wrong, slowest_s = live(minutes, programs, random.Random(seed))
    for name, count in sorted(counts.items()):
        click.echo(f"{count:8,}  {name}")
    click.echo(f"{minutes:g} minutes, seed {seed}: slowest {slowest_s:.1f} s, {len(wrong)} wrong")
    for text in wrong:
        click.echo(text, err=True)
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    main()
