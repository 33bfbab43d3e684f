"""The launcher's life cycle: starts the managers and storage nodes, and supervises them until all have exited.

When it reaps a node, the launcher reports the node's boot id to the manager. That proves the death, so a takeover needs
milliseconds instead of most of a second. `zkv.launcher.nodes` adds and replaces nodes. The subclasses in
`zkv.launcher.local_supervisor` and `zkv.launcher.remote.supervisor` decide where processes run.

Everything runs in one event loop, except for requests to the manager (`zkv.launcher.control.manager_link`) and writes
that wait for the disk (`zkv.launcher.files.disk_writer`), which have their own threads.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, Literal

from zkv._release import FOR_LAUNCHERS, keep_sources
from zkv.core.backups import LAUNCHER
from zkv.core.disk_room import REWRITING
from zkv.core.shardmap import ShardMap
from zkv.errors import LaunchError, SettingError
from zkv.launcher.autoscale import AutoscaleLoop
from zkv.launcher.control.channel import ControlReply, ControlServer
from zkv.launcher.control.handlers import SIGNALS, handle
from zkv.launcher.control.manager_link import ManagerRequests
from zkv.launcher.files.data_check import recovery_advice
from zkv.launcher.files.dir_lock import DirectoryLock
from zkv.launcher.files.disk_writer import Content, FileWriter, full_disk
from zkv.launcher.files.log_follower import LogFollower
from zkv.launcher.files.logfile import last_line, logger, logging_to, message_of
from zkv.launcher.files.rundir import FORMAT, RunDir
from zkv.launcher.log_printer import LogPrinter
from zkv.launcher.loop import Loop
from zkv.launcher.nodes import Nodes
from zkv.launcher.partitions import Partitions
from zkv.launcher.ports import reserve
from zkv.launcher.processes import Child, Process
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
from zkv.launcher.spec import BACKUP, DISK, MANAGER, RESIZE, ClusterSpec, NodeTraits
from zkv.launcher.start_wait import StartWait
from zkv.runtime.files.origin import origin_of
from zkv.runtime.parent_process import INCOMPLETE_DATA, NOT_SAVED, SAVE_S, WITHOUT_DATA
from zkv.runtime.signals import hangup_means_exit
from zkv.runtime.system import open_pidfd, start_time_of
from zkv.runtime.wal.node_directory import needs_rewrite
from zkv.text.start_progress import StartProgress

__all__ = ["Phase", "Supervisor"]

# How long a child may take to exit after SIGTERM before it is killed. A busy machine can stall it for seconds.
_TERM_TIMEOUT_S: Final = 5.0
# How long a stop waits for a manager's reply, and then for its exit. It may be paused or unreachable.
_MANAGER_WAIT_S: Final = 2.0
# Interval between readiness checks. It grows with the length of the start, so that it does not occupy a slow manager.
_POLL_S: Final = 0.02
_POLL_FRACTION: Final = 0.02
_POLL_MAX_S: Final = 0.4
# Interval at which deleted or unwritten files are written again.
_REPAIR_S: Final = 1.0

Phase = Literal["starting", "running", "stopping"]


def _ignore(_: object) -> None:
    pass


class Supervisor(ABC):
    """Supervises one cluster. Create it in the main thread of the launcher process, and call `run` once."""

    def __init__(
        self, spec: ClusterSpec, *, on_ready: Callable[[dict[str, Any]], None], announce: Callable[[str], None]
    ) -> None:
        """`on_ready(status)` is called once every shard is served. `announce` receives each event as a line of text."""
        self.spec = spec
        self.run_dir = RunDir(Path(spec.run_dir))
        self._on_ready = on_ready
        self._show = announce
        self.phase: Phase = "starting"
        """Changes only in the order in which `Phase` lists the values."""
        self.orphaned = False
        """Whether the launcher is stopping because its parent has exited."""
        self._failure: LaunchError | None = None
        self._previous_nodes: dict[str, NodeTraits] = {}
        """The nodes of the earlier cluster from whose data this one resumes."""
        self.lacks_data = False
        """Whether some shards were still not served at the start timeout, because no node has their data."""
        self._warnings: dict[str, str] = {}
        """Node or other subject -> a warning from the start, such as why a node's data was not used."""
        self._start_logs: dict[str, LogFollower] = {}
        """The logs of the nodes, which are read throughout a start, because they may be rotated."""
        self._without_data: set[str] = set()
        self._data_warnings: dict[str, str] = {}
        """Node -> the last line of its log that says that it lacks data."""
        self._is_resizing = spec.resizes
        self._drained: list[str] = []
        """The surplus nodes that this start has drained."""
        self._manager_endpoint = ""
        self.nodes = Nodes(spec, start=self._start_node, call_later=self.call_later, announce=self.announce)
        self._stop_replies: list[ControlReply] = []
        self._on_death: dict[str, list[Callable[[str], None]]] = {}
        self._services: dict[str, Service] = {}
        self._gateway_listener: socket.socket | None = None
        self._web_listener: socket.socket | None = None
        self._changed = False
        """Whether `cluster.json` must be written again."""
        self._unrecorded = False
        """Whether the last write of `cluster.json` failed."""
        self._has_run = False
        """Whether the phase has been "running"."""
        self._serves_nothing = False
        """Whether the manager's last status during the start had no active shard."""
        self._wait = self._new_wait()
        self._exited_early: set[str] = set()
        """The processes that have exited during the start, or whose machines could not be reached."""
        self._members: dict[str, NodeTraits] = {}
        """The nodes of the next start, as they were before a stop began."""
        self._data_lock = None if spec.data_dir is None else DirectoryLock(Path(spec.data_dir))
        self._spare_copies: dict[Path, Content] = {}
        """Copies of the secret and the placement file, if deleting the run or data directory would delete them."""
        self._file_error = ""
        self._killed_at_stop: list[str] = []
        self._asked_to_stop: set[str] = set()
        self._saving: list[Process] | None = None
        """The nodes that stop before the managers, because they rewrite their WALs. None until they are known."""
        self._not_saved: dict[str, str] = {}
        """Node -> why its WAL was not up to date when it stopped."""
        self._exit_signals = (signal.SIGTERM, signal.SIGHUP) if hangup_means_exit() else (signal.SIGTERM,)
        self._loop = Loop()
        self.partitions = Partitions(self._loop, self.run_dir, logger.info)

    # --- implemented by subclasses ------------------------------------------------------------------------------------

    @abstractmethod
    def _prepare(self, cleanup: ExitStack) -> dict[str, NodeTraits]:
        """Acquire the cluster's resources, and return the nodes of the cluster that it resumes. Raises LaunchError."""

    @abstractmethod
    def _start_processes(self, previous: dict[str, NodeTraits]) -> None:
        """Start the managers, the `previous` nodes, and any new nodes."""

    @abstractmethod
    def _start_node(self, name: str, traits: NodeTraits) -> Process:
        """Start the process of a node. Raises LaunchError."""

    @abstractmethod
    def _managers(self) -> Sequence[Process]:
        """Return the processes of the managers."""

    @abstractmethod
    def _on_manager_ready(self, child: Process) -> None:
        """Handle a manager that has started listening."""

    @abstractmethod
    def _on_manager_exit(self, child: Process, how: str) -> None:
        """Handle the exit of a manager while the cluster is not stopping. `how` describes the exit."""

    @abstractmethod
    def restart_manager(self, reply: ControlReply) -> None:
        """Execute a request to restart the manager."""

    @abstractmethod
    def _durable_files(self) -> dict[Path, Content]:
        """Return the files that the next start needs. Raises OSError."""

    def _new_wait(self) -> StartWait:
        """Return the wait for a start that begins now."""
        return StartWait(time.monotonic(), self.spec.start_timeout_s, is_resuming=self._is_resuming)

    @property
    def _slack_s(self) -> float:
        """The further time that each stage of a stop may take."""
        return 0.0

    def _stop_result(self) -> dict[str, Any]:
        """Return the fields of the reply to a stop request."""
        unsaved = {str(path): why for path, why in self._files.failures.items()}
        return {"killed": self._killed_at_stop, "unsaved": unsaved, "not_saved": self._not_saved}

    # --- life cycle ------------------------------------------------------------------------------------------------

    def run(
        self,
        *,
        parent_fd: int | None = None,
        parent_pid: int | None = None,
        on_progress: Callable[[str], None] = lambda _: None,
        printer: LogPrinter | None = None,
    ) -> None:
        """Start the cluster, supervise it until it is told to stop, and stop it.

        If these arguments are given, the launcher also stops when `parent_fd` reaches end of file, or when `parent_pid`
        is no longer its parent. `on_progress` receives lines of text during a long start, and `printer` prints
        the logs. Raises LaunchError if the cluster could not be started; no process is left running then.
        """
        self._progress = StartProgress(on_progress, time.monotonic())
        try:
            self.run_dir.acquire()
        except LaunchError:
            self._loop.close()
            raise
        control: ControlServer | None = None
        manager_link: ManagerRequests | None = None
        cleanup = ExitStack()
        if printer is not None:
            cleanup.enter_context(printer.printing())
        cleanup.callback(self._close_start_logs)
        cleanup.enter_context(logging_to(self.run_dir.log("launcher"), self.spec.logs))
        self._files = FileWriter()
        try:
            self._loop.on_signals((signal.SIGHUP,), lambda: None)
            self._loop.on_signals((signal.SIGINT, *self._exit_signals), self._on_signal)
            # Exits are also reported by pidfds where the kernel has them. The handler is needed anyway, because a
            # launcher that inherited SIGCHLD as ignored could not wait for its children.
            self._loop.on_signals((signal.SIGCHLD,), self._reap_all)
            self._watch_parent(parent_fd, parent_pid)
            self._reserve_service_ports(cleanup)
            previous = self._prepare(cleanup)
            self._previous_nodes = previous
            full = full_disk(self.spec.data_dir, self.spec.run_dir)
            if full:
                raise LaunchError(full)
            if self.spec.secure:
                self._ensure_secret()
            control = ControlServer(self._loop, self.run_dir, lambda request, reply: handle(self, request, reply))
            self._start_processes(previous)
            self._write_cluster_file()
            self.manager_link = manager_link = ManagerRequests(
                secret=self.spec.secret_file, post=self._loop.post, on_error=logger.warning
            )
            keep_sources(FOR_LAUNCHERS)
            self._poll_readiness()
            self._repair(control)
            self._wait = self._new_wait()
            self._watch_start()
            while not self._finished():
                self._print_logs(printer)
                self._loop.run_once()
                self._write_cluster_file()
        finally:
            self._print_logs(printer)
            self._kill_all_now()
            for child in self.children():
                if isinstance(child, Child):
                    child.wait_for_death()
            for service in self._services.values():
                service.close()
            if manager_link is not None:
                manager_link.close()
            if control is not None:
                control.close()
            self.partitions.close()
            self._files.close()
            cleanup.close()
            self._loop.close()
            self.run_dir.release()
            for reply in self._stop_replies:
                reply.ok(**self._stop_result())
        if self._failure is not None:
            raise self._failure

    def _print_logs(self, printer: LogPrinter | None) -> None:
        if printer is not None:
            printer.follow(child.name for child in self.children())
            printer.follow(self._services)

    @property
    def _is_resuming(self) -> bool:
        """Whether this cluster resumes from the data of an earlier one."""
        return bool(self._previous_nodes)

    def _finished(self) -> bool:
        return self.phase == "stopping" and not any(child.up for child in self.children())

    def _watch_parent(self, parent_fd: int | None, parent_pid: int | None) -> None:
        if parent_fd is not None:
            self._loop.add(parent_fd, lambda: self._on_parent_exit(parent_fd))
        if parent_pid is None:
            return
        # The pipe alone is not enough: processes that the parent has forked may hold its other end open.
        pidfd = open_pidfd(parent_pid)
        if pidfd is None:
            self._poll_parent(parent_pid)
            return
        if os.getppid() == parent_pid:
            self._loop.add(pidfd, lambda: self._on_parent_exit(pidfd))
        else:  # the parent has already exited, and the pidfd may refer to another process
            os.close(pidfd)
            self._loop.call_later(0, lambda: self._on_parent_exit(None))

    def _poll_parent(self, parent_pid: int) -> None:
        if os.getppid() == parent_pid:
            self._loop.call_later(0.5, lambda: self._poll_parent(parent_pid))
        else:
            self._on_parent_exit(None)

    def _on_parent_exit(self, fd: int | None) -> None:
        if fd is not None:
            self._loop.remove(fd)  # it stays readable, and would trigger this callback forever
        self.orphaned = True
        self.stop("the process that started this cluster has exited")
        self._kill_all_now()  # no process is waiting for an orderly shutdown

    def _on_signal(self) -> None:
        if self.phase == "stopping":  # a second Ctrl-C skips the orderly shutdown
            self._kill_all_now()
        else:
            self.stop("requested by the user")

    # --- starting --------------------------------------------------------------------------------------------------

    def _ensure_secret(self) -> None:
        from zkv.runtime.transport.secret import Secret, read_secrets, write_secrets

        try:
            if not self.spec.secret and not os.path.exists(self.spec.secret_file):
                write_secrets(self.spec.secret_file, [Secret.new()], replace=False)
                if self._is_resuming:
                    self._warnings["secret"] = (
                        "a new one was generated: give clients new files, or use the old --secret"
                    )
            read_secrets(self.spec.secret_file, of_member=True)
        except SettingError as error:
            raise LaunchError(str(error), exit_status=2) from None

    def on_child_ready(self, child: Process) -> None:
        """Handle a node or manager that has started listening."""
        self._changed = True
        self._wait.record_ready(child.name, time.monotonic())
        logger.info(f"{child.name} listens on {child.endpoint} (pid {child.pid})")
        (self._on_manager_ready if child.name.startswith(MANAGER) else self.nodes.on_ready)(child)

    def _poll_readiness(self) -> None:
        """Request the manager's status, to check whether every shard is served."""
        self.manager_link.request(
            lambda link: link.status(),
            self._check_readiness,
            lambda why: self._fail(f"the manager refused a status request: {why}"),
        )

    def _check_readiness(self, status: dict[str, Any]) -> None:
        if self.phase != "starting":
            return
        self._wait.record_status(status, time.monotonic())
        self._serves_nothing = status["health"] == "forming" or status["inactive_shards"] >= status["shards"]
        self._serves_nothing &= "stale_copies" not in status
        formed = status["health"] != "forming" and status["inactive_shards"] == 0
        # Until the manager marks a node's previous process as down, its map sends clients there. If this cluster was
        # started from a copy, that process belongs to the original and may be running.
        boots = {child.name: f"{child.boot_id or 0:016x}" for child in self.nodes.children()}
        formed &= all(
            node["state"] in ("down", "dead") or boots.get(node["name"], node["boot"]) == node["boot"]
            for node in status["nodes"]
        )
        # Stale copies wait for an operator, who needs a running manager to adopt them.
        have_joined = {node["boot"] for node in status["nodes"] if node["state"] == "up"} >= set(boots.values())
        self.lacks_data = (
            have_joined and "stale_copies" in status and status["inactive_shards"] == status["lost_shards"]
        )
        formed |= self.lacks_data
        # The manager may know a node whose endpoint has not been read from its pipe yet.
        if not formed or self._loading() or self._replaying():
            self._progress.update(status, time.monotonic())
            pause_s = _POLL_FRACTION * (time.monotonic() - self._wait.began_s)
            self.call_later(min(max(_POLL_S, pause_s), _POLL_MAX_S), self._poll_readiness)
            return
        if "doubt" in status:
            self._warnings[MANAGER] = status["doubt"]
        self._warn_of_disks(status)
        logger.info("every shard is served")
        self._enter_running()

    def _warn_of_disks(self, status: dict[str, Any]) -> None:
        """Add a warning if the manager's status shows nodes that refuse writes. A rewrite ends by itself."""
        troubled = [node for node in status["nodes"] if node.get("disk_trouble", "") not in ("", REWRITING)]
        if troubled:
            from zkv.core.manager.membership.disk_reports import describe

            self._warnings[DISK] = ". ".join(describe(node["name"], node["disk_trouble"]) for node in troubled)

    def _read_start_logs(self) -> None:
        """Record the nodes that report that they lack their data."""
        for node in self.nodes.children() if self._is_resuming else ():
            log = self._start_logs.setdefault(node.name, LogFollower(self.run_dir.log(node.name)))
            while lines := log.read():
                for line in lines.decode(errors="replace").splitlines():
                    if WITHOUT_DATA in line:
                        self._without_data.add(node.name)
                    if WITHOUT_DATA in line or INCOMPLETE_DATA in line:
                        self._data_warnings[node.name] = message_of(line)

    def _close_start_logs(self) -> None:
        for log in self._start_logs.values():
            log.close()

    def _enter_running(self) -> None:
        self._read_start_logs()
        self._close_start_logs()
        self._warnings |= self._data_warnings
        if self._is_resuming and self._without_data.issuperset(self._previous_nodes):
            self._fail_without_data()
            return
        self.phase = "running"
        self._changed = self._has_run = True
        self._write_cluster_file()
        self._files.flush()
        self._start_services()
        if self._is_resuming and self._is_resizing:
            self._resize()
        else:
            self._finish_start()

    def _resize(self) -> None:
        from zkv.launcher.resize import Resize

        try:
            self.nodes.add(max(0, self.spec.nodes - len(self._previous_nodes)))
        except LaunchError as error:
            self._on_resized(str(error))
            return
        if self.lacks_data:
            self._on_resized("the data of some shards is missing")
            return
        Resize(
            self.spec.surplus(self._previous_nodes),
            self.nodes,
            self.manager_link,
            wait=self._wait,
            call_later=self.call_later,
            on_status=lambda status: self._progress.update_resize(status, time.monotonic()),
            on_done=self._on_resized,
        ).begin()

    def _on_resized(self, problem: str) -> None:
        if self.phase != "running":
            return
        self._drained = self.nodes.forget_drained()
        self._is_resizing = bool(problem)
        if problem:
            self._warnings[RESIZE] = f"the change of nodes or replicas is not complete, because {problem}"
        self._changed = True
        self._write_cluster_file()
        self._files.flush()
        self._finish_start()

    def _finish_start(self) -> None:
        self._start_backups()  # after a resize, because a dump delays the moves of primaries
        self._on_ready(self.status())
        if self.spec.autoscale is not None:
            AutoscaleLoop(
                self.spec.autoscale, self.nodes, self.manager_link, call_later=self.call_later, announce=self.announce
            ).schedule_poll()

    def _reserve_service_ports(self, cleanup: ExitStack) -> None:
        """Take the ports first, so that a start that cannot have them changes nothing."""
        if self.spec.web is not None and (port := self.spec.ports.get("web_port")):
            listener = reserve(int(port), "choose another with --web-port", bind=self.spec.bind)
            self._web_listener = cleanup.enter_context(listener)
        if self.spec.gateway:
            listener, warning = reserve_for_gateway(self.spec)
            self._gateway_listener = cleanup.enter_context(listener)
            if warning:
                self._warnings["gateway"] = warning

    def _start_backups(self) -> None:
        if self.spec.backup is not None:
            self._services[BACKUP] = BackupService(
                self.spec.backup,
                self.spec.secret_file,
                loop=self._loop,
                run_dir=self.run_dir,
                logs=self.spec.logs,
                announce=self.announce,
            )
        elif self._is_resuming:  # the last start may have made backups, which must not become overdue
            self.manager_link.request(lambda link: link.ask("forget-backups", name=LAUNCHER), _ignore, _ignore)

    def _start_services(self) -> None:
        context: dict[str, Any] = {
            "loop": self._loop,
            "run_dir": self.run_dir,
            "logs": self.spec.logs,
            "announce": self.announce,
        }
        if self.spec.web is not None:
            listener = self._web_listener or reserve_usual(self.spec, WEB_PORT)
            self._services["web"] = ListeningService(
                "web",
                listener,
                lambda host, port: describe_web(self.spec, self._manager_endpoint, host, port),
                **context,
            )
        if self._gateway_listener is not None:
            self._services["gateway"] = GatewayService(
                self.spec.gateway_namespace,
                self._gateway_listener,
                lambda host, port: describe_gateway(self.spec, self._manager_endpoint, host, port),
                **context,
            )

    def _loading(self) -> list[str]:
        """Return the processes that do not listen yet, except for the replacements of those that have failed."""
        silent = (child.name for child in self.children() if child.up and child.endpoint is None)
        return [name for name in silent if name not in self._exited_early]

    def _replaying(self) -> bool:
        """Return whether a node may be replaying its WAL. It listens only afterwards, which can take any time."""
        nodes = self.nodes.children() if self._is_resuming else ()
        return any(node.up and node.start_requested and not node.endpoint for node in nodes)

    def _watch_start(self) -> None:
        """Give up on a start that has stalled or timed out. This repeats until the start has ended."""
        if self.phase != "starting":
            return
        self._read_start_logs()
        now_s = time.monotonic()
        loading = self._loading()
        if self._replaying() or not self.children():  # without children, the job is in Slurm's queue
            self.call_later(_POLL_MAX_S, self._watch_start)
        elif (left_s := self._wait.left_s(now_s, is_loading=bool(loading))) > 0:
            self._progress.update_loading(loading, now_s)
            self.call_later(min(left_s, _POLL_MAX_S), self._watch_start)
        else:
            self._on_start_timeout()

    def _on_start_timeout(self) -> None:
        if self._is_resuming and self._serves_nothing:
            self._fail_without_data()
        elif self._is_resuming:  # the other shards are usable, and only a running manager can report what is missing
            self.lacks_data = True
            logger.error("the data of some shards is missing")
            self._enter_running()
        else:
            lines = [last_line(self.run_dir.log(manager.name)) for manager in self._managers()[:1]]
            detail = "".join(f" ({line})" for line in lines if line)
            waited_s = self.spec.start_timeout_s or round(time.monotonic() - self._wait.began_s)
            self._fail(f"not every shard was served within {waited_s:g} s{detail}")

    def _fail_without_data(self) -> None:
        advice = recovery_advice(self.spec.data_dir)
        if self.spec.remote is not None:
            advice = "use --restore if the nodes' directories are copies, or run `zkv admin recover PATH` on them"
        self._fail(f"none of the stored data could be served: {advice}")

    def _fail(self, message: str, exit_status: int = 3) -> None:
        if self._failure is None:
            full = full_disk(self.spec.data_dir, self.spec.run_dir)
            if full:  # a full disk may have left the logs empty
                message = f"{full} ({message})"
            self._failure = LaunchError(f"{message}; the logs are in {self.run_dir}", exit_status=exit_status)
        self.stop(message, announce=False)

    # --- exits of children --------------------------------------------------------------------------------------------

    def _reap_all(self) -> None:
        for child in self.children():
            if isinstance(child, Child):
                child.reap()

    def on_child_exit(self, child: Process) -> None:
        """Handle the exit of a node or manager."""
        self._changed = True
        how = child.describe_exit()
        if self.phase == "starting":
            self._exited_early.add(child.name)
            self._wait.record_exit(child.name, time.monotonic())
        if self.phase == "stopping":
            logger.log(logging.WARNING if child.exit_status else logging.INFO, "%s %s", child.name, how)
            if child.exit_status and NOT_SAVED in (last := last_line(self.run_dir.log(child.name))):
                self._not_saved[child.name] = last
            elif child.exit_status and self._is_saving(child):
                self._not_saved[child.name] = f"{child.name} {NOT_SAVED}: it {how}"
            self._continue_stop()
        elif child.name.startswith(MANAGER):
            self._on_manager_exit(child, how)
        else:
            self._report_death(child)
            if self.phase == "starting" and not (self._is_resuming and any(node.up for node in self.nodes.children())):
                self._fail_on_early_exit(child, how)
            else:
                if self.phase == "starting":  # one bad disk must not keep the other nodes from serving
                    self._warnings[child.name] = f"it {how} ({last_line(self.run_dir.log(child.name))})"
                self.nodes.on_exit(child, how)
        for callback in self._on_death.pop(child.name, []):
            callback(child.name)

    def _report_death(self, child: Process) -> None:
        """Report a reaped node to the manager, as proof of its death (SAFETY 32)."""
        boot_id = child.boot_id
        reaped_s = time.monotonic()
        if boot_id is None or not child.was_reaped:
            return

        def on_reported(_: None) -> None:
            after_ms = (time.monotonic() - reaped_s) * 1000
            who = f"{child.name} (boot {boot_id:016x})"
            logger.info(f"reported the exit of {who} to the manager in {after_ms:.1f} ms")

        refused = f"the manager refused the report that {child.name} has exited"
        self.manager_link.request(
            lambda link: link.report_dead(boot_id), on_reported, lambda why: logger.warning(f"{refused}: {why}")
        )

    def _fail_on_early_exit(self, child: Process, how: str) -> None:
        last = last_line(self.run_dir.log(child.name))
        status = 2 if child.exit_status == 2 else 3
        self._fail(f"{child.name} {how} before the cluster was ready{f' ({last})' if last else ''}", status)

    # --- stopping --------------------------------------------------------------------------------------------------

    def stop(self, reason: str, *, announce: bool = True) -> None:
        """Start the shutdown: terminate the managers, then the nodes, and kill any that do not exit in time."""
        if self.phase == "stopping":
            return
        if self._data_lock is not None and not self.orphaned:
            try:
                self._data_lock.take()  # the directory may have been deleted since the last repair
            except OSError as error:
                self._log_file_error(error)
        self._changed = True
        self._write_cluster_file()
        self.phase = "stopping"
        self._changed = True
        if announce:
            self.announce(f"stopping: {reason}")
        else:
            logger.log(logging.ERROR if self._failure else logging.INFO, "stopping: %s", reason)
        self.nodes.fail_additions("the cluster is being stopped")
        if BACKUP in self._services:  # otherwise it would report the stop as a failed backup
            self._services[BACKUP].stop()
        # A rewritten WAL counts only if a manager records it (SAFETY 35), but none may reset shards now (SAFETY 33).
        has_local_wals = self.spec.data_dir is not None and self.spec.remote is None
        may_save = self._has_run and has_local_wals and self.spec.cluster_settings().on_loss != "reset"
        if may_save and any(manager.up for manager in self._managers()):
            self.manager_link.request(lambda link: link.map(), self._stop_saving_nodes, _ignore)
            self._loop.call_later(_MANAGER_WAIT_S, lambda: self._stop_saving_nodes(None))
        else:
            self._saving = []
            self._continue_stop()

    def _stop_saving_nodes(self, shard_map: ShardMap | None) -> None:
        """Stop the nodes that must rewrite their WALs, and those whose rewrite the map does not show yet."""
        if self._saving is None:
            unrecorded = {boot for boot, member in shard_map.members.items() if not member.disk} if shard_map else set()
            running = (node for node in self.nodes.children() if node.up)
            self._saving = [node for node in running if node.boot_id in unrecorded or self._is_saving(node)]
            self._stop_nodes(self._saving)
            self._continue_stop()

    def _continue_stop(self) -> None:
        """Stop the managers before the nodes. They would take those that exit first out of their shards (SAFETY 72)."""
        if self._saving is None or any(node.up for node in self._saving):
            return
        for manager in self._not_yet_asked(self._managers()):
            self._terminate(manager)
            self._loop.call_later(_MANAGER_WAIT_S + self._slack_s, self._stop_all_nodes)
        if not any(manager.up for manager in self._managers()):
            self._stop_all_nodes()

    def _stop_all_nodes(self) -> None:
        """Begin the last stage of a stop. This is called repeatedly."""
        self._stop_nodes(self.nodes.children())

    def _stop_nodes(self, nodes: Sequence[Process]) -> None:
        """Stop nodes without a handover. One that does not listen yet has no shards, and may not handle SIGINT."""
        for node in self._not_yet_asked(nodes):
            self._terminate(node, signal.SIGINT if node.endpoint else signal.SIGTERM)

    def _not_yet_asked(self, children: Sequence[Process]) -> list[Process]:
        """Return the children that this stop has not signalled, and record that it does so now."""
        new = [child for child in children if child.name not in self._asked_to_stop]
        self._asked_to_stop.update(child.name for child in new)
        return new

    def _terminate(self, child: Process, number: int = signal.SIGTERM) -> None:
        """Ask a child to exit, and kill it if it takes too long."""
        if child.up:
            child.terminate(number)
            self._loop.call_later(_TERM_TIMEOUT_S + self._slack_s, lambda: self._kill_unless_saving(child))

    def _is_saving(self, child: Process) -> bool:
        """Return whether this is a node on this machine that must rewrite its WAL before it exits."""
        if self.spec.data_dir is None or self.spec.remote is not None or child.name.startswith(MANAGER):
            return False
        return child.endpoint is not None and needs_rewrite(Path(self.spec.data_dir, child.name))

    def _kill_unless_saving(self, child: Process) -> None:
        if child.up and self._is_saving(child):
            self.announce(f"waiting for {child.name} to rewrite its WAL")
            self._loop.call_later(SAVE_S + _TERM_TIMEOUT_S, lambda: self._kill_if_running(child))
        else:
            self._kill_if_running(child)

    def _kill_if_running(self, child: Process) -> None:
        if child.up:
            child.signal(signal.SIGKILL)
            if self.phase == "stopping" and child.name not in self._killed_at_stop:
                self._killed_at_stop.append(child.name)

    def _kill_all_now(self) -> None:
        for child in self.children():
            if child.up:
                child.signal(signal.SIGKILL)

    # --- requests --------------------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Return the state of the processes, as `zkv-launch status --json`. A process that has exited has no pid."""
        manager = next((manager for manager in self._managers() if manager.up), None)
        return (
            {
                "manager": {
                    "endpoint": self._manager_endpoint,
                    "pid": manager.pid if manager is not None else None,
                    "up": manager is not None,
                },
                "nodes": self.nodes.rows(),
            }
            | {name: service.status() for name, service in self._services.items()}
            | ({"lacks_data": True} if self.lacks_data else {})
            | ({"drained": self._drained} if self._drained else {})
            | ({"warnings": self._warnings} if self._warnings else {})
        )

    def children(self) -> list[Process]:
        """Return the processes of the nodes and managers, including those that have exited."""
        return [*self.nodes.children(), *self._managers()]

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Call `callback` from the loop after `delay_s` seconds, unless the cluster is stopping by then."""
        self._loop.call_later(delay_s, lambda: callback() if self.phase != "stopping" else None)

    def send_signal(self, names: list[str], signal_name: str) -> None:
        """Send a signal to those of the named processes that are still running."""
        # Send all signals before logging, so that several processes die at almost the same time.
        children = [child for child in self.children() if child.name in names and child.up]
        for child in children:
            child.signal(SIGNALS[signal_name])
        for child in children:
            logger.info(f"sent SIG{signal_name} to {child.name} (pid {child.pid})")

    def on_death(self, name: str, callback: Callable[[str], None]) -> None:
        """Call `callback(name)` once that process has been reaped."""
        self._on_death.setdefault(name, []).append(callback)

    def restart_node(self, name: str, reply: ControlReply) -> None:
        """Restart a node that has exited, under the same name, and reply once it is listening."""
        if self.phase != "running":
            reply.error(f"the cluster is {self.phase}: try again when it is running")
            return
        try:
            self.nodes.restart(name)
        except LaunchError as error:
            reply.error(str(error), exit_status=error.exit_status)
            return
        self.nodes.reply_when_ready(reply, [name])

    def restart_backups(self, reply: ControlReply) -> None:
        """Replace the process that makes automatic backups."""
        if BACKUP in self._services:
            self._services[BACKUP].restart()
            reply.ok()
        else:
            reply.error("this cluster makes no automatic backups: start it with --backup-dir", exit_status=2)

    def reply_when_stopped(self, reply: ControlReply) -> None:
        """Reply when all processes have exited and the run directory is released."""
        self._stop_replies.append(reply)

    # --- log and cluster.json --------------------------------------------------------------------------------------

    def announce(self, message: str, level: int = logging.INFO) -> None:
        """Write a line to the log, and show it to the user who started the cluster."""
        self._changed = True
        logger.log(level, "%s", message)
        with suppress(OSError):  # the terminal may have been closed
            self._show(message)

    def _repair(self, control: ControlServer) -> None:
        """Restore the locks and files that were deleted or could not be written, now and at regular intervals."""
        self.call_later(_REPAIR_S, lambda: self._repair(control))
        try:
            self.run_dir.lock.take()
            control.repair()
            self._changed |= self._unrecorded or not self.run_dir.cluster_file.exists()
            if self._data_lock is not None:
                self._data_lock.take()
        except OSError as error:
            self._log_file_error(error)
        self._save_durable_files()

    def _log_file_error(self, error: OSError) -> None:
        why = "another launcher has locked it" if isinstance(error, BlockingIOError) else error.strerror
        if why != self._file_error:
            self._file_error = why or ""
            logger.error(f"cannot write to the run or data directory ({why}); the launcher will retry")

    def _save_durable_files(self) -> None:
        """Schedule the durable files to be written, unless this launcher has lost the lock on the directory."""
        if self.phase != "stopping":
            self._members = self.nodes.members()
        own = [Path(directory) for directory in (self.spec.data_dir, self.spec.run_dir) if directory]
        for file in map(Path, filter(None, (self.spec.secret_file, self.spec.shard_map))):
            if file.parent in own:
                with suppress(OSError):  # read each time, because operators change both files
                    self._spare_copies[file] = Content(file.read_bytes(), replace=False)
        try:
            if (self._data_lock or self.run_dir.lock).is_held:
                self._files.update(self._spare_copies | self._durable_files())
        except OSError as error:
            self._log_file_error(error)

    def _write_cluster_file(self) -> None:
        if not self._changed:
            return
        self._changed = False
        self._unrecorded = True
        self._save_durable_files()
        if not self.run_dir.lock.is_held:
            return
        manager = next(iter(self._managers()), None)
        record = {
            "format": FORMAT,
            "supervisor": {"pid": os.getpid(), "start_time": start_time_of(os.getpid())},
            "phase": self.phase,
            "replicas": self.spec.replicas,
            "secret": self.spec.secret_file,
            "data_dir": self.spec.data_dir,
            "on": self.spec.remote.on if self.spec.remote else None,
            "manager": manager.record() | {"endpoint": self._manager_endpoint} if manager is not None else None,
            "nodes": [node.record() for node in self.nodes.children()],
        }
        try:
            self.run_dir.write(record | {"origin": origin_of(self.run_dir.path)})
            self._unrecorded = False
        except OSError as error:
            self._log_file_error(error)
