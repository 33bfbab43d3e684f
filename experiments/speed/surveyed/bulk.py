"""Time the commands that work on all keys. Each run is a new process, as it is for a user."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from experiments.shared.record import ROOT
from experiments.speed.everyday.workloads import VALUE
from zkv import Client

NAMESPACE: Final = "bulk"
KEYS_PER_ITEM: Final = {"values": 50, "hashes": 5}
"""For each kind of data, the number of keys divided by the size of the survey's inputs."""
FIELDS: Final = dict.fromkeys(("name", "street", "city", "phone", "email"), "x" * 20)
REDIS_PROGRAM: Final = Path(__file__).with_name("redis_bulk.py")
COMMANDS: Final = {
    "scan": "scan key:",
    "export": "export {file} --yes",
    "dump": "admin dump {file} --yes",
    "flush": "flush key: --yes",
    "import": "import {file} --format jsonl",
    "load": "admin load {file}",
}
ORDER: Final = ("scan", "export", "dump", "flush", "import", "flush", "load", "flush")
"""Each command finds the keys or the file that it needs, and the last one leaves the stores empty."""
FILES: Final = {"export": "lines", "import": "lines", "dump": "dump", "load": "dump"}


def fill(kv: Client, link: Any, kind: str, count: int) -> None:
    """Store the same keys in both stores, and remove everything else from Redis."""
    keys = [f"key:{number}" for number in range(count)]
    theirs = link.pipeline(transaction=False).flushall()
    if kind == "values":
        values: dict[Any, str] = dict.fromkeys(keys, VALUE.decode())
        kv.mput(values)
        theirs.mset(values)
    else:
        with kv.pipeline() as ours:
            for key in keys:
                ours.hash(key).update(FIELDS)
                theirs.hset(key, mapping=FIELDS)
    theirs.wait(2, 0).execute()


def _run(*words: str) -> float:
    began_s = time.perf_counter()
    done = subprocess.run(
        [sys.executable, *words], cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, check=False
    )
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)} has failed: {done.stderr.decode()}")
    return time.perf_counter() - began_s


def measure(manager: str, redis_port: int, directory: Path, kind: str) -> Iterator[tuple[str, float, float]]:
    """Yield each command with its seconds on zkv and on Redis. The stores must have been filled."""
    for position, command in enumerate(ORDER):
        file = directory / FILES.get(command, "unused")
        words = [word.format(file=file) for word in COMMANDS[command].split()]
        ours_s = _run("-m", "zkv", *words, f"--manager={manager}", f"--namespace={NAMESPACE}")
        theirs_s = _run("-P", str(REDIS_PROGRAM), str(redis_port), command, f"{file}.redis", kind)
        if command not in ORDER[:position]:
            yield command, ours_s, theirs_s
