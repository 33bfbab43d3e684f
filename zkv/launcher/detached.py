"""A launcher as a child process: what `zkv-launch start --detach` and `LocalCluster` start.

The child gets its plan as the first line of its standard input and answers with one line of JSON on its standard
output, once every shard is served or the start has failed. A launcher that is bound to its parent ends when its
standard input is closed or the parent has ended.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zkv.errors import LaunchError
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.processes import child_environment, python_command
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.parent_process import PARENT_PID_ENV

__all__ = ["DetachedLauncher", "main", "start_in_background"]

_REPLY_GRACE_S = 15.0
_EXIT_TIMEOUT_S = 10.0


@dataclass(slots=True)
class DetachedLauncher:
    """A running launcher."""

    process: subprocess.Popen[bytes]
    status: dict[str, Any]
    """The status after the start, as `zkv-launch status --json` prints it."""

    def close_pipes(self) -> None:
        """Close the pipes to the launcher. If it is bound to its parent it ends then, otherwise it goes on."""
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()

    def wait(self) -> None:
        """Wait until the launcher, which has been told to stop, is gone; kill it if it takes too long."""
        try:
            self.process.wait(_EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


def start_in_background(spec: ClusterSpec, say: Callable[[str], None] = lambda _: None) -> DetachedLauncher:
    """Start a launcher and return once every shard is served. Raises LaunchError; nothing is left running then."""
    process = subprocess.Popen(
        python_command("zkv.launcher.detached"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=child_environment(),
        # Detached from the terminal: neither Ctrl-C nor closing the terminal ends it.
        start_new_session=True,
    )
    launcher = DetachedLauncher(process, {})
    try:
        answer = _read_reply(process, spec, say)
    except BaseException:
        process.send_signal(signal.SIGTERM)  # it stops its children in order
        launcher.close_pipes()
        launcher.wait()
        raise
    if not answer["ok"]:
        launcher.close_pipes()
        launcher.wait()
        raise LaunchError(answer["error"], exit_status=answer["exit_status"])
    launcher.status = answer["status"]
    if not spec.bound_to_parent:
        launcher.close_pipes()
        process.returncode = 0  # it is meant to outlive this process: so Popen does not warn of it
    return launcher


def _read_reply(process: subprocess.Popen[bytes], spec: ClusterSpec, say: Callable[[str], None]) -> dict[str, Any]:
    assert process.stdin is not None
    assert process.stdout is not None
    lost = LaunchError(f"the launcher ended before it answered: look at {spec.run_dir}/launcher.log for the reason")
    try:
        process.stdin.write(spec.to_json().encode() + b"\n")
        process.stdin.flush()
    except BrokenPipeError:
        raise lost from None
    # A launcher whose nodes read their data takes as long as they do, and answers in any case.
    limit_s = spec.start_timeout_s + _REPLY_GRACE_S if spec.data_dir is None else None
    with selectors.DefaultSelector() as selector:  # select() fails for descriptors above 1023
        selector.register(process.stdout, selectors.EVENT_READ)
        readable = selector.select(limit_s)
    for line in process.stdout if readable else ():
        answer: dict[str, Any] = json.loads(line)
        if "says" not in answer:
            return answer
        say(answer["says"])  # what it waits for
    raise lost


def main() -> None:
    """Run a launcher, as the child process described above."""
    from zkv.launcher.supervisor import create_supervisor

    spec = ClusterSpec.from_json(sys.stdin.readline())

    def answer(ok: bool, **rest: Any) -> None:
        try:
            os.write(sys.stdout.fileno(), json.dumps({"ok": ok, **rest}).encode() + b"\n")
        except BrokenPipeError:
            pass  # the parent has ended; a launcher that is bound to it notices that by itself

    def say(line: str) -> None:
        if spec.remote is not None and supervisor.phase == "starting":
            answer(True, says=line)

    supervisor = create_supervisor(spec, on_ready=lambda status: answer(True, status=status), say=say)
    try:
        if spec.bound_to_parent:
            supervisor.run(parent_fd=sys.stdin.fileno(), parent_pid=int(os.environ[PARENT_PID_ENV]))
        else:
            supervisor.run()
        answer(False, error="it was stopped before it was ready", exit_status=3)  # if somebody still waits
    except LaunchError as error:
        answer(False, error=str(error), exit_status=error.exit_status)
        sys.exit(error.exit_status)
    except Exception as error:  # noqa: BLE001  # a mistake of ours must be found in the log, not lost with stderr
        with suppress(OSError), RunDir(Path(spec.run_dir)).log("launcher").open("a", encoding="utf-8") as log:
            traceback.print_exc(file=log)
        answer(False, error=f"a mistake in zkv: {type(error).__name__}: {error}", exit_status=70)
        sys.exit(70)
    finally:
        if spec.ephemeral and supervisor.orphaned:
            RunDir(Path(spec.run_dir)).remove()


if __name__ == "__main__":
    main()
