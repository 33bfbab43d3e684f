"""The temporary directory of `zkv scratch`, and the process that removes it together with its clusters.

The *remover* is a child in a session of its own, which waits for the end of a pipe. The pipe ends when the owner closes
it, and also when the owner is killed. There is therefore only one way to clean up, and Ctrl-C does not interrupt it.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from zkv.errors import LaunchError, NotRunning
from zkv.launcher.control.channel import call
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.processes import child_environment, python_command
from zkv.runtime.client.discovery import CLUSTER_FILE
from zkv.runtime.client.isolation import isolated
from zkv.runtime.system import signal_process

SCRATCH_ENV: Final = "_ZKV_SCRATCH_RUN_DIR"
"""Names the run directory of the cluster that `zkv scratch` has started, so that a restart keeps it temporary."""
_RUN_DIR: Final = "run"
_STOP_TIMEOUT_S: Final = 10.0
"""How long a cluster may take to stop before it is killed. Its data is deleted in either case."""


class ScratchDirectory(NamedTuple):
    """A directory that is removed when its owner has finished with it."""

    path: Path
    hold_fd: int
    """The write end of the remover's pipe. A child that inherits it delays the removal until it has exited."""

    @property
    def run_dir(self) -> RunDir:
        """The run directory of the scratch cluster."""
        return RunDir(self.path / _RUN_DIR)


def is_scratch_cluster(run_dir: RunDir, data_dir: str | None) -> bool:
    """Return whether a start with these directories runs the cluster of `zkv scratch`, whose data will be deleted."""
    return os.environ.get(SCRATCH_ENV) == str(run_dir.path) and data_dir in (None, str(run_dir.data))


@contextmanager
def scratch_directory() -> Iterator[ScratchDirectory]:
    """Yield a new directory, and then wait until its clusters have stopped and it is removed. Raises OSError.

    Meanwhile, this process and its children are isolated from other clusters.
    """
    path = Path(tempfile.mkdtemp(prefix="zkv-scratch-")).absolute()
    stack = ExitStack()
    try:
        isolation = stack.enter_context(isolated(str(path / _RUN_DIR), is_test=False))
        remover = subprocess.Popen(
            python_command("zkv.launcher.scratch", str(path), isolation.record),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            env=child_environment(),
            start_new_session=True,
        )
    except BaseException:
        stack.close()
        path.rmdir()
        raise
    assert remover.stdin is not None
    try:
        with stack:
            yield ScratchDirectory(path, remover.stdin.fileno())
    finally:
        remover.stdin.close()
        remover.wait()


def _stop_cluster(run_dir: RunDir) -> None:
    """Stop the cluster of a run directory, if one is running. A copy of another cluster's directory has none."""
    try:
        call(run_dir, {"do": "stop"}, until_gone=True, timeout_s=_STOP_TIMEOUT_S)
    except NotRunning:
        return
    except LaunchError:
        # A cluster.json may be anybody's file. The processes of a killed launcher exit with it.
        with suppress(LaunchError, KeyError, TypeError):
            launcher = run_dir.read()["supervisor"]
            signal_process(launcher["pid"], launcher["start_time"], signal.SIGKILL)


def _run_dirs_in(path: Path) -> list[RunDir]:
    """Return the run directories below `path`. Symbolic links are not followed: they may lead to a real cluster."""
    return [RunDir(Path(folder)) for folder, _, files in os.walk(path) if CLUSTER_FILE in files]


def main() -> None:
    """Run the remover of the directory that the first argument names. The second names the record of the isolation."""
    # A service manager sends these to all processes. The owner then exits, and the remover must still do its work.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    path = Path(sys.argv[1])
    sys.stdin.buffer.read()
    for run_dir in _run_dirs_in(path):
        _stop_cluster(run_dir)
    shutil.rmtree(sys.argv[2], ignore_errors=True)  # the owner may have been killed
    shutil.rmtree(path, ignore_errors=True)
    if path.exists():
        sys.stderr.write(f"Warning: some files in {path} could not be deleted: delete that directory yourself\n")


if __name__ == "__main__":
    main()
