"""Check that a file copy of a running cluster contains every write that was acknowledged before the copy began.

Threads overwrite and delete keys while the nodes compact their WALs. The data directory is copied alternately with tar
and rsync; rsync always updates its previous copy, without --delete. Each copy is checked with `zkv-admin verify`,
restored as by `zkv-launch start --restore`, and compared key by key with the acknowledged writes.

\b
    python experiments/failures/backups.py
    python experiments/failures/backups.py --copies 50

Exit status 1 if a copy was incomplete, a key was wrong, or no segment was compacted during any copy.
"""

from __future__ import annotations

import json
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Final

import click
from click.testing import CliRunner

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, progress
from zkv import Client, LocalCluster
from zkv.cli.commands.datadir import verify
from zkv.runtime.wal.segments import read_extent, segment_files

NODES: Final = 3
WRITERS: Final = 2
KEYS: Final = 300
"""Keys per writer. Half of them are rarely written, so that compaction has to move them."""
VALUE_BYTES: Final = 20_000
DELETED: Final = 0.2
"""Fraction of the operations that are deletes."""
WARM_UP_S: Final = 120.0
TOLERATED: Final = {"tar": (0, 1), "rsync": (0, 24)}
"""Exit statuses that only say that files changed or vanished during the copy."""

History = dict[str, list[int | None]]
"""Key -> the numbers that were put under it, in order; None for a delete."""


def value_of(number: int | None) -> bytes | None:
    return None if number is None else b"%d " % number + bytes(VALUE_BYTES)


class Writer(threading.Thread):
    """Puts and deletes its own keys, one at a time, and records each operation before and after it."""

    def __init__(self, manager: str, name: str, seed: int) -> None:
        super().__init__(daemon=True)
        self._manager, self._rng = manager, random.Random(seed)
        self.history: History = {f"{name}-{number}": [None] for number in range(KEYS)}
        self.acknowledged = dict.fromkeys(self.history, 0)
        """Key -> index in its history of the last acknowledged operation."""
        self.running = threading.Event()
        self.is_over = False

    def run(self) -> None:
        keys, rng, number = list(self.history), self._rng, 0
        with Client(self._manager, timeout_s=60) as kv:
            while self.running.wait() and not self.is_over:
                key = keys[number] if number < KEYS else rng.choice(keys if rng.random() < 0.02 else keys[::2])
                number += 1
                written = None if rng.random() < DELETED else number
                self.history[key].append(written)
                if written is None:
                    kv.delete(key)
                else:
                    kv.put(key, value_of(written))
                self.acknowledged[key] = len(self.history[key]) - 1


def oldest_segments(data: Path) -> int:
    """Return a sum that grows by one for each segment that a node has compacted."""
    return sum(read_extent(node).first - 1 for node in data.glob("server*"))


def take_copy(tool: str, data: Path, home: Path) -> Path:
    """Copy the data directory with this tool. Return the archive or directory."""
    target = home / ("backup.tar" if tool == "tar" else "mirror")
    words = ["tar", "-cf", target, "-C", data, "."] if tool == "tar" else ["rsync", "-a", f"{data}/", target]
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
    if done.returncode not in TOLERATED[tool]:
        raise click.ClickException(f"{tool} ended with status {done.returncode}: {done.stderr}")
    return target


def count_wrong(backup: Path, restored: Path, allowed: History) -> int:
    """Restore a copy, and return how many keys have none of their allowed values."""
    if backup.is_dir():
        shutil.copytree(backup, restored)
    else:
        restored.mkdir()
        subprocess.run(["tar", "-xf", str(backup), "-C", str(restored)], check=True)
    result = json.loads(CliRunner().invoke(verify, [str(restored), "--json"], catch_exceptions=False).stdout)
    if not result["ok"]:
        click.echo(f"the copy has faults: {result['faults']}", err=True)
        return len(allowed)
    with LocalCluster(data_dir=restored, restore=True) as cluster, cluster.client(timeout_s=30) as kv:
        found = dict(zip(allowed, kv.mget(list(allowed)), strict=True))
    return sum(found[key] not in map(value_of, numbers) for key, numbers in allowed.items())


def prune(data: Path, mirror: Path) -> None:
    """Delete all but the newest retired segments, as their expiry would, so that the copies stay small."""
    for node in data.glob("server*"):
        first = read_extent(node).first
        for directory, before in ((node, first), (mirror / node.name, first - 4)):
            for number, file in segment_files(directory).items():
                if number < before:
                    file.unlink(missing_ok=True)


@click.command(help=__doc__)
@click.option("--copies", default=10, show_default=True, type=click.IntRange(1), help="How many copies are taken.")
@click.option("--replicas", default=2, show_default=True)
@click.option("--seed", default=1, show_default=True)
@click.option("--quick", is_flag=True, help="Smoke test: two copies.")
@announced(120)
def main(copies: int, replicas: int, seed: int, quick: bool) -> None:
    copies = 2 if quick else copies
    wrong = failed = compacting = 0
    with tempfile.TemporaryDirectory(prefix="zkv-backups-") as top, progress("restoring", "copies") as show:
        home = Path(top)
        data = home / "data"
        with LocalCluster(NODES, replicas, shards=16, data_dir=data) as cluster:
            writers = [Writer(cluster.manager, f"writer{place}", seed + place) for place in range(WRITERS)]
            for writer in writers:
                writer.start()
            for number in range(copies):
                # Each copy begins just after a node has compacted a segment; the other nodes are about to.
                before, until_s = oldest_segments(data), time.monotonic() + WARM_UP_S
                prune(data, home / "mirror")
                for writer in writers:
                    writer.running.set()
                while oldest_segments(data) == before:
                    if time.monotonic() > until_s or not all(writer.is_alive() for writer in writers):
                        raise click.ClickException("the writers have failed, or no segment was compacted")
                    time.sleep(0.01)
                before = oldest_segments(data)
                floors = [dict(writer.acknowledged) for writer in writers]
                backup = take_copy(("tar", "rsync")[number % 2], data, home)
                compacting += oldest_segments(data) > before
                allowed: History = {}
                for writer, floor in zip(writers, floors, strict=True):
                    writer.running.clear()  # the restored cluster gets the processors
                    allowed |= {key: writer.history[key][first:] for key, first in floor.items()}
                count = count_wrong(backup, home / "restored", allowed)
                wrong, failed = wrong + count, failed + bool(count)
                shutil.rmtree(home / "restored")
                show(number + 1, copies)
            for writer in writers:
                writer.is_over = True
                writer.running.set()
                writer.join()
            compacted = oldest_segments(data)
    written, checked = sum(sum(writer.acknowledged.values()) for writer in writers), copies * WRITERS * KEYS
    click.echo(
        f"{copies - failed} of {copies} copies restored, {wrong} of {checked:,} keys wrong; {written:,} writes, "
        f"{compacted} segments compacted, some during {compacting} of the copies"
    )
    sys.exit(1 if failed or not (compacting or quick) else 0)


if __name__ == "__main__":
    main()
