"""Runs `zkv web`, `zkv gateway` and `zkv admin backup` with a cluster, and restarts them when they exit.

The launcher owns the listening sockets, so their addresses accept connections immediately and during restarts.
`zkv web` and `zkv gateway` use the functions here too, so that they print the same URLs as the launcher. The status
has neither tokens nor passwords, because it is often printed into logs.
"""

from __future__ import annotations

import hmac
import logging
import signal
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from zkv.core.backups import LAUNCHER, BackupSchedule
from zkv.core.settings import join_endpoint
from zkv.errors import LaunchError
from zkv.launcher.backoff import Backoff
from zkv.launcher.files.logfile import Announce
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.ports import local_host, reserve
from zkv.launcher.processes import Child, python_command
from zkv.launcher.spec import BACKUP, ClusterSpec
from zkv.runtime.logs.options import LogOptions

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import SecretSource

WEB_PORT: Final = 8550
GATEWAY_PORT: Final = 6379


def derive_token(secret: SecretSource) -> str:
    """Return the access token for a member secret, or "" without a secret. Raises SettingError."""
    from zkv.runtime.transport.secret import read_secrets

    if not secret:
        return ""
    return hmac.digest(read_secrets(secret, of_member=True)[0].content, b"zkv web", "sha256").hex()[:32]


def page_url(host: str, port: int) -> str:
    """Return the URL of the page, without a token."""
    return join_endpoint(host, port).replace("tcp", "http", 1) + "/"


def with_token(url: str, secret: SecretSource) -> str:
    """Return the URL of a page with the token for a member secret, if there is one. Raises SettingError."""
    token = derive_token(secret)
    address = url.partition("?")[0]
    return f"{address}?token={token}" if token else address


def gateway_url(host: str, port: int, *, has_tls: bool = False) -> str:
    """Return the URL by which Redis clients reach a gateway, without a password."""
    return join_endpoint(host, port).replace("tcp", "rediss" if has_tls else "redis", 1)


def with_password(url: str, secret: SecretSource) -> str:
    """Return the URL of a gateway with the password for a secret, if there is one. Raises SettingError.

    The password for a member secret is the shared client secret, which cannot change the cluster itself.
    """
    from zkv.runtime.transport.secret import CLIENT, MEMBER, one_line_of, read_secrets

    if not secret:
        return url
    parts = [part.for_role(CLIENT) if part.role == MEMBER else part for part in read_secrets(secret)]
    return url.replace("//", f"//{parts[0].user or 'default'}:{one_line_of(parts)}@", 1)


def reserve_usual(spec: ClusterSpec, port: int) -> socket.socket:
    """Listen on a service's usual port, or on any free one if that is in use or the manager's port is arbitrary."""
    try:
        return reserve(port if spec.port else 0, bind=spec.bind)
    except LaunchError:
        return reserve(0, bind=spec.bind)


def reserve_for_gateway(spec: ClusterSpec) -> tuple[socket.socket, str]:
    """Return the gateway's listening socket, and a warning or "". Raises LaunchError if a chosen port is in use."""
    if spec.gateway_port is not None:
        advice = "choose another with --gateway-port, or 0 for any free one"
        return reserve(spec.gateway_port, advice, bind=spec.bind), ""
    listener = reserve_usual(spec, GATEWAY_PORT)
    port = listener.getsockname()[1]
    if spec.port and port != GATEWAY_PORT:
        return listener, f"another program uses port {GATEWAY_PORT}, so it listens on {port}"
    return listener, ""


def describe_web(spec: ClusterSpec, manager: str, host: str, port: int) -> tuple[str, Sequence[str]]:
    """Return the URL and the flags of `zkv web`."""
    flags = [f"--manager={manager}", f"--secret={spec.secret_file}", *(spec.web or ())]
    if spec.is_exposed and spec.insecure:
        flags.append("--insecure")
    return page_url(local_host(host), port), flags


def describe_gateway(spec: ClusterSpec, manager: str, host: str, port: int) -> tuple[str, Sequence[str]]:
    """Return the URL and the flags of `zkv gateway`."""
    url = gateway_url(local_host(host), port)
    flags = [f"--manager={manager}", f"--bind={join_endpoint(host, port).removeprefix('tcp://')}"]
    if spec.is_exposed and spec.insecure:
        flags.append("--insecure")  # it still asks for passwords if the cluster has a secret
    chosen = {"namespace": spec.gateway_namespace, "hold": spec.gateway_hold}
    return url, flags + [f"--{name}={value}" for name, value in chosen.items() if value is not None]


class Service(ABC):
    """A process that runs beside a cluster, and is restarted when it exits."""

    def __init__(self, name: str, *, loop: Loop, run_dir: RunDir, logs: LogOptions, announce: Announce) -> None:
        self._name = name
        self._loop = loop
        self._run_dir = run_dir
        self._announce = announce
        self._environment = {"ZKV_RUN_DIR": str(run_dir.path), **logs.environment()}
        self._backoff = Backoff(0.5, 30.0, 30.0)
        self._child: Child | None = None
        self._is_stopped = False
        self._start()

    @abstractmethod
    def _command(self) -> tuple[Sequence[str], Sequence[int]]:
        """Return the command, and the descriptors that it inherits. Raises OSError or ValueError."""

    def status(self) -> dict[str, object]:
        return {"pid": self._child.pid if self._child and self._child.up else None}

    def _start(self) -> None:
        if self._is_stopped:
            return
        self._backoff.record_start(time.monotonic())
        try:
            command, descriptors = self._command()
            self._child = Child(
                self._loop,
                self._name,
                command,
                log=self._run_dir.log(self._name),
                on_ready=lambda _: None,
                on_exit=lambda child: self._restart_later(child.describe_exit()),
                pass_fds=descriptors,
                environment=self._environment,
            )
        except (OSError, ValueError) as error:
            self._restart_later(f"could not be started ({error})")

    def _restart_later(self, why: str) -> None:
        if not self._is_stopped:
            self._announce(f"zkv {self._name} {why}; restarting it", logging.WARNING)
            self._loop.call_later(self._backoff.delay_after_exit(time.monotonic()), self._start)

    def restart(self) -> None:
        """Ask the process to exit, so that another one replaces it."""
        if self._child is not None:
            self._child.terminate()

    def stop(self) -> None:
        """Ask the process to exit, and start no other."""
        self._is_stopped = True
        self.restart()

    def close(self) -> None:
        """End the process, and wait for its exit."""
        if self._child is not None:
            for number in (signal.SIGTERM, signal.SIGKILL):
                self._child.signal(number)
                self._child.wait_for_death()


class ListeningService(Service):
    """The process `zkv-NAME` of a cluster, which serves on a socket that this object owns."""

    def __init__(
        self,
        name: str,
        listener: socket.socket,
        describe: Callable[[str, int], tuple[str, Sequence[str]]],
        **context: Any,
    ) -> None:
        """`describe(host, port)` returns the URL and the flags. It is called at each start, since they may change."""
        self._listener = listener
        self._describe = describe
        self._address = ""
        super().__init__(name, **context)

    def _command(self) -> tuple[Sequence[str], Sequence[int]]:
        fd = self._listener.fileno()
        self._address, flags = self._describe(*self._listener.getsockname()[:2])
        return python_command(f"zkv.cli.{self._name}", f"--listen-fd={fd}", *flags), (fd,)

    def status(self) -> dict[str, object]:
        return {"address": self._address} | super().status()

    def close(self) -> None:
        super().close()
        self._listener.close()


class GatewayService(ListeningService):
    """The process `zkv gateway` of a cluster. Its status has the namespace, if one was chosen."""

    def __init__(self, namespace: str | None, *arguments: Any, **context: Any) -> None:
        self._namespace = namespace
        super().__init__("gateway", *arguments, **context)

    def status(self) -> dict[str, object]:
        status = super().status()
        if self._namespace:
            status["namespace"] = self._namespace
        return status


class BackupService(Service):
    """The process `zkv admin backup` of a cluster, which finds the managers through the run directory."""

    def __init__(self, schedule: BackupSchedule, secret_file: str, **context: Any) -> None:
        self._schedule = schedule
        self._secret_file = secret_file
        super().__init__(BACKUP, **context)

    def _command(self) -> tuple[Sequence[str], Sequence[int]]:
        schedule = self._schedule
        flags = [f"--name={LAUNCHER}", f"--secret={self._secret_file}", f"--backup-dir={schedule.directory}"]
        flags.append(f"--backup-every={schedule.every_s}")
        if schedule.keep is not None:
            flags.append(f"--backup-keep={schedule.keep}")
        return python_command("zkv.cli.admin", "backup", *flags), ()

    def status(self) -> dict[str, object]:
        return asdict(self._schedule) | super().status()
