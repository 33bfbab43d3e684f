"""Finds the blocks of code in pages of the documentation, runs those in Python, and compares what pages show as output.

A block is run according to its tag:

- `console`: the commands after `$ ` run in one shell for each page, and their output is compared. `…` matches anything;
  versions, pids, ports, times and sizes may differ. So may the fingerprint of a secret, but where a page repeats one,
  the output must repeat it too.
- `python`: each block is a program. A comment after an expression gives its value, optionally followed by `; ` and
  words. It can also give a bound, as in `# fewer than 110`.
- `pycon`: all blocks of a page form one session.
- `json` and `ini` blocks are parsed, and `text` blocks are not run.

A block that begins with `# NAME.py` or another file name is saved for the commands below it. Mark a block that cannot
run with `<!-- not run: reason -->`.

A page that needs a cluster begins with `zkv scratch`, and its later blocks run in the shell that this opens. That
command must end its block: if a reader pastes the block, the outer shell would run the rest, on the reader's own
cluster. `reader.py` checks that a page leaves that cluster, and the reader's directory and variables, alone.

As a program, `python pages.py PAGE [LINE]` runs the `pycon` blocks of a page as one session, or the `python` block at
that line; tracebacks name the page and its lines.
"""

from __future__ import annotations

import ast
import doctest
import io
import re
import sys
import tokenize
import types
from collections.abc import Iterator
from functools import partialmethod
from pathlib import Path
from typing import Any, Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
DEAD_MS: Final = 10_000
"""The default in the clusters of a page. A failover after a stall would change which server has a key."""

_FENCED: Final = re.compile(
    r"(?:^<!-- not run: (?P<why>.+) -->\n)?^```(?P<kind>.*)\n(?P<text>(?:.*\n)*?)^```$", re.MULTILINE
)
_NAMED: Final = re.compile(r"# ([\w-]+\.\w+)\n")
_FINGERPRINT: Final = r"(?<=secret )[0-9a-f]{8}(?= on all nodes)"
_VARIES: Final = (
    _FINGERPRINT,
    r"\b\d{10,}\b",  # versions, tokens
    r"\b[0-9a-f]{16}\b",  # boots
    r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d[.,]\d+",
    r"(?<=127\.0\.0\.1:)\d+",
    r"(?<=\(pid )\d+",
    r"(?<=map version )…?\d+",
    r"\b\d[\d.,]*(?= ?(?:ms|s|B|KiB|MiB|QPS|times|copies)(?!\w))",  # durations, sizes, rates
    r"(?<=  )\d[\d.,]*(?=\s|$)",  # figures in the columns of a table
    r"={3,}",  # separator lines of pytest
)
_PROGRESS: Final = re.compile(r"^starting: (?:\d+ nodes? (?:is|are) replaying|waiting for) .*\n?", re.MULTILINE)
"""A line of progress, which a command prints only if the machine is slow enough."""
_MOVES: Final = re.compile(r"\b(?:kill|pause|partition|add|drain)\b")
"""After one of these commands it depends on timing which server has a key."""
_RESULT: Final = re.compile(r"[^\w\s]|\d|b['\"]|(?:True|False)\b|[A-Z]\w*\(")
"""How a comment begins that gives the value of the expression before it."""
_BOUND: Final = re.compile(r"fewer than (\d+)$")


class Block(NamedTuple):
    """A fenced block of code."""

    line: int
    """The number of its first line of text, from 1."""
    kind: str
    text: str
    not_run: str | None
    """Why it is not run, where the page says so."""

    @property
    def file(self) -> str | None:
        """Its name, if it is a file that later commands use."""
        named = _NAMED.match(self.text)
        return named[1] if named else None

    @property
    def commands(self) -> Iterator[tuple[int, str, str]]:
        """Of a `console` block: the line of each command, the command, and what is shown as its output."""
        for found in re.finditer(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", self.text, re.MULTILINE):
            yield self.line + self.text.count("\n", 0, found.start()), found[1], found[2]


def blocks_of(page: str) -> list[Block]:
    """The blocks of a page, in order."""
    return blocks_in((ROOT / page).read_text(encoding="utf-8"))


def blocks_in(text: str) -> list[Block]:
    """The blocks in the text of a page, in order."""
    return [
        Block(text.count("\n", 0, found.start("text")) + 1, found["kind"], found["text"], found["why"])
        for found in _FENCED.finditer(text)
    ]


class Comparison:
    """Compares what a page shows with what was printed, in the order of the page. Ignores what differs in each run."""

    def __init__(self) -> None:
        self._moved = False
        self._fingerprints: dict[str, str] = {}
        """For each fingerprint on the page, the one that was first printed in its place."""

    def after(self, code: str) -> None:
        """Note that `code` is about to run: what is compared next comes after it."""
        self._moved = self._moved or _MOVES.search(code) is not None

    def same(self, shown: str, printed: str) -> bool:
        """Whether `printed` is what the page shows, where `…` stands for anything."""
        pieces = [re.escape(piece.strip()) for piece in self._masked(shown).split("…")]
        if not re.fullmatch(r".*".join(pieces), self._masked(printed)):
            return False
        pairs = zip(re.findall(_FINGERPRINT, shown), re.findall(_FINGERPRINT, printed), strict=False)
        return all(self._fingerprints.setdefault(example, real) == real for example, real in pairs)

    def allows(self, comment: str, value: Any) -> bool:
        """Whether the comment after an expression is true of its value, or says nothing about it."""
        if bound := _BOUND.match(comment):
            return bool(value < int(bound[1]))
        if value is None or not _RESULT.match(comment):
            return True
        return self.same(comment.split("; ")[0], repr(value))

    def _masked(self, text: str) -> str:
        text = _PROGRESS.sub("", text)
        for pattern in (*_VARIES, *([r"(?<=server)\d+"] if self._moved else [])):
            text = re.sub(pattern, "#", text, flags=re.MULTILINE)
        return " ".join(text.split())


# --- Python --------------------------------------------------------------------------------------------------------


def _main_module(path: Path) -> dict[str, Any]:
    """The names in a new module `__main__`, where pickle finds what a page defines."""
    module = types.ModuleType("__main__")
    module.__file__ = str(path)
    sys.modules["__main__"] = module
    return vars(module)


def run_program(page: str, block: Block) -> int:
    """Run a `python` block as a module of its own; returns how many comments give a wrong value."""
    path = Path(Path(page).name).absolute()
    text = "\n" * (block.line - 1) + block.text
    path.write_text(text, encoding="utf-8")  # for tracebacks, and for processes that the program starts
    comments = {
        token.start[0]: token.string.removeprefix("# ")
        for token in tokenize.generate_tokens(io.StringIO(text).readline)
        if token.type == tokenize.COMMENT
    }
    comparison = Comparison()
    wrong = 0

    def show(value: Any) -> None:
        nonlocal wrong
        line = sys._getframe(1).f_lineno
        comparison.after("\n".join(text.splitlines()[:line]))
        comment = comments.get(line, "")
        if not comparison.allows(comment, value):
            wrong += 1
            sys.stderr.write(f"{page}:{line}: the comment says {comment}, and it is {value!r}\n")

    sys.displayhook = show
    exec(compile(ast.Interactive(ast.parse(text).body), path, "single"), _main_module(path))
    return wrong


class _Checker(doctest.OutputChecker):
    comparison = Comparison()

    def check_output(self, want: str, got: str, optionflags: int) -> bool:
        return self.comparison.same(want, got)


class _Runner(doctest.DocTestRunner):
    def report_start(self, out: Any, test: doctest.DocTest, example: doctest.Example) -> None:
        """Print where the example is, in case it hangs."""
        _Checker.comparison.after(example.source)
        sys.stderr.write(f"{test.name}:{example.lineno + 1}\n")


def run_session(page: str) -> int:
    """Run all `pycon` blocks of a page; returns how many examples failed."""
    lines = [""] * (ROOT / page).read_text(encoding="utf-8").count("\n")
    for block in blocks_of(page):
        if block.kind == "pycon" and not block.not_run:
            shown = block.text.splitlines()
            lines[block.line - 1 : block.line - 1 + len(shown)] = shown
    examples = doctest.DocTestParser().get_examples("\n".join(lines) + "\n", page)
    test = doctest.DocTest(examples, {}, page, page, 0, None)
    test.globs = _main_module(ROOT / page)
    return _Runner(_Checker()).run(test, clear_globs=False).failed


if __name__ == "__main__":
    from zkv import LocalCluster

    LocalCluster.__init__ = partialmethod(LocalCluster.__init__, dead_ms=DEAD_MS)
    name, *at = sys.argv[1:]
    if at:
        sys.exit(run_program(name, next(block for block in blocks_of(name) if block.line == int(at[0]))) > 0)
    sys.exit(run_session(name) > 0)
