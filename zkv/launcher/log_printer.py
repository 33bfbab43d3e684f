"""Copies the logs of a cluster's processes to standard output, for `zkv start --print-logs`.

A thread reads the log files, which are therefore the buffer. If standard output stalls, only that thread waits.
"""

from __future__ import annotations

import json
import os
import select
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from zkv.core.text import escape_controls
from zkv.launcher.files.log_follower import LogFollower
from zkv.launcher.files.logfile import logger
from zkv.launcher.files.rundir import RunDir
from zkv.runtime.logs.lines import json_line, json_message
from zkv.runtime.logs.options import LogOptions

_LAUNCHER: Final = "launcher"
_POLL_S: Final = 0.1
_LAST_LINES_S: Final = 2.0
"""How long the launcher's exit waits for the last lines to be printed."""
_MESSAGE_LIMIT: Final = 1000


class LogPrinter:
    """Prints each line with the name of its process."""

    def __init__(self, run_dir: RunDir, options: LogOptions) -> None:
        self._run_dir = run_dir
        self._options = options
        self._logs: dict[str, LogFollower] = {}
        """The launcher's thread replaces the dict as a whole."""
        self._messages: deque[str] = deque(maxlen=_MESSAGE_LIMIT)
        self._is_ending = threading.Event()

    def follow(self, names: Iterable[str]) -> None:
        """Print the logs of these processes too, from their first lines."""
        added = {name: LogFollower(self._run_dir.log(name)) for name in names if name not in self._logs}
        if added:
            self._logs = self._logs | added

    def say(self, text: str) -> None:
        """Print a message of the command between the lines of the logs. Does not block."""
        if self._options.is_json:
            level = "WARNING" if text.startswith("Warning: ") else "INFO"
            text = self._label(_LAUNCHER, json_line("zkv.cli", level, text.removeprefix("Warning: ")))
        self._messages.append(text)

    @contextmanager
    def printing(self) -> Iterator[None]:
        """Print until the end of the block. The logs of the last start must have been put aside."""
        self.follow([_LAUNCHER])
        thread = threading.Thread(target=self._run, name="log-printer", daemon=True)
        thread.start()
        logger.propagate = False  # otherwise the launcher would also write its records to stderr, which may stall too
        try:
            yield
        finally:
            self._is_ending.set()
            thread.join(_LAST_LINES_S)

    def _run(self) -> None:
        with suppress(OSError):  # standard output is closed, and the files still get every line
            while not self._is_ending.wait(_POLL_S):
                self._print_new_lines()
            self._print_new_lines()
            for name, log in self._logs.items():
                self._print(name, log.read_unfinished())
        for log in self._logs.values():
            log.close()

    def _print_new_lines(self) -> None:
        has_more = True
        while has_more:
            has_more = False
            for name, log in self._logs.items():
                lines = log.read()
                if lines:
                    self._print(name, lines)
                    has_more = True
            while self._messages:
                _write_line(self._messages.popleft())

    def _print(self, name: str, lines: bytes) -> None:
        for line in lines.splitlines():
            _write_line(self._label(name, line.decode(errors="backslashreplace")))

    def _label(self, name: str, line: str) -> str:
        if not self._options.is_json:
            return f"{name:<8} | {line}"
        if json_message(line) is None:  # the output of a crash
            return json.dumps(json.loads(json_line("stderr", "ERROR", line)) | {"pid": None, "process": name})
        return json.dumps(json.loads(line) | {"process": name})


def _write_line(line: str) -> None:
    """Write to the descriptor, because the interpreter could not exit while this thread held the lock of the stream."""
    if sys.stdout is None:
        return
    fd = sys.stdout.fileno()
    data = f"{escape_controls(line)}\n".encode(sys.stdout.encoding, "backslashreplace")
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            select.select([], [fd], [], _POLL_S)
