"""Supervises a *private* cluster, which only the process that changes the number of shards can reach."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

from zkv.launcher.files.dir_lock import DirectoryLock
from zkv.launcher.files.disk_writer import Content
from zkv.launcher.local_supervisor import LocalSupervisor
from zkv.launcher.spec import NodeTraits


class PrivateSupervisor(LocalSupervisor):
    """Runs the spec's `private_nodes`, and stores no options. Its parent has checked and locked the data directory."""

    def _prepare(self, cleanup: ExitStack) -> dict[str, NodeTraits]:
        self._files.data_lock = None
        work_dir = Path(self.spec.secret).parent
        cleanup.enter_context(closing(DirectoryLock(work_dir))).take()
        cleanup.callback(self._close_port)
        self._reserve_port()
        return self.spec.private_nodes if self.spec.resumes else {}

    def _start_processes(self, previous: dict[str, NodeTraits]) -> None:
        super()._start_processes(self.spec.private_nodes)

    def _durable_files(self) -> dict[Path, Content]:
        return {}

    def _start_backups(self) -> None:
        """Leave the manager's record of the schedule as it is."""
