"""Every block of code in the documentation runs as it is written, and prints what the page says. None may hang.

`pages.py` says what each kind of block is, and how a page says that one is not run. All blocks of a page run in
one shell, where possible in a network namespace of its own: so a page can use the default port, as its reader does.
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

import pytest

from tests.docs.pages import DEAD_MS, ROOT, Block, Comparison, blocks_of
from tests.process.support import environment, own_network

PAGES: Final = [
    str(path.relative_to(ROOT))
    for path in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.md")])
    if path.parent.name != "report"  # templates of docs/REPORT.md
    if "<!-- Made by " not in path.read_text(encoding="utf-8")  # from docstrings, which test_doctests.py tests
]
SLOW: Final = ("docs/operating/load-testing.md", "docs/guide/testing.md")
SETTINGS: Final = {
    "docs/guide/import-export.md": "ZKV_NODES=1",  # these pages do not depend on the size of the cluster
    "docs/guide/ordered-keys.md": "ZKV_NODES=1",
    "docs/operating/backup.md": "ZKV_DEAD_MS=2500",  # a restored copy waits so long for the original's nodes
}
KINDS: Final = {"console", "python", "pycon", "json", "ini", "text"}
LIMIT_S: Final = 60.0
"""Timeout of one command, program or session. Only what hangs takes that long."""
SETTLES_S: Final = 15.0
LOOKS: Final = re.compile(r"zkv(?:[- ]admin)? (?:status|map|events|advise)\b")
"""These commands show a state that the cluster may reach only after a while. They are repeated for up to SETTLES_S."""

WRONG: Final = """
```python
1 + 1  # 2
1 + 1  # 3
```

```pycon
>>> 2 + 2
5
```

```console
$ echo version 12345678901
version 10987654321
$ echo 1
2
```

```console
$ sleep 1000
```
"""


class Hangs(Exception):
    """A command does not end. The message has its output, with the stack of its Python."""


class Shell:
    """A bash in a new directory that links to the folders of this checkout, so that commands work as in its root."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        for path in ROOT.iterdir():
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

    def run(self, command: str) -> tuple[str, int]:
        """Run a command; returns what it prints, and its exit status."""
        assert self._bash.stdin is not None
        self._bash.stdin.write(f"eval {shlex.quote(command)} < /dev/null; printf '\\0%d\\0' $?\n".encode())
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

    def _read(self, deadline: float) -> bytes:
        """The next piece of output; empty at the deadline, or if the shell has ended."""
        assert self._bash.stdout is not None
        ready = select.select([self._bash.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]
        return os.read(self._bash.stdout.fileno(), 65536) if ready else b""

    def close(self) -> None:
        """End the shell, and a cluster that a failed page left running."""
        self._bash.communicate()
        if Path("~/.zkv/default/cluster.json").expanduser().exists():
            subprocess.run([sys.executable, "-m", "zkv.cli.launch", "stop"], env=environment(), check=False)


@pytest.mark.parametrize("page", PAGES)
def test_no_code_is_left_out(page: str) -> None:
    """All that Markdown takes for code is in blocks of a known kind. `text` blocks are not run, so have no commands."""
    text = (ROOT / page).read_text(encoding="utf-8")
    blocks = blocks_of(page)
    assert len(re.findall(r"^\s*(?:```|~~~)", text, re.MULTILINE)) == 2 * len(blocks)
    assert not re.findall(r"\n\n(?: {4}|\t).*", re.sub(r"(?ms)^```.*?^```$", "", text))
    assert {block.kind for block in blocks} <= KINDS
    assert not [place for place, kind, text, _ in blocks if kind == "text" and re.search(r"^(?:\$|>>>) ", text, re.M)]
    commands = [command for block in blocks if block.kind == "console" for _, command, _ in block.commands]
    files = [block.file for block in blocks if block.kind == "python" and block.file]
    assert not [file for file in files if not any(file in command for command in commands)], "no command runs this"


@pytest.mark.process
@pytest.mark.parametrize("page", [pytest.param(page, marks=[pytest.mark.slow] * (page in SLOW)) for page in PAGES])
def test_page(page: str, tmp_path: Path) -> None:
    blocks = [block for block in blocks_of(page) if block.kind != "text" and not block.not_run]
    if not blocks:
        return
    with closing(Shell(tmp_path / "page")) as shell:
        if page in SETTINGS:
            shell.run(f"export {SETTINGS[page]}")
        wrong = [*played(page, blocks, shell, tmp_path / "page")]
    if wrong:
        pytest.fail("\n".join(wrong), pytrace=False)


@pytest.mark.process
def test_what_is_wrong_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = str(tmp_path / "wrong.md")
    Path(page).write_text(WRONG, encoding="utf-8")
    *others, last = blocks_of(page)
    with closing(Shell(tmp_path / "page")) as shell:
        found = "".join(played(page, others, shell, tmp_path / "page"))
        assert re.findall(r"wrong\.md:(\d+: \S.*)", found) == ["4: the comment says 3, and it is 2", "15: $ echo 1"]
        assert 'wrong.md", line 8, in' in found
        monkeypatch.setattr(sys.modules[__name__], "LIMIT_S", 0.1)
        assert "wrong.md:20 hangs" in "".join(played(page, [last], shell, tmp_path / "page"))


def played(page: str, blocks: list[Block], shell: Shell, directory: Path) -> Iterator[str]:
    """Run the blocks in turn; yields what was wrong, each with its place."""
    comparison = Comparison()
    python = shlex.join([sys.executable, "-W", "error", str(ROOT / "tests" / "docs" / "pages.py"), page])
    sessions = 0
    for block in blocks:
        place = f"{page}:{block.line}"
        try:
            if block.file:
                (directory / block.file).write_text(block.text, encoding="utf-8")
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
    deadline = time.monotonic() + SETTLES_S
    while True:
        printed, _ = shell.run(command)
        if comparison.same(shown, printed) or not LOOKS.match(command) or time.monotonic() > deadline:
            return printed
        time.sleep(0.2)
