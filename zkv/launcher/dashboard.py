"""Runs `zkv-web` with a cluster, and restarts it when it exits.

The launcher owns the listening socket, so the page's address accepts connections immediately and during restarts.
`zkv-web` uses the functions here too, so that both print the same URL.
"""

from __future__ import annotations

import hmac
import signal
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from zkv.core.settings import join_endpoint
from zkv.errors import LaunchError
from zkv.launcher.backoff import Backoff
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.ports import reserve
from zkv.launcher.processes import Child, python_command
from zkv.launcher.spec import ClusterSpec

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import SecretSource

PORT: Final = 8550
"""The default port of the page."""


def derive_token(secret: SecretSource) -> str:
    """Return the access token for a member secret, or "" without a secret. Raises SettingError."""
    from zkv.runtime.transport.secret import read_secrets

    if not secret:
        return ""
    return hmac.digest(read_secrets(secret, of_member=True)[0].content, b"zkv web", "sha256").hex()[:32]


def page_url(host: str, port: int, token: str) -> str:
    """Return the URL of the page, with the access token if there is one."""
    return join_endpoint(host, port).replace("tcp", "http", 1) + "/" + f"?token={token}" * bool(token)


class Dashboard:
    """The `zkv-web` process of a cluster. `manager()` returns the current endpoints of the managers."""

    def __init__(
        self,
        spec: ClusterSpec,
        loop: Loop,
        run_dir: RunDir,
        manager: Callable[[], str],
        announce: Callable[[str], None],
    ) -> None:
        self._spec, self._loop, self._run_dir, self._manager, self._announce = spec, loop, run_dir, manager, announce
        try:
            self._listener = reserve(PORT if spec.port else 0)
        except LaunchError:
            self._listener = reserve(0)
        self._backoff = Backoff(0.5, 30.0, 30.0)
        self._child: Child | None = None
        self._address = ""
        self._start()

    def status(self) -> dict[str, object]:
        return {"address": self._address, "pid": self._child.pid if self._child and self._child.up else None}

    def _start(self) -> None:
        fd, secret = self._listener.fileno(), self._spec.secret_file
        flags = [f"--manager={self._manager()}", f"--secret={secret}", f"--listen-fd={fd}", *(self._spec.web or ())]
        self._backoff.record_start(time.monotonic())
        try:
            host, port = self._listener.getsockname()[:2]
            self._address = page_url(host, port, derive_token(secret))
            self._child = Child(
                self._loop,
                "web",
                python_command("zkv.cli.web", *flags),
                log=self._run_dir.log("web"),
                on_ready=lambda _: None,
                on_exit=lambda child: self._restart_later(child.describe_exit()),
                pass_fds=(fd,),
                environment={"ZKV_RUN_DIR": self._spec.run_dir},
            )
        except (OSError, ValueError) as error:
            self._restart_later(f"could not be started ({error})")

    def _restart_later(self, why: str) -> None:
        self._announce(f"zkv web {why}; restarting it")
        self._loop.call_later(self._backoff.delay_after_exit(time.monotonic()), self._start)

    def close(self) -> None:
        if self._child is not None:
            for number in (signal.SIGTERM, signal.SIGKILL):
                self._child.signal(number)
                self._child.wait_for_death()
        self._listener.close()
