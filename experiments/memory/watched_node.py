"""Run a storage node as `zkv-node` does, and record every garbage collector pause.

\b
    python experiments/memory/watched_node.py --pauses FILE [--default-collector] [options of zkv-node]

On SIGTERM it writes {"generations": [...], "ms": [...], "cpu_ms": [...], "keys": [...]} to FILE: for each collection,
the generation, the wall-clock time, the thread's CPU time, and the number of keys on the node. `--default-collector`
keeps CPython's collector settings.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from array import array
from pathlib import Path
from typing import Any

from zkv.cli.node import main as node_command
from zkv.runtime.node import gc_tuning, server


class Watch:
    """The pauses of this process."""

    def __init__(self) -> None:
        # Arrays, not lists of tuples, which would make work for the collector that is measured.
        self.generations, self.ms, self.cpu_ms, self.keys = array("b"), array("d"), array("d"), array("q")
        self.hosts: list[server.NodeServer] = []
        self._began_s = self._began_cpu_s = 0.0

    def note(self, phase: str, info: dict[str, int]) -> None:
        """Record the start or end of a collection."""
        if phase == "start":
            self._began_s, self._began_cpu_s = time.perf_counter(), time.thread_time()
            return
        self.cpu_ms.append(1000 * (time.thread_time() - self._began_cpu_s))
        self.ms.append(1000 * (time.perf_counter() - self._began_s))
        self.generations.append(info["generation"])
        self.keys.append(self.hosts[0].core.state.storage.store.count() if self.hosts else 0)

    def write(self, path: Path) -> None:
        """Write all pauses as JSON."""
        columns: dict[str, array[Any]] = {
            "generations": self.generations,
            "ms": self.ms,
            "cpu_ms": self.cpu_ms,
            "keys": self.keys,
        }
        path.write_text(json.dumps({name: list(column) for name, column in columns.items()}))


def main(arguments: list[str]) -> None:
    watch = Watch()
    path = Path(arguments.pop(arguments.index("--pauses") + 1))
    arguments.remove("--pauses")
    if "--default-collector" in arguments:
        arguments.remove("--default-collector")
        gc_tuning.configure = gc_tuning.collect_and_freeze = lambda: None

    class Host(server.NodeServer):
        def __init__(self, *given: Any) -> None:
            super().__init__(*given)
            watch.hosts.append(self)

    server.NodeServer = Host  # type: ignore[assignment, misc]
    gc.callbacks.append(watch.note)
    try:
        node_command(arguments)
    finally:
        gc.callbacks.remove(watch.note)
        watch.write(path)


if __name__ == "__main__":
    main(sys.argv[1:])
