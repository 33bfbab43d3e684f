"""Runs `zkv-web` beside a cluster. The launcher has its port, so the address works at once, and after each restart."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

from zkv.errors import LaunchError
from zkv.launcher.backoff import Backoff
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.ports import reserve
from zkv.launcher.processes import Child, python_command
from zkv.launcher.spec import Plan
from zkv.web import PORT


class Dashboard:
    """`manager()`: where the managers are now."""

    def __init__(
        self, plan: Plan, loop: Loop, run_dir: RunDir, manager: Callable[[], str], say: Callable[[str], None]
    ) -> None:
        self._plan, self._loop, self._run_dir, self._manager, self._say = plan, loop, run_dir, manager, say
        try:
            self._listener = reserve(PORT if plan.port else 0)
        except LaunchError:
            self._listener = reserve(0)
        self._backoff = Backoff(0.5, 30.0, 30.0)
        self._child: Child | None = None
        self._address = ""
        self._start()

    def status(self) -> dict[str, object]:
        return {"address": self._address, "pid": self._child.pid if self._child and self._child.up else None}

    def _start(self) -> None:
        from zkv.web.access import address_of, token_of

        fd, secret = self._listener.fileno(), self._plan.secret_file
        flags = [f"--manager={self._manager()}", f"--secret={secret}", f"--listen-fd={fd}", *(self._plan.web or ())]
        self._backoff.started(time.monotonic())
        try:
            host, port = self._listener.getsockname()[:2]
            self._address = address_of(host, port, token_of(secret))
            self._child = Child(
                self._loop,
                "web",
                python_command("zkv.cli.web", *flags),
                log=self._run_dir.log("web"),
                on_ready=lambda _: None,
                on_exit=lambda child: self._again(child.describe_exit()),
                pass_fds=(fd,),
                environment={"ZKV_RUN_DIR": self._plan.run_dir},
            )
        except (OSError, ValueError) as error:
            self._again(f"cannot be started ({error})")

    def _again(self, why: str) -> None:
        self._say(f"zkv-web {why}; it is started again")
        self._loop.later(self._backoff.ended(time.monotonic()), self._start)

    def close(self) -> None:
        if self._child is not None:
            for number in (signal.SIGTERM, signal.SIGKILL):
                self._child.signal(number)
                self._child.wait_for_death()
        self._listener.close()
