"""Makes the command of an experiment, appends its results to results/, and reads them: JSON lines with the command,
commit, machine, versions and time."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "results"
NO_RECORD: Final = "--no-record"


def _commit() -> str:
    command = ["git", "-C", str(ROOT), "rev-parse", "--short", "HEAD"]
    answer = subprocess.run(command, capture_output=True, text=True, check=False)
    return answer.stdout.strip() or "unknown"


def experiment(text: str | None) -> Callable[[Callable[..., None]], click.Command]:
    """Return the decorated function is the script's command; `text` is what --help says."""
    option = click.Option(
        [f"--record/{NO_RECORD}"], default=True, expose_value=False, help="Whether figures are appended to results/."
    )
    return click.command(help=text, params=[option])


class Damaged(Exception):
    """A file of results/ cannot be read; the text says which, and where."""


def recorded(name: str) -> list[dict[str, Any]]:
    """All results of an experiment, the newest last. Raises Damaged."""
    file = RESULTS / f"{name}.jsonl"
    lines = []
    for number, text in enumerate(file.read_text().splitlines() if file.exists() else (), 1):
        try:
            lines.append(json.loads(text))
        except ValueError as error:
            where = f"line {number} of results/{file.name}"
            raise Damaged(f"{where} is cut off or damaged ({error}): delete it, or take it from git") from None
    return lines


def record(name: str, **figures: Any) -> None:
    """Append one result to the file of that name in results/, unless the command says --no-record."""
    if NO_RECORD in sys.argv:
        return
    import msgpack
    import zmq

    RESULTS.mkdir(exist_ok=True)
    line = {
        "experiment": name,
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "command": " ".join(["python", str(Path(sys.argv[0]).resolve().relative_to(ROOT)), *sys.argv[1:]]),
        "commit": _commit(),
        "machine": {"cpus": os.cpu_count(), "system": platform.system(), "architecture": platform.machine()},
        "versions": {
            "python": platform.python_version(),
            "pyzmq": zmq.__version__,
            "libzmq": zmq.zmq_version(),
            "msgpack": ".".join(map(str, msgpack.version)),
        },
        **figures,
    }
    with (RESULTS / f"{name}.jsonl").open("a") as file:
        file.write(json.dumps(line) + "\n")
