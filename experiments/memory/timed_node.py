"""Run a storage node as `zkv-node` does, and record the processor time of its long steps.

\b
    python experiments/memory/timed_node.py --steps FILE [--shard NUMBER] [options of zkv-node]

The steps of the core are timed, and so is the work between them: WAL maintenance, memory reclamation and garbage
collection. Each that takes at least a millisecond appends a `TimedStep` to FILE, as a line of JSON.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple, TextIO

from zkv.cli.node import main as node_command
from zkv.core.node.environment.events import Event
from zkv.core.node.node import Node
from zkv.core.node.storage import copies
from zkv.core.node.storage.tables import base_of, new_table
from zkv.runtime.node import gc_tuning, server
from zkv.runtime.node.resident_memory import Reclaimer
from zkv.runtime.wal.maintenance import Maintenance

RECORDED_FROM_MS: Final = 1.0
TIMED: Final[dict[str, tuple[object, str]]] = {
    "core": (Node, "step"),
    "WAL maintenance": (Maintenance, "step"),
    "memory reclamation": (Reclaimer, "step"),
    "garbage collection": (gc_tuning, "collect_and_freeze"),
}


class TimedStep(NamedTuple):
    """One step."""

    ended_s: float
    """On the monotonic clock, which all processes of a machine share."""
    cpu_ms: float
    part: str
    has_resized: bool
    """Whether Python has changed the size of the dict of the shard given by `--shard` (by default 0) in this step.
    The many small dicts of a split table are not watched."""


class Recorder:
    """Times the steps of the node in this process."""

    def __init__(self, file: TextIO, shard: int = 0) -> None:
        self._file, self._shard = file, shard
        self._copy: dict[Any, Any] = {}
        self.host: server.NodeServer | None = None

    def timed(self, part: str, work: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that calls `work` and records its time."""

        def run(*arguments: Any) -> Any:
            tables = self._tables()
            sizes, began_s = list(map(sys.getsizeof, tables)), time.thread_time()
            result = work(*arguments)
            if (cpu_ms := 1000 * (time.thread_time() - began_s)) >= RECORDED_FROM_MS:
                pairs = zip(tables, sizes, strict=True)
                has_resized = any(table and sys.getsizeof(table) != size for table, size in pairs)
                print(json.dumps(TimedStep(time.monotonic(), cpu_ms, part, has_resized)), file=self._file, flush=True)
            return result

        return run

    def new_table(self) -> dict[Any, Any]:
        """Create the dict into which defragmentation copies a shard, and watch it until it has replaced the table."""
        self._copy = new_table()
        return self._copy

    def _tables(self) -> list[object]:
        table = self.host.core.state.storage.store.tables[self._shard] if self.host is not None else {}
        if (base := base_of(table)) is self._copy:
            self._copy = {}
        return [base, self._copy]


def _take_option(arguments: list[str], name: str) -> str:
    """Remove an option from `arguments`, and return its value."""
    value = arguments.pop(arguments.index(name) + 1)
    arguments.remove(name)
    return value


def main(arguments: list[str]) -> None:
    path = Path(_take_option(arguments, "--steps"))
    shard = int(_take_option(arguments, "--shard")) if "--shard" in arguments else 0
    with path.open("a") as file:
        recorder = Recorder(file, shard)

        class Host(server.NodeServer):
            def step(self, timeout_ms: float, *given: Event) -> bool:
                recorder.host = self
                return super().step(timeout_ms, *given)

        server.NodeServer = Host  # type: ignore[misc]
        vars(copies).update(new_table=recorder.new_table)
        for part, (owner, name) in TIMED.items():
            setattr(owner, name, recorder.timed(part, getattr(owner, name)))
        node_command(arguments)


if __name__ == "__main__":
    main(sys.argv[1:])
