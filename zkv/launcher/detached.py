"""Runs a launcher as a child process, for `zkv start --detach` and `LocalCluster`.

The child reads its spec from the first line of its standard input. It replies with one line of JSON on its standard
output, once every shard is served or the start has failed. A launcher that is bound to its parent exits when its
standard input is closed or the parent exits.

Other lines of JSON may precede the reply: with the field "progress" during a long start, and with the field "says" for
the events of a remote cluster.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from zkv._startup import own_process, quick_imports
from zkv.errors import LaunchError
from zkv.launcher.files.logfile import logger, logging_to
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.processes import child_environment, python_command, wait_for_exit
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.client.discovery import pids_in
from zkv.runtime.deadlines import Deadline
from zkv.runtime.parent_process import PARENT_PID_ENV
from zkv.runtime.system import anonymous_file

__all__ = ["DetachedLauncher", "main", "start_in_background"]

_REPLY_GRACE_S = 15.0
_EXIT_TIMEOUT_S = 10.0
_ERROR_BYTES = 4096


@dataclass(slots=True)
class DetachedLauncher:
    """A launcher that runs as a child of this process."""

    process: subprocess.Popen[bytes]
    run_dir: str
    status: dict[str, Any]
    """The status after the start, as `zkv launch status --json` prints it."""

    def close_pipes(self) -> None:
        """Close the pipes to the launcher. This makes it exit if it is bound to its parent."""
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                with suppress(BrokenPipeError):  # the launcher has exited before it read its spec
                    pipe.close()

    def wait(self) -> None:
        """Wait for a launcher that has been told to stop, and kill it if it does not exit in time."""
        if not wait_for_exit(self.process, self.deadline(_EXIT_TIMEOUT_S)):
            self.process.kill()
            self.process.wait()

    def deadline(self, limit_s: float) -> Deadline:
        """Return the deadline of a wait for the launcher, which need not have recorded itself in its directory."""
        return Deadline(limit_s, lambda: [self.process.pid, *pids_in(self.run_dir)])


def start_in_background(
    spec: ClusterSpec,
    announce: Callable[[str], None] = lambda _: None,
    on_progress: Callable[[str], None] = lambda _: None,
) -> DetachedLauncher:
    """Start a launcher and return once every shard is served. Raises LaunchError, leaving nothing running."""
    with anonymous_file() as first_errors:
        process = _start_process(first_errors)
        launcher = DetachedLauncher(process, spec.run_dir, {})
        try:
            reply = _read_reply(launcher, spec, announce, on_progress)
            if reply is None:
                raise LaunchError(f"the launcher exited before it replied: {_reason(first_errors, spec)}")
        except BaseException:
            process.send_signal(signal.SIGTERM)  # the launcher then shuts down its children
            launcher.close_pipes()
            launcher.wait()
            raise
    if not reply["ok"]:
        launcher.close_pipes()
        launcher.wait()
        raise LaunchError(reply["error"], exit_status=reply["exit_status"])
    launcher.status = reply["status"]
    if not spec.bound_to_parent:
        launcher.close_pipes()
        process.returncode = 0  # it is meant to outlive this process; this suppresses Popen's warning
    return launcher


def _start_process(errors: IO[bytes]) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(
            python_command("zkv.launcher.detached"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            env=child_environment(),
            # Detach from the terminal, so that neither Ctrl-C nor closing the terminal stops the launcher.
            start_new_session=True,
        )
    except OSError as error:
        raise LaunchError(f"cannot start the launcher: {error}") from None


def _reason(errors: IO[bytes], spec: ClusterSpec) -> str:
    """Return the last error that a launcher has printed before it had a log, and the place of that log."""
    start = max(0, os.fstat(errors.fileno()).st_size - _ERROR_BYTES)
    lines = os.pread(errors.fileno(), _ERROR_BYTES, start).decode(errors="replace").strip().splitlines()
    log = f"{spec.run_dir}/launcher.log"
    return f"{lines[-1]} (see also {log}, if it exists)" if lines else f"see {log} for the reason"


def _read_reply(
    launcher: DetachedLauncher, spec: ClusterSpec, announce: Callable[[str], None], on_progress: Callable[[str], None]
) -> dict[str, Any] | None:
    process = launcher.process
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(spec.to_json().encode() + b"\n")
        process.stdin.flush()
    except BrokenPipeError:
        return None
    # Replaying stored data can take any time, even with a timeout. The launcher always replies eventually.
    if spec.start_timeout_s is not None and not spec.data_dir:
        deadline = launcher.deadline(spec.start_timeout_s + _REPLY_GRACE_S)
        with selectors.DefaultSelector() as selector:  # select() fails for descriptors above 1023
            selector.register(process.stdout, selectors.EVENT_READ)
            if not any(selector.select(wait_s) for wait_s in deadline.waits_s()):
                return None
    for line in process.stdout:
        reply: dict[str, Any] = json.loads(line)
        if "says" in reply:
            announce(reply["says"])
        elif "progress" in reply:
            on_progress(reply["progress"])
        else:
            return reply
    return None


def _discard_stderr() -> None:
    """Stop writing to the parent's file for the first errors, which may be in memory."""
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 2)


def main() -> None:
    """Run a launcher as the child process that the module docstring describes."""
    own_process()
    with quick_imports():
        from zkv.launcher.factory import create_supervisor

    spec = ClusterSpec.from_json(sys.stdin.readline())

    def send_reply(ok: bool, **rest: Any) -> None:
        try:
            os.write(sys.stdout.fileno(), json.dumps({"ok": ok, **rest}).encode() + b"\n")
        except BrokenPipeError:
            pass  # the parent has exited; a launcher that is bound to it detects that separately

    def announce(line: str) -> None:
        if spec.remote is not None and supervisor.phase == "starting":
            send_reply(True, says=line)

    with quick_imports():
        supervisor = create_supervisor(spec, on_ready=lambda status: send_reply(True, status=status), say=announce)
    _discard_stderr()
    try:
        if spec.bound_to_parent:
            supervisor.run(parent_fd=sys.stdin.fileno(), parent_pid=int(os.environ[PARENT_PID_ENV]))
        else:
            supervisor.run(on_progress=lambda line: send_reply(True, progress=line))
        # The parent may still be waiting for its reply.
        send_reply(False, error="the launcher was stopped before it was ready", exit_status=3)
    except LaunchError as error:
        send_reply(False, error=str(error), exit_status=error.exit_status)
        sys.exit(error.exit_status)
    except Exception as error:  # noqa: BLE001  # stderr is discarded, so write the traceback to the log
        with logging_to(RunDir(Path(spec.run_dir)).log("launcher"), spec.logs):
            logger.exception("internal error")
        send_reply(False, error=f"internal error in zkv: {type(error).__name__}: {error}", exit_status=70)
        sys.exit(70)
    finally:
        if spec.ephemeral and supervisor.orphaned:
            RunDir(Path(spec.run_dir)).remove()


if __name__ == "__main__":
    main()
