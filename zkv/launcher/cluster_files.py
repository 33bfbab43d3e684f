"""Keeps the locks and files of a running launcher up to date, also after they were deleted or could not be written.

`cluster.json` is written in the launcher's loop. The *durable* files, which the next start needs, are written by a
thread (`zkv.launcher.files.disk_writer`).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from zkv import __version__
from zkv.launcher.control.channel import ControlServer
from zkv.launcher.files.dir_lock import DirectoryLock
from zkv.launcher.files.disk_writer import Content, FileWriter
from zkv.launcher.files.logfile import logger
from zkv.launcher.files.rundir import FORMAT, RunDir
from zkv.launcher.nodes import Nodes
from zkv.launcher.spec import ClusterSpec, NodeTraits
from zkv.runtime.files.origin import origin_of
from zkv.runtime.system import start_time_of


class Recorded(Protocol):
    """The part of `zkv.launcher.supervisor.Supervisor` that the files describe."""

    spec: ClusterSpec
    run_dir: RunDir
    nodes: Nodes

    @property
    def phase(self) -> str: ...


class ClusterFiles:
    """The files of one cluster. Call `open` before any method but `mark_changed`."""

    def __init__(
        self,
        cluster: Recorded,
        *,
        manager_record: Callable[[], dict[str, Any] | None],
        durable_files: Callable[[], dict[Path, Content]],
    ) -> None:
        """`manager_record` returns the manager's entry in `cluster.json`. `durable_files` may raise OSError."""
        self._cluster = cluster
        self._spec = cluster.spec
        self._run_dir = cluster.run_dir
        self._manager_record = manager_record
        self._durable_files = durable_files
        self.data_lock = None if self._spec.data_dir is None else DirectoryLock(Path(self._spec.data_dir))
        """None if there is no data directory, or if another process locks it for this launcher."""
        self.members: dict[str, NodeTraits] = {}
        """The nodes of the next start, as they were before a stop began."""
        self._has_changed = False
        """Whether `cluster.json` must be written again."""
        self._is_unrecorded = False
        """Whether the last write of `cluster.json` failed."""
        self._spare_copies: dict[Path, Content] = {}
        """Copies of the secret and the placement file, if deleting the run or data directory would delete them."""
        self._last_error = ""

    def open(self) -> None:
        """Start the thread that writes the durable files."""
        self._writer = FileWriter()

    def close(self) -> None:
        """Finish the last write, and stop the thread."""
        self._writer.close()

    def mark_changed(self) -> None:
        """Make the next call of `write_changes` write the files."""
        self._has_changed = True

    def write_now(self) -> None:
        """Write `cluster.json`, and schedule the durable files to be written."""
        self.mark_changed()
        self.write_changes()

    def write_changes(self) -> None:
        """Do what `write_now` does, if anything has changed."""
        if not self._has_changed:
            return
        self._has_changed = False
        self._is_unrecorded = True
        self._save_durable_files()
        if not self._run_dir.lock.is_held:  # the directory was deleted, or belongs to another launcher
            return
        record = {
            "format": FORMAT,
            "release": __version__,
            "supervisor": {"pid": os.getpid(), "start_time": start_time_of(os.getpid())},
            "phase": self._cluster.phase,
            "replicas": self._spec.replicas,
            "secret": self._spec.secret_file,
            "data_dir": self._spec.data_dir,
            "on": self._spec.remote.on if self._spec.remote else None,
            "unkept_flags": self._spec.unkept_flags,
            "manager": self._manager_record(),
            "nodes": [node.record() for node in self._cluster.nodes.children()],
        }
        try:
            self._run_dir.write(record | {"origin": origin_of(self._run_dir.path)})
            self._is_unrecorded = False
        except OSError as error:
            self._log_error(error)

    def flush(self) -> None:
        """Wait, for a limited time, until the durable files are written."""
        self._writer.flush()

    def unsaved(self) -> dict[str, str]:
        """Return the path of each durable file whose last write has failed, with the reason."""
        return {str(path): why for path, why in self._writer.failures.items()}

    def repair(self, control: ControlServer) -> None:
        """Restore the locks, the control socket and the files that were deleted or could not be written."""
        try:
            self._run_dir.lock.take()
            control.repair()
            if self._is_unrecorded or not self._run_dir.cluster_file.exists():
                self.mark_changed()
        except OSError as error:
            self._log_error(error)
        else:
            self.repair_data_lock()
        self._save_durable_files()

    def repair_data_lock(self) -> None:
        """Lock the data directory again if it was deleted."""
        if self.data_lock is not None:
            try:
                self.data_lock.take()
            except OSError as error:
                self._log_error(error)

    def _save_durable_files(self) -> None:
        """Schedule the durable files to be written, unless this launcher has lost the lock on the directory."""
        if self._cluster.phase != "stopping":
            self.members = self._cluster.nodes.members()
        self._read_spare_copies()
        lock = self.data_lock or self._run_dir.lock
        try:
            if lock.is_held:
                self._writer.update(self._spare_copies | self._durable_files())
        except OSError as error:
            self._log_error(error)

    def _read_spare_copies(self) -> None:
        """Read the secret and the placement file again, because operators change both."""
        own_directories = [Path(directory) for directory in (self._spec.data_dir, self._spec.run_dir) if directory]
        files = [Path(file) for file in (self._spec.secret_file, self._spec.shard_map) if file]
        for file in files:
            if file.parent in own_directories:
                with suppress(OSError):
                    self._spare_copies[file] = Content(file.read_bytes(), replace=False)

    def _log_error(self, error: OSError) -> None:
        why = "another launcher has locked it" if isinstance(error, BlockingIOError) else error.strerror
        if why != self._last_error:
            self._last_error = why or ""
            logger.error(f"cannot write to the run or data directory ({why}); the launcher will retry")
