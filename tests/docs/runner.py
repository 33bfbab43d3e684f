"""Runs the pages and the example programs of a manual, which may be that of a release, with today's code.

All blocks of a page run in one shell. Where possible, the shell has a network namespace of its own, so that a page can
use fixed ports, as its reader does.
"""

from __future__ import annotations

import configparser
import json
import os
import re
import select
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from tests.docs.pages import DEAD_MS, ROOT, Block, Comparison, blocks_of
from tests.process.support import STEADY, WAIT_S, environment, own_network

LIMIT_S: Final = 60.0
"""Timeout of one command, program or session. Only what hangs takes that long."""
LOOKS: Final = re.compile(r"zkv(?:[- ]admin)? (?:status|map|events|advise)\b")
"""These commands show a state that the cluster may reach only after a while. They are repeated for up to LIMIT_S."""
OPENS_SHELL: Final = re.compile(r"zkv scratch(?!.* -- )")
SITECUSTOMIZE: Final = f"""
import sys
from functools import partialmethod

if sys.orig_argv[-1].endswith(".py"):
    from zkv import LocalCluster

    LocalCluster.__init__ = partialmethod(LocalCluster.__init__, shards=16, **{STEADY})
"""
"""Changes the defaults of an example's cluster. Few shards are quick to place and to copy after a crash."""


class Hangs(Exception):
    """A command does not end. The message has its output, with the stack of its Python."""


class Shell:
    """A bash in a new directory that links to the folders of `root`, so that commands work as they do there."""

    def __init__(self, root: Path, directory: Path) -> None:
        self._scratch = directory.with_name(f"{directory.name}-scratch")
        self._scratch.mkdir()
        directory.mkdir()
        for path in root.iterdir():
            if path.is_dir() and not path.name.startswith("."):
                (directory / path.name).symlink_to(path)
        usual = {name: text for name, text in environment().items() if not name.startswith(("PYTEST_", "COV_"))}
        usual["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), usual["PATH"]))
        usual["PYTHONFAULTHANDLER"] = "1"  # SIGABRT then prints the stack
        usual["ZKV_HEARTBEAT_MS"] = "20"  # shards move every few heartbeats: the default would take a dozen seconds
        usual["ZKV_DEAD_MS"] = str(DEAD_MS)
        self._bash = subprocess.Popen(
            [*own_network(), "bash"],
            cwd=directory,
            env=usual,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
            start_new_session=True,
        )
        self._depth = 0
        """The number of shells that `zkv scratch` has opened, each inside the last. They share one standard input."""
        # A page of a release leaves its directory behind, whereas a file that is left in TMPDIR fails the test.
        self.run(f'mktemp() {{ TMPDIR={shlex.quote(str(self._scratch))} command mktemp "$@"; }}')

    def run(self, command: str) -> tuple[str, int]:
        """Run a command; returns what it prints, and its exit status."""
        if OPENS_SHELL.match(command):
            printed, status = self._type(f"{command}\n")
            if status == 0:
                self._depth += 1
            return printed, status
        if command == "exit":
            assert self._depth, "this would close the reader's terminal"
            self._depth -= 1
            return self._type("exit\n")
        return self._type(f"eval {shlex.quote(command)} < /dev/null;")

    def leave_scratch_shells(self) -> None:
        """Return to the reader's own shell."""
        while self._depth:
            self.run("exit")

    def _type(self, command: str) -> tuple[str, int]:
        """Send a command with its terminator. The shell that reads the next command prints the status."""
        assert self._bash.stdin is not None
        self._bash.stdin.write(f"{command} printf '\\0%d\\0' $?\n".encode())
        deadline = time.monotonic() + LIMIT_S
        printed = b""
        while not (end := re.search(rb"\0(\d+)\0$", printed)):
            piece = self._read(deadline)
            if not piece:
                os.killpg(self._bash.pid, signal.SIGABRT)
                while piece := self._read(time.monotonic() + 1.0):
                    printed += piece
                raise Hangs(f"$ {command}\n{printed.decode(errors='replace')}")
            printed += piece
        return printed[: end.start()].decode(errors="replace"), int(end[1])

    def working_directory(self) -> Path:
        """The directory that the shell is in now."""
        return Path(self.run("printf '\\0%s\\0.' \"$PWD\"")[0].split("\0")[1])  # a background job may print too

    def _read(self, deadline: float) -> bytes:
        """The next piece of output; empty at the deadline, or if the shell has ended."""
        assert self._bash.stdout is not None
        ready = select.select([self._bash.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]
        return os.read(self._bash.stdout.fileno(), 65536) if ready else b""

    def close(self) -> None:
        """End the shell and the clusters that a failed page left running."""
        self._bash.communicate()
        for run_dir in (Path("~/.zkv/default").expanduser(), *self._scratch.glob("*/run")):
            if (run_dir / "cluster.json").exists():
                stop = [sys.executable, "-m", "zkv.cli.launch", "stop", f"--run-dir={run_dir}"]
                subprocess.run(stop, env=environment(), check=False)


def runnable_blocks(path: str) -> list[Block]:
    """The blocks of a page that run with it."""
    return [block for block in blocks_of(path) if block.kind != "text" and not block.not_run]


def errors_of_page(root: Path, page: str, directory: Path, variables: str | None = None) -> list[str]:
    """Run a page of the manual in `root`, and return what was wrong. `variables` are exported in its shell."""
    path = str(root / page)
    blocks = runnable_blocks(path)
    if not blocks:
        return []
    with closing(Shell(root, directory)) as shell:
        if variables:
            shell.run(f"export {variables}")
        return [*played(path, blocks, shell)]


def played(page: str, blocks: list[Block], shell: Shell) -> Iterator[str]:
    """Run the blocks in turn; yields what was wrong, each with its place."""
    comparison = Comparison()
    python = shlex.join([sys.executable, "-W", "error", str(ROOT / "tests" / "docs" / "pages.py"), page])
    sessions = 0
    for block in blocks:
        place = f"{page}:{block.line}"
        try:
            if block.file:
                (shell.working_directory() / block.file).write_text(block.text, encoding="utf-8")
            elif block.kind == "console":
                for line, command, shown in block.commands:
                    place = f"{page}:{line}"
                    comparison.after(command)
                    printed = output_of(command, shown, shell, comparison)
                    if not comparison.same(shown, printed):
                        yield f"{place}: $ {command}\n{printed}\ninstead of\n\n{shown}"
            elif block.kind in ("python", "pycon"):
                sessions += block.kind == "pycon"
                if block.kind == "python" or sessions == 1:
                    printed, status = shell.run(python if block.kind == "pycon" else f"{python} {block.line}")
                    if status:
                        yield f"{place}:\n{printed}"
            elif block.kind == "json":
                json.loads(block.text)
            elif block.kind == "ini":
                configparser.ConfigParser().read_string(block.text)
        except Hangs as error:
            yield f"{place} hangs:\n{error}"
            return
        except ValueError as error:
            yield f"{place}: {error}"


def output_of(command: str, shown: str, shell: Shell, comparison: Comparison) -> str:
    """What a command prints. One of `LOOKS` is repeated until it prints what is shown."""
    deadline = time.monotonic() + LIMIT_S
    while True:
        printed, _ = shell.run(command)
        if comparison.same(shown, printed) or not LOOKS.match(command) or time.monotonic() > deadline:
            return printed
        time.sleep(0.2)


def run_python(*arguments: str | Path, **variables: str) -> str:
    """Run Python with warnings as errors, check that it succeeds with nothing on stderr, and return its output."""
    done = subprocess.run(
        [sys.executable, "-W", "error", *arguments],
        env=environment() | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=4 * WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    return done.stdout


def run_example(program: Path, directory: Path) -> str:
    """Run an example program on a small, steady cluster, and return its output."""
    (directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
    paths = [str(directory), environment().get("PYTHONPATH")]
    return run_python(program, PYTHONPATH=os.pathsep.join(filter(None, paths)))


def run_pytest(file: Path) -> str:
    """Run an example that consists of tests, and return the output of pytest."""
    return run_python("-m", "pytest", "-q", "-p", "no:cacheprovider", file)
