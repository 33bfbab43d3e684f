"""Starts and stops those of the `zkv.launcher.services` that a cluster's spec asks for."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from zkv.core.backups import BackupSchedule
from zkv.launcher.files.logfile import Announce
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.ports import reserve
from zkv.launcher.services import (
    WEB_PORT,
    BackupService,
    GatewayService,
    ListeningService,
    Service,
    describe_gateway,
    describe_web,
    reserve_for_gateway,
    reserve_usual,
)
from zkv.launcher.spec import BACKUP, ClusterSpec


class ClusterServices:
    """The web page, the gateway and the automatic backups of one cluster."""

    def __init__(
        self, spec: ClusterSpec, loop: Loop, run_dir: RunDir, *, manager: Callable[[], str], announce: Announce
    ) -> None:
        """`manager` returns the current endpoints of the managers."""
        self._spec = spec
        self._manager = manager
        self._context: dict[str, Any] = {"loop": loop, "run_dir": run_dir, "logs": spec.logs, "announce": announce}
        """The arguments that every `Service` takes."""
        self._web_listener: socket.socket | None = None
        self._gateway_listener: socket.socket | None = None
        self.started: dict[str, Service] = {}
        """By the names of their processes. Read-only for other classes."""

    def reserve_ports(self, cleanup: ExitStack) -> str:
        """Hold the ports until `cleanup` closes. Return a warning about the gateway, or "". Raises LaunchError."""
        web_port = self._spec.ports.get("web_port")
        if self._spec.web is not None and web_port:
            listener = reserve(int(web_port), "choose another with --web-port", bind=self._spec.bind)
            self._web_listener = cleanup.enter_context(listener)
        if not self._spec.gateway:
            return ""
        listener, warning = reserve_for_gateway(self._spec)
        self._gateway_listener = cleanup.enter_context(listener)
        return warning

    def start_listening(self) -> None:
        """Start the web page and the gateway, if the spec has them."""
        if self._spec.web is not None:
            listener = self._web_listener or reserve_usual(self._spec, WEB_PORT)
            self.started["web"] = ListeningService(
                "web",
                listener,
                lambda host, port: describe_web(self._spec, self._manager(), host, port),
                **self._context,
            )
        if self._gateway_listener is not None:
            self.started["gateway"] = GatewayService(
                self._spec.gateway_namespace,
                self._gateway_listener,
                lambda host, port: describe_gateway(self._spec, self._manager(), host, port),
                **self._context,
            )

    def start_backups(self, schedule: BackupSchedule) -> None:
        """Start the process that makes automatic backups."""
        self.started[BACKUP] = BackupService(schedule, self._spec.secret_file, **self._context)

    def close(self) -> None:
        """End all processes, and wait for their exits."""
        for service in self.started.values():
            service.close()
