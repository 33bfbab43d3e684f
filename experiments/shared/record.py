"""Define the command of an experiment, and write and read its results.

Each experiment has one file in results/, which holds the current run of each configuration. A line is a JSON object
with the measurements and the command, commit, machine, versions and time. Older runs are in the git history.
"""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import click

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "results"
RECORD: Final = "--record"

_written: set[str] = set()
"""The lines that this process has recorded. They belong to one run, so they never replace each other."""


def _commit() -> str:
    command = ["git", "-C", str(ROOT), "rev-parse", "--short", "HEAD"]
    answer = subprocess.run(command, capture_output=True, text=True, check=False)
    return answer.stdout.strip() or "unknown"


def _machine() -> dict[str, Any]:
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"^model name\s*: (.+)", cpuinfo.read_text() if cpuinfo.exists() else "", re.MULTILINE)
    return {
        "cpus": os.cpu_count(),
        "system": platform.system(),
        "architecture": platform.machine(),
        "processor": model[1] if model else platform.machine(),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30),
    }


def experiment(text: str | None) -> Callable[[Callable[..., None]], click.Command]:
    """Return a decorator that makes a function the command of a script, with `text` as its help."""
    purpose = "Replace the previous run in results/. Without this option, the results are only printed."
    option = click.Option([f"{RECORD}/--no-record"], default=False, expose_value=False, help=purpose)
    return click.command(help=text, params=[option])


class Damaged(Exception):
    """A file in results/ cannot be parsed."""


def recorded(name: str) -> list[dict[str, Any]]:
    """Return the recorded lines of an experiment, oldest first. Raises Damaged."""
    file = RESULTS / f"{name}.jsonl"
    lines = []
    for number, text in enumerate(file.read_text().splitlines() if file.exists() else (), 1):
        try:
            lines.append(json.loads(text))
        except ValueError as error:
            where = f"line {number} of results/{file.name}"
            raise Damaged(f"{where} is truncated or damaged ({error}): delete it or restore it from git") from None
    return lines


def record(name: str, *, key: Sequence[str] = (), **figures: Any) -> None:
    """Save one result in the experiment's file, if the command line has --record.

    `key` names the fields that identify a configuration. The result replaces the lines of earlier runs that have the
    same values in these fields, or all of them if there is no key. A quick run replaces a full run only if it has
    found a violation.
    """
    if RECORD not in sys.argv or "--no-record" in sys.argv:
        return
    import msgpack
    import zmq

    RESULTS.mkdir(exist_ok=True)
    arguments = [word for word in sys.argv[1:] if word != RECORD]
    line = {
        "experiment": name,
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "command": " ".join(["python", str(Path(sys.argv[0]).resolve().relative_to(ROOT)), *arguments]),
        "commit": _commit(),
        "machine": _machine(),
        "versions": {
            "python": platform.python_version(),
            "pyzmq": zmq.__version__,
            "libzmq": zmq.zmq_version(),
            "msgpack": ".".join(map(str, msgpack.version)),
        },
        **figures,
    }
    _replace(name, json.loads(json.dumps(line)), key)  # the round trip makes tuples comparable with recorded lists


def _replace(name: str, line: dict[str, Any], key: Sequence[str]) -> None:
    lines = recorded(name)
    previous = [
        old
        for old in lines
        if json.dumps(old) not in _written and all(old.get(field) == line.get(field) for field in key)
    ]
    if line.get("quick") and not line.get("violations") and not all(old.get("quick") for old in previous):
        return
    _written.add(json.dumps(line))
    partial = RESULTS / f"{name}.partial"
    partial.write_text("".join(json.dumps(kept) + "\n" for kept in (*lines, line) if kept not in previous))
    partial.replace(RESULTS / f"{name}.jsonl")
