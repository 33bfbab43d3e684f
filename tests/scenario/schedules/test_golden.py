"""Golden traces: files that list commands, each followed by the frames that it caused.

Each paragraph of a file consists of a command line, "----" and the result. After changing the protocol, regenerate the
files and review the diff:

    python -m pytest --update-golden tests/scenario/schedules/test_golden.py

The format is modelled on the testdata of etcd's raft.
"""

from __future__ import annotations

import re
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

from tests.scenario.harness import S2, T2, Ask, Bench, S, T
from tests.support.wording import updating
from zkv.core.epochs import COUNTER_BASE
from zkv.core.protocol import wire

FILES = sorted((Path(__file__).parent / "golden").glob("*.txt"))
KEYS = {"S": S, "S2": S2, "T": T, "T2": T2}
NOISE = re.compile(r"HEARTBEAT|JOIN|HELLO|WELCOME|ACCUSE|LEASE|GRANT")


class Story:
    """An interpreter that runs the commands of one file on a `Bench`."""

    def __init__(self) -> None:
        self.bench: Bench | None = None
        self.asks: list[tuple[str, Ask]] = []

    def run(self, command: str) -> list[str]:
        """Run one command, and return the lines that describe its result."""
        verb, *words = command.split()
        options: dict[str, Any] = dict(word.split("=") for word in words if "=" in word)
        places = [KEYS.get(word, word) for word in words if "=" not in word]
        if verb == "cluster":
            self.bench = Bench(**options, form=False)
            self.bench.tell(*self.bench.processes)
            return self._describe(0)
        bench = self.bench
        assert bench is not None, "the first command must be 'cluster'"
        before = len(bench.trace)
        match verb:
            case "put" | "get" | "delete" | "get_any":
                self.asks.append((command, getattr(bench, verb)(*places)))
            case "again":
                self.asks.append((command, bench.again(self.asks[-1][1], *places)))
            case "advance":
                bench.advance(float(places[0]))
            case "drop" | "hold":
                getattr(bench, verb)(*places)
            case "crash" | "heal" | "tell" | "change" | "decide":
                getattr(bench, verb)(*places, **options)
            case _:
                raise ValueError(f"unknown command: {command}")
        return self._describe(before)

    def _describe(self, since: int) -> list[str]:
        bench = self.bench
        assert bench is not None
        frames = groupby(line for line in bench.trace[since:] if not NOISE.search(line))
        counted = [(line, len(list(same))) for line, same in frames]
        lines = [line if times == 1 else f"{line} ({times} times)" for line, times in counted]
        for command, ask in self.asks[:]:
            if ask.status != "UNANSWERED":
                lines.append(f"{command}: {ask.status} {self._result(ask)}".rstrip())
                self.asks.remove((command, ask))
        lines.append(f"active: s {bench.active('s') or '-'}, t {bench.active('t') or '-'}")
        return lines

    def _result(self, ask: Ask) -> str:
        if ask.status not in ("OK", "UNMET"):
            return ""
        version = f"{wire.epoch_of(ask.version)}.{ask.version % COUNTER_BASE}"
        return f"version {version} value {ask.value!r}" if ask.results else f"version {version}"


def replay(text: str) -> str:
    """Run the commands in `text`, and return it with their current results."""
    story, paragraphs = Story(), []
    for paragraph in text.strip().split("\n\n"):
        if paragraph.startswith("#"):
            paragraphs.append(paragraph)
            continue
        command = paragraph.split("\n", 1)[0]
        paragraphs.append("\n".join([command, "----", *story.run(command)]))
    return "\n\n".join(paragraphs) + "\n"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_golden_trace(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    came = replay(text)
    if updating():
        path.write_text(came, encoding="utf-8")
    assert came == text
