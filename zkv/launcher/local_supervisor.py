"""Supervises a cluster on this machine. All processes are children of the launcher, and listen on one address.

The launcher keeps the manager's port open, and restarts the manager on it with its state.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from zkv.core.settings import join_endpoint, split_endpoint
from zkv.errors import LaunchError, ZkvError
from zkv.launcher.backoff import Backoff
from zkv.launcher.control.channel import ControlReply
from zkv.launcher.files.datadir import open_data_dir, spec_files
from zkv.launcher.files.disk_writer import Content
from zkv.launcher.files.last_start import check_not_missing, record_of_start
from zkv.launcher.files.logfile import last_line, logger
from zkv.launcher.files.switch import discard_replaced
from zkv.launcher.fixed_ports import OF_NODES, port_flags
from zkv.launcher.ports import local_host, reserve
from zkv.launcher.processes import Child, Process, python_command
from zkv.launcher.spec import MANAGER, ClusterSpec, NodeTraits
from zkv.launcher.supervisor import Supervisor
from zkv.runtime.client.isolation import allow
from zkv.runtime.parent_process import BOOT_ID_ENV, random_id

# A manager that exits sooner than this after its start is restarted with backoff, any other one immediately.
_STEADY_S: Final = 5.0
_BACKOFF_S: Final = 0.1
_BACKOFF_MAX_S: Final = 2.0


class LocalSupervisor(Supervisor):
    """Runs one manager and all nodes as child processes."""

    def __init__(self, spec: ClusterSpec, **callbacks: Any) -> None:
        super().__init__(spec, **callbacks)
        self._manager: Child | None = None
        self._listener: socket.socket | None = None
        """The manager's listening socket. None before the start, and while a dead manager awaits `restart_manager`."""
        self._bound_host = ""
        """The address on which the manager and the nodes listen, which may be a wildcard."""
        self._manager_backoff = Backoff(_BACKOFF_S, _BACKOFF_MAX_S, _STEADY_S)
        self._restart_due = False
        self._restart_replies: list[ControlReply] = []

    def _prepare(self, cleanup: ExitStack) -> dict[str, NodeTraits]:
        cleanup.callback(self._close_port)
        previous = cleanup.enter_context(open_data_dir(self.spec, self._files.data_lock, self._before_changes))
        if self.spec.data_dir is not None and not self.spec.fresh:
            from zkv.launcher.files.rollback import Rollback

            rollback = Rollback(self.spec, Path(self.spec.data_dir), is_resuming=bool(previous))
            cleanup.callback(self._undo_failed_start, rollback.apply)
        return previous

    def _before_changes(self) -> None:
        """Take the steps that may refuse the start, so that a start that fails deletes nothing."""
        check_not_missing(self.spec, self.run_dir)
        self._reserve_port()

    def _undo_failed_start(self, undo: Callable[[], None]) -> None:
        if not self._has_run and self._files.data_lock is not None and self._files.data_lock.is_held:
            try:
                undo()
            except (OSError, ZkvError) as error:
                logger.error(f"cannot undo the changes of this start: {error}")

    def _reserve_port(self) -> None:
        self._listener = reserve(self.spec.port, bind=self.spec.bind)
        self._bound_host, port = self._listener.getsockname()[:2]
        self._manager_endpoint = join_endpoint(local_host(self._bound_host), port)
        allow(self._manager_endpoint)  # in an isolated test, the nodes may ask for it before the manager has started

    def _start_processes(self, previous: dict[str, NodeTraits]) -> None:
        self._start_manager()
        self.nodes.start_all(previous)

    def _finish_start(self) -> None:
        if self.spec.data_dir is not None and not self.lacks_data:
            try:
                discard_replaced(Path(self.spec.data_dir))
            except OSError as error:
                logger.error(f"cannot delete the cluster that a change of shards has replaced: {error}")
        super()._finish_start()

    def _durable_files(self) -> dict[Path, Content]:
        if self.is_resuming and not self._has_run:  # do not store the options of a start that fails
            return {}
        files = spec_files(self.spec, self._files.members, formed=self._has_run, resizing=self._is_resizing)
        if self._has_run and self.run_dir.lock.is_held and not self.spec.ephemeral:
            files[self.run_dir.last_start_file] = self._start_record
        return files

    @cached_property
    def _start_record(self) -> Content:
        return record_of_start(self.spec, self.run_dir)

    def stop(self, reason: str, *, announce: bool = True) -> None:
        self._fail_restart_requests("the cluster is being stopped")
        super().stop(reason, announce=announce)

    def _close_port(self) -> None:
        """Close the manager's port, so that connections are refused and a manually started manager can use it."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def _start_manager(self) -> None:
        self._restart_due = False
        bind = join_endpoint(self._bound_host, split_endpoint(self._manager_endpoint)[1])
        command = python_command("zkv.cli.manager", "--bind", bind)
        if self.spec.is_exposed:
            command.append("--local-nodes")
        assert self._listener is not None
        listen_fd = self._listener.fileno()
        state = self.run_dir.state if self.spec.data_dir is None else Path(self.spec.data_dir, MANAGER)
        command += ["--state-dir", str(state), "--listen-fd", str(listen_fd), *self.spec.manager_flags()]
        if self._manager is None:
            command += self.spec.amend_flags() if self.is_resuming else ["--founding"]
        self._manager_backoff.record_start(time.monotonic())
        self._manager = self._start(MANAGER, command, pass_fds=(listen_fd,))

    def _start_node(self, name: str, traits: NodeTraits) -> Child:
        boot_id = random_id()
        command = python_command("zkv.cli.node", "--name", name, "--manager", self._manager_endpoint)
        command += ["--bind", join_endpoint(self._bound_host, 0), *traits.flags()]
        if self.spec.no_direct:
            command.append("--no-direct")
        command += port_flags(self.spec.ports, *OF_NODES)
        node_dir = None if self.spec.data_dir is None else str(Path(self.spec.data_dir, name))
        command += self.spec.storage_flags(node_dir)
        try:
            channel, environment = self.partitions.register_node(name, boot_id)
        except OSError as error:
            raise LaunchError(f"cannot start {name}: {error.strerror}") from None
        with channel:
            environment |= {BOOT_ID_ENV: f"{boot_id:016x}"}
            return self._start(name, command, boot_id, (channel.fileno(),), environment)

    def _start(
        self,
        name: str,
        command: list[str],
        boot_id: int | None = None,
        pass_fds: Sequence[int] = (),
        environment: Mapping[str, str] | None = None,
    ) -> Child:
        try:
            child = Child(
                self._loop,
                name,
                [*command, *self._security_flags()],
                log=self.run_dir.log(name),
                on_ready=self.on_child_ready,
                on_exit=self.on_child_exit,
                boot_id=boot_id,
                pass_fds=pass_fds,
                environment={**self.spec.logs.environment(), **(environment or {})},
            )
        except OSError as error:
            raise LaunchError(f"cannot start {name}: {error.strerror}") from None
        self._files.mark_changed()
        return child

    def _security_flags(self) -> list[str]:
        if self.spec.secure:
            return ["--secret", self.spec.secret_file]
        return ["--insecure"]

    def _managers(self) -> Sequence[Process]:
        return [] if self._manager is None else [self._manager]

    def _on_manager_ready(self, child: Process) -> None:
        self.manager_link.manager_up(self._manager_endpoint)
        for reply in self._restart_replies:
            reply.ok(endpoint=self._manager_endpoint, pid=child.pid)
        self._restart_replies.clear()

    def _on_manager_exit(self, child: Process, how: str) -> None:
        self.manager_link.manager_down()
        if self.phase == "starting":
            self._fail_on_early_exit(child, how)
            return
        if child.endpoint is None:
            self._fail_restart_requests(f"the manager {how} during its start ({last_line(self.run_dir.log(MANAGER))})")
        if self._restart_replies and child.endpoint is not None:  # a restart request has terminated it
            delay_s = 0.0
        elif self.spec.manager_restart:
            delay_s = self._manager_backoff.delay_after_exit(time.monotonic())
        else:
            self._close_port()
            self.announce(
                f"the manager (pid {child.pid}) {how}; restart it with `zkv launch restart manager`", logging.ERROR
            )
            return
        self.announce(f"the manager (pid {child.pid}) {how}; restarting it", logging.WARNING)
        self._restart_due = True
        self._loop.call_later(delay_s, self._restart_now)

    def _restart_now(self) -> None:
        if self.phase == "stopping" or not self._restart_due:
            return
        try:
            self._start_manager()
        except LaunchError as error:  # for example at the process limit: keep retrying
            self.announce(str(error), logging.ERROR)
            self._restart_due = True
            self._loop.call_later(_BACKOFF_MAX_S, self._restart_now)

    def _fail_restart_requests(self, message: str) -> None:
        for reply in self._restart_replies:
            reply.error(message)
        self._restart_replies.clear()

    def restart_manager(self, reply: ControlReply) -> None:
        """Restart the manager, terminating it first if it is running, and reply once it is listening."""
        if self.phase != "running":
            reply.error(f"the cluster is {self.phase}: try again when it is running")
            return
        if self._listener is None:
            try:
                self._listener = reserve(
                    split_endpoint(self._manager_endpoint)[1],
                    "if a manually started manager uses it, that manager is already managing this cluster",
                    bind=self.spec.bind,
                )
            except LaunchError as error:
                reply.error(str(error), exit_status=error.exit_status)
                return
        self._restart_replies.append(reply)
        if self._manager is not None and self._manager.up:
            if self._manager.endpoint is not None:  # otherwise it is already starting
                self._shutdown.terminate(self._manager)
        else:
            self._restart_due = True
            self._restart_now()
