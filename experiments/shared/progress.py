"""Say beforehand how long an experiment takes, and show its progress as plain lines on standard error.

`announced` is all that a script needs. It prints the expected time, and then lets another process (ticker.py) print
the elapsed time every ten seconds. `step` and `progress` add to these lines what the script is doing. They do nothing
outside an announced script, for example in a test or in a spawned process.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import click
from click.core import ParameterSource

from experiments.shared import ticker

INTERVAL_S: Final = 10.0
EXPECTED_VARIABLE: Final = "BENCH_EXPECTED_S"
"""The time that bench.py expects with the options that it passes. It replaces the script's own estimate."""

Item = TypeVar("Item")
Main = Callable[..., None]


@dataclass
class _Run:
    """The script that this process is running."""

    status_fd: int
    """A temporary file that the ticker reads. Unlike a write to a pipe, a write to it wakes nobody and never waits."""
    began_s: float
    expected_s: float
    step: str = ""


_runs: list[_Run] = []
"""Holds one run while the ticker is running."""


def about(seconds: float) -> str:
    """Return a duration in words, rounded because it is an estimate."""
    if seconds < 52.5:
        return f"about {5 * max(1, round(seconds / 5))} seconds"
    if seconds < 75:
        return "about a minute"
    if seconds < 105:
        return "about a minute and a half"
    return f"about {round(seconds / 60)} minutes"


def announced(estimate: float | Callable[..., float], *, has_own_progress: bool = False) -> Callable[[Main], Main]:
    """Return a decorator for the main function of a script. It belongs below the decorators of the options.

    `estimate` is the time in seconds on two idle cores. It is either a number, which holds for the default options, or
    a function that receives the options as keyword arguments. `has_own_progress` is for a script that draws a progress
    bar, which the ticker's lines would break.
    """

    def decorate(main: Main) -> Main:
        @functools.wraps(main)
        def run(**options: Any) -> None:
            expected_s = _announce(estimate, options)
            if has_own_progress:
                main(**options)
                return
            with _ticking(expected_s):
                main(**options)

        return run

    return decorate


def _announce(estimate: float | Callable[..., float], options: dict[str, Any]) -> float:
    """Print how long the script takes. Return that time in seconds, or 0 if it does not hold for these options."""
    if given := os.environ.get(EXPECTED_VARIABLE):
        expected_s = float(given)
    elif callable(estimate):
        expected_s = estimate(**options)
    elif _has_options():
        click.echo(f"With the default options, this takes {about(estimate)} on two idle cores.", err=True)
        return 0
    else:
        expected_s = estimate
    click.echo(f"This takes {about(expected_s)} on two idle cores.", err=True)
    return expected_s


def _has_options() -> bool:
    """Return whether the command line has an optional parameter that the main function receives."""
    context = click.get_current_context()
    names = [parameter.name for parameter in context.command.params if not parameter.required]
    sources = [context.get_parameter_source(name) for name in context.params if name in names]
    return ParameterSource.COMMANDLINE in sources


@contextmanager
def _ticking(expected_s: float) -> Iterator[None]:
    with tempfile.TemporaryFile() as status:
        run = _Run(status.fileno(), time.monotonic(), expected_s)
        numbers = run.status_fd, run.began_s, expected_s, INTERVAL_S
        command = [sys.executable, "-I", "-S", ticker.__file__, *map(str, numbers)]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, pass_fds=[run.status_fd]
        ) as process:
            _runs.append(run)
            try:
                yield
            finally:
                _runs.pop()
                process.kill()  # closing its input is not enough, because a forked child may still hold the pipe


def _set_detail(detail: str) -> None:
    """Let the ticker's next line show the current step, followed by `detail`."""
    for run in _runs:
        status = "; ".join(part for part in (run.step, detail) if part)
        os.pwrite(run.status_fd, status.encode()[: ticker.STATUS_BYTES].ljust(ticker.STATUS_BYTES), 0)


def step(text: str) -> None:
    """Print that a step begins, and name it in the following lines. Call this only between measurements."""
    for run in _runs:
        run.step = text
        _set_detail("")
        click.echo(ticker.line(run.began_s, run.expected_s, text), err=True)


def steps(unit: str, items: Collection[Item]) -> Iterator[Item]:
    """Yield the items, and begin a step for each, such as "round 2 of 3". A step also names an item that is a text."""
    for number, item in enumerate(items, 1):
        position = f"{unit} {number} of {len(items)}"
        step(f"{position}: {item}" if isinstance(item, str) else position)
        yield item


@contextmanager
def progress(label: str, unit: str) -> Iterator[Callable[[int, int], None]]:
    """Yield `show(done, total)`, which sets the count in the ticker's next line.

    It prints nothing and takes a few microseconds, so it may be called while a load is running.
    """
    _set_detail(label)
    try:
        yield lambda done, total: _set_detail(f"{label}: {done:,} of {total:,} {unit}")
    finally:
        _set_detail("")
