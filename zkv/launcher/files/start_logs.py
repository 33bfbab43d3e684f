"""Finds in the logs of a start the nodes that report that they lack their data."""

from __future__ import annotations

from collections.abc import Iterable

from zkv.launcher.files.log_follower import LogFollower
from zkv.launcher.files.logfile import message_of
from zkv.launcher.files.rundir import RunDir
from zkv.runtime.parent_process import INCOMPLETE_DATA, WITHOUT_DATA


class StartLogs:
    """What the nodes have logged about their data. Read it throughout a start, because the logs may be rotated."""

    def __init__(self, run_dir: RunDir) -> None:
        self._run_dir = run_dir
        self._logs: dict[str, LogFollower] = {}
        self.without_data: set[str] = set()
        """The nodes that have started without their data."""
        self.warnings: dict[str, str] = {}
        """Node -> the last line of its log that says that it lacks data."""

    def read(self, names: Iterable[str]) -> None:
        """Read the new lines in the logs of these nodes."""
        for name in names:
            log = self._logs.setdefault(name, LogFollower(self._run_dir.log(name)))
            while lines := log.read():
                for line in lines.decode(errors="replace").splitlines():
                    if WITHOUT_DATA in line:
                        self.without_data.add(name)
                    if WITHOUT_DATA in line or INCOMPLETE_DATA in line:
                        self.warnings[name] = message_of(line)

    def close(self) -> None:
        """Close the files. This may be called again."""
        for log in self._logs.values():
            log.close()
