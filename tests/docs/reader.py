"""Follows pages as a reader does who has a cluster of their own: the one that the README leaves, with a further key.

That cluster stays stopped, so that it costs nothing and its files can be compared after each page. A small program
holds the ports that it would have, and records who connects. A page must also leave the working directory and the
variables as it found them. It then works in any order with the others, and a second time.
"""

from __future__ import annotations

import shlex
from contextlib import closing
from pathlib import Path
from typing import Final

from tests.docs.pages import ROOT
from tests.docs.runner import Shell, played, runnable_blocks
from tests.process.support import own_network

HOLD_PORTS: Final = """
import os, select, socket, sys

listeners = [socket.create_server(("127.0.0.1", port)) for port in (5550, 6379, 8550)]
shell = os.getppid()
if os.fork() == 0:  # the command returns once the ports are bound
    while os.path.exists(f"/proc/{shell}/cwd"):
        for listener in select.select(listeners, [], [], 0.2)[0]:
            print(listener.getsockname()[1], flush=True)
            listener.accept()[0].close()
"""
"""Listens on the usual ports of the manager, the gateway and the web page until the shell ends."""


class Reader:
    """A reader whose home directory, which must be HOME, outlasts the test. `directory` belongs to the test."""

    def __init__(self, home: Path, directory: Path) -> None:
        self._clusters = home / ".zkv"
        self._directory = directory

    def follow(self, page: str, variables: str | None = None) -> list[str]:
        """Run a page, and return what was wrong. `variables` are exported in its shell."""
        path = str(ROOT / page)
        if not (blocks := runnable_blocks(path)):
            return []
        self._create_cluster()
        stored, start, connections = self._stored(), self._directory / "page", self._directory / "connections"
        connections.touch()
        with closing(Shell(ROOT, start)) as shell:
            shell.run(f"export ZKV_DATA_DIR=~/.zkv/default/data {variables or ''}")
            if own_network():
                assert shell.run(f"python -c {shlex.quote(HOLD_PORTS)} > {shlex.quote(str(connections))}") == ("", 0)
                shell.run("export ZKV_MANAGER=tcp://127.0.0.1:5550")
            shell.run("tail --pid=$$ -f /dev/null > /dev/null 2>&1 & own_job=$!")
            exported = _exported(shell)
            saved = {Path(page).name, *(block.file for block in blocks), *(file.name for file in start.iterdir())}
            wrong = [*played(path, blocks, shell)]
            if not wrong:  # the shell has ended if a command hung
                shell.leave_scratch_shells()
            traces = {
                "changes the reader's cluster": {file for file, _ in stored ^ self._stored()},
                "connects to the reader's ports": set(connections.read_text().split()),
                "leaves files": {file.name for file in start.iterdir()} - saved,
            }
            if not wrong:
                traces["leaves variables"] = _exported(shell) - exported
                printed, status = shell.run("kill $own_job && ! wait $own_job")
                traces["kills the reader's job"] = {printed} if status else set()
                traces["ends in another directory"] = {str(shell.working_directory())} - {str(start)}
        return wrong + [f"{page}: {what}: {sorted(found)}" for what, found in traces.items() if found]

    def repeat_readme(self) -> list[str]:
        """Run the README, the only page that uses the reader's cluster, a second time. Returns what was wrong."""
        self._create_cluster()
        # After the kill in the first run, any node may be the primary of the key.
        blocks = [b._replace(text=b.text.replace("OK, server3", "OK, server…")) for b in runnable_blocks("README.md")]
        with closing(Shell(ROOT, self._directory / "page")) as shell:
            wrong = [*played("README.md", blocks, shell)]
        with closing(Shell(ROOT, self._directory / "check")) as shell:
            printed, _ = shell.run("zkv start --detach > /dev/null 2>&1 && zkv get mine --raw")
        return wrong if printed.strip() == "precious" else [*wrong, f"README.md: the reader's key is lost: {printed}"]

    def _create_cluster(self) -> None:
        """Run the README's commands, and write a key after the first of them, unless an earlier test has done that."""
        if self._clusters.exists():
            return
        block = next(block for block in runnable_blocks("README.md") if block.kind == "console")
        block = block._replace(text=block.text.replace("\n$ ", "\n$ zkv put mine precious\nOK, …\n$ ", 1))
        with closing(Shell(ROOT, self._directory / "readme")) as shell:
            wrong = [*played("README.md", [block], shell)]
        assert not wrong, "\n".join(wrong)
        assert (self._clusters / "default/data/plan.json").exists()

    def _stored(self) -> set[tuple[str, int]]:
        """Return each file and folder in `~/.zkv`, with the time of its last change."""
        return {(str(path.relative_to(self._clusters)), path.lstat().st_ctime_ns) for path in self._clusters.rglob("*")}


def _exported(shell: Shell) -> set[str]:
    return set(shell.run("env | grep -vE '^(OLD)?PWD='")[0].splitlines())
