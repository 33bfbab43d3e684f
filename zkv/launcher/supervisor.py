"""The launcher's life cycle: starts the managers and storage nodes, and supervises them until all have exited.

When it reaps a node, the launcher reports the node's boot id to the manager. That proves the death, so a takeover needs
milliseconds instead of most of a second. The subclasses in `zkv.launcher.local_supervisor` and
`zkv.launcher.remote.supervisor` decide where processes run.

The supervisor decides the phase of the cluster, and leaves the other jobs to these classes:

Nodes             adds and replaces nodes
StartWatch        finds out when every shard is served, or when the start has stalled
Shutdown          stops the processes in order
ClusterServices   runs the web page, the gateway and the backups
ClusterFiles      keeps the locks, `cluster.json` and the files for the next start

Everything runs in one event loop, except for requests to the manager (`zkv.launcher.control.manager_link`) and writes
that wait for the disk (`zkv.launcher.files.disk_writer`), which have their own threads.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, Literal

from zkv._release import FOR_LAUNCHERS, import_now
from zkv.core.backups import LAUNCHER
from zkv.errors import LaunchError, SettingError
from zkv.launcher.autoscale import AutoscaleLoop
from zkv.launcher.cluster_files import ClusterFiles
from zkv.launcher.cluster_services import ClusterServices
from zkv.launcher.control.channel import ControlReply, ControlServer
from zkv.launcher.control.handlers import SIGNALS, handle
from zkv.launcher.control.manager_link import ManagerRequests
from zkv.launcher.files.data_check import recovery_advice
from zkv.launcher.files.datadir import refuse_lost_secret
from zkv.launcher.files.disk_writer import Content, full_disk
from zkv.launcher.files.logfile import last_line, logger, logging_to
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.log_printer import LogPrinter
from zkv.launcher.loop import Loop
from zkv.launcher.nodes import Nodes
from zkv.launcher.parent_watch import ParentWatch
from zkv.launcher.partitions import Partitions
from zkv.launcher.processes import Child, Process, pids_of
from zkv.launcher.shutdown import Shutdown
from zkv.launcher.spec import BACKUP, DISK, MANAGER, RESIZE, WRITES, ClusterSpec, NodeTraits
from zkv.launcher.start_wait import StartWait
from zkv.launcher.start_watch import StartWatch
from zkv.runtime.health.check import HEALTHY
from zkv.runtime.health.report import HealthReporter, health_of_child, report_from_loop
from zkv.runtime.signals import hangup_means_exit
from zkv.text.start_progress import StartProgress

__all__ = ["Phase", "Supervisor"]

# Interval at which deleted or unwritten files are written again.
_REPAIR_S: Final = 1.0
# On slow machines, each stage of a stop gets up to this much more time.
_SLACK_LIMIT_S: Final = 12.0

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
        self._warnings: dict[str, str] = {}
        """Node or other subject -> a warning from the start, such as why a node's data was not used."""
        self._is_resizing = spec.resizes
        self._drained: list[str] = []
        """The surplus nodes that this start has drained."""
        self._min_in_sync = 1
        """How many replicas a write needs, according to the manager."""
        self._replicas = spec.replicas
        """The manager's number of replicas at the start. The spec's is outdated if it could not be read before."""
        self._manager_endpoint = ""
        self._has_run = False
        """Whether the phase has been "running"."""
        self._stop_replies: list[ControlReply] = []
        self._on_death: dict[str, list[Callable[[str], None]]] = {}
        self._exit_signals = (signal.SIGTERM, signal.SIGHUP) if hangup_means_exit() else (signal.SIGTERM,)

        self.nodes = Nodes(spec, start=self._start_node, call_later=self.call_later, announce=self.announce)
        self._start_watch = StartWatch(
            self, self._new_wait(), on_served=self._on_served, on_timeout=self._on_start_timeout, on_failure=self._fail
        )
        self._files = ClusterFiles(self, manager_record=self._manager_record, durable_files=self._durable_files)
        self._loop = Loop()
        self._services = ClusterServices(
            spec, self._loop, self.run_dir, manager=lambda: self._manager_endpoint, announce=self.announce
        )
        self._shutdown = Shutdown(
            self, self._loop, managers=self._managers, slack_s=self._slack_s, on_last_stage=self._on_nodes_stopping
        )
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
        return StartWait(time.monotonic(), self.spec.start_timeout_s, self._pids, is_resuming=self.is_resuming)

    def _pids(self) -> list[int]:
        return pids_of(self.children())

    def _slack_s(self) -> float:
        """Return the further time that each stage of a stop may take, because the start has shown a slow machine."""
        return min(self._start_watch.wait.process_start_s, _SLACK_LIMIT_S)

    def _on_nodes_stopping(self) -> None:  # noqa: B027
        """Handle the last stage of a stop, in which all nodes have been asked to exit. This is called repeatedly."""

    def _stop_result(self) -> dict[str, Any]:
        """Return the fields of the reply to a stop request."""
        return {
            "killed": self._shutdown.killed,
            "unsaved": self._files.unsaved(),
            "not_saved": self._shutdown.not_saved,
        }

    # --- life cycle ------------------------------------------------------------------------------------------------

    def run(
        self,
        *,
        parent_fd: int | None = None,
        parent_pid: int | None = None,
        on_progress: Callable[[str], None] = lambda _: None,
        printer: LogPrinter | None = None,
        health: HealthReporter | None = None,
    ) -> None:
        """Start the cluster, supervise it until it is told to stop, and stop it.

        If these arguments are given, the launcher also stops when `parent_fd` reaches end of file, or when `parent_pid`
        is no longer its parent. `on_progress` receives lines of text during a long start, `printer` prints the
        logs, and `health` receives the cluster's health. Raises LaunchError if the cluster could not be started; no
        process is left running then.
        """
        os.umask(0o077)  # this process is only the launcher, and all its children inherit the mask
        self._start_watch.progress = StartProgress(on_progress, time.monotonic())
        try:
            self.run_dir.acquire()
        except LaunchError:
            self._loop.close()
            raise
        manager_link: ManagerRequests | None = None
        cleanup = ExitStack()
        if printer is not None:
            cleanup.enter_context(printer.printing())
        cleanup.callback(self._start_watch.logs.close)
        cleanup.enter_context(logging_to(self.run_dir.log("launcher"), self.spec.logs))
        self._files.open()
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
            self._files.write_changes()
            manager_link = ManagerRequests(
                secret=self.spec.secret_file, run_dir=self.spec.run_dir, post=self._loop.post, on_error=logger.warning
            )
            self.manager_link = manager_link
            import_now(FOR_LAUNCHERS)
            self._start_watch.poll_readiness()
            self._repair(control)
            self._start_watch.wait = self._new_wait()
            self._start_watch.check_time()
            if health is not None:
                report_from_loop(health, self._loop.call_later, self._health)
            while not self._finished():
                self._print_logs(printer)
                self._loop.run_once()
                self._files.write_changes()
        finally:
            self._print_logs(printer)
            self._kill_all_now()
            for child in self.children():
                if isinstance(child, Child):
                    child.wait_for_death()
            self._services.close()
            if manager_link is not None:
                manager_link.close()
            self.partitions.close()
            self._files.close()
            cleanup.close()
            self.run_dir.release()
            for reply in self._stop_replies:
                reply.ok(**self._stop_result())
            self._loop.close()  # sends the rest of each reply, and closes the control connections
        if self._failure is not None:
            raise self._failure

    def _print_logs(self, printer: LogPrinter | None) -> None:
        if printer is not None:
            printer.follow(child.name for child in self.children())
            printer.follow(self._services.started)

    @property
    def is_resuming(self) -> bool:
        """Whether this cluster resumes from the data of an earlier one."""
        return bool(self._previous_nodes)

    @property
    def lacks_data(self) -> bool:
        """Whether the start does not wait for some shards, because no node has their current data."""
        return self._start_watch.lacks_data

    def _health(self) -> str:
        """Return the health of the cluster. The manager's report covers the nodes, since it needs all keys served."""
        if self.phase != "running":
            return f"the cluster is {self.phase}"
        managers = [manager.name for manager in self._managers() if isinstance(manager, Child)]
        services = [name for name in self._services.started if name != BACKUP]
        for name in (*managers, *services):
            health = health_of_child(name)
            if health != HEALTHY:
                return f"{name}: {health}"
        return HEALTHY

    def _finished(self) -> bool:
        return self.phase == "stopping" and not any(child.up for child in self.children())

    def _watch_parent(self, parent_fd: int | None, parent_pid: int | None) -> None:
        parent = ParentWatch(self._loop, self._on_parent_exit)
        if parent_fd is not None:
            parent.watch_pipe(parent_fd)
        if parent_pid is not None:
            parent.watch_process(parent_pid)

    def _on_parent_exit(self) -> None:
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
                if self.is_resuming and self.spec.data_dir is not None:
                    refuse_lost_secret(Path(self.spec.data_dir), self.spec.secret_file)
                write_secrets(self.spec.secret_file, [Secret.new()], replace=False)
            read_secrets(self.spec.secret_file, of_member=True)
        except SettingError as error:
            raise LaunchError(str(error), exit_status=2) from None

    def on_child_ready(self, child: Process) -> None:
        """Handle a node or manager that has started listening."""
        self._files.mark_changed()
        self._start_watch.wait.record_ready(child.name, time.monotonic())
        logger.info(f"{child.name} listens on {child.endpoint} (pid {child.pid})")
        if child.name.startswith(MANAGER):
            self._on_manager_ready(child)
        else:
            self.nodes.on_ready(child)

    def _on_served(self, status: dict[str, Any]) -> None:
        self._min_in_sync = status.get("min_in_sync", 1)
        self._replicas = status.get("replicas", self._replicas)
        self._warn_of_disks(status)
        self._enter_running()

    def _warn_of_disks(self, status: dict[str, Any]) -> None:
        """Add a warning if the manager's status shows nodes that refuse writes."""
        troubled = [node for node in status["nodes"] if node.get("disk_trouble")]
        if troubled:
            from zkv.core.manager.membership.disk_reports import describe

            self._warnings[DISK] = ". ".join(describe(node["name"], node["disk_trouble"]) for node in troubled)

    def _enter_running(self) -> None:
        self._start_watch.read_logs()
        logs = self._start_watch.logs
        logs.close()
        self._warnings |= logs.warnings
        if self.is_resuming and logs.without_data.issuperset(self._previous_nodes):
            self._fail_without_data()
            return
        if self.lacks_data:
            logger.error("the data of some shards is missing")
        else:
            logger.info("every shard is served")
        self.phase = "running"
        self._has_run = True
        self._files.write_now()
        self._files.flush()
        self._services.start_listening()
        if self.is_resuming and self._is_resizing:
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
            wait=self._start_watch.wait,
            call_later=self.call_later,
            on_status=lambda status: self._start_watch.progress.update_resize(status, time.monotonic()),
            on_done=self._on_resized,
        ).begin()

    def _on_resized(self, problem: str) -> None:
        if self.phase != "running":
            return
        self._drained = self.nodes.forget_drained()
        self._is_resizing = bool(problem)
        if problem:
            self._warnings[RESIZE] = f"the change of nodes or replicas is not complete, because {problem}"
        self._files.write_now()
        self._files.flush()
        self._finish_start()

    def _finish_start(self) -> None:
        running = sum(node.up for node in self.nodes.children())
        if running < self._min_in_sync:
            self._warnings[WRITES] = (
                f"each one needs {self._min_in_sync} replicas, which is more than the running nodes: repair the others "
                "and run `zkv launch restart NAME`, or add nodes with `zkv launch add`"
            )
        self._start_backups()  # after a resize, because a dump delays the moves of primaries
        self._on_ready(self.status() | {"replicas": self._replicas})
        if self.spec.autoscale is not None:
            AutoscaleLoop(
                self.spec.autoscale, self.nodes, self.manager_link, call_later=self.call_later, announce=self.announce
            ).schedule_poll()

    def _reserve_service_ports(self, cleanup: ExitStack) -> None:
        """Take the ports first, so that a start that cannot have them changes nothing."""
        warning = self._services.reserve_ports(cleanup)
        if warning:
            self._warnings["gateway"] = warning

    def _start_backups(self) -> None:
        if self.spec.backup is not None:
            self._services.start_backups(self.spec.backup)
        elif self.is_resuming:  # the last start may have made backups, which must not become overdue
            self.manager_link.request(lambda link: link.ask("forget-backups", name=LAUNCHER), _ignore, _ignore)

    def _on_start_timeout(self) -> None:
        if self.is_resuming and self._start_watch.serves_nothing:
            self._fail_without_data()
        elif self.is_resuming:  # the other shards are usable, and only a running manager can report what is missing
            self._start_watch.lacks_data = True
            self._enter_running()
        else:
            lines = [last_line(self.run_dir.log(manager.name)) for manager in self._managers()[:1]]
            detail = "".join(f" ({line})" for line in lines if line)
            waited_s = self.spec.start_timeout_s or round(time.monotonic() - self._start_watch.wait.began_s)
            self._fail(f"not every shard was served within {waited_s:g} s{detail}")

    def _fail_without_data(self) -> None:
        advice = recovery_advice(self.spec.data_dir)
        if self.spec.remote is not None:
            advice = (
                f"mount the disks that hold {self.spec.remote.directory}, use --restore if the nodes' directories are "
                "copies, or run `zkv admin recover PATH` on them. To start an empty cluster, add --fresh"
            )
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
        self._files.mark_changed()
        how = child.describe_exit()
        if self.phase == "starting":
            self._start_watch.record_exit(child.name)
        if self.phase == "stopping":
            self._shutdown.on_exit(child, how)
        elif child.name.startswith(MANAGER):
            self._on_manager_exit(child, how)
        else:
            self._on_node_exit(child, how)
        for callback in self._on_death.pop(child.name, []):
            callback(child.name)

    def _on_node_exit(self, child: Process, how: str) -> None:
        self._report_death(child)
        if self.phase == "starting":
            # One bad disk must not keep the other nodes from serving.
            can_do_without = self.is_resuming and any(node.up for node in self.nodes.children())
            if not can_do_without:
                self._fail_on_early_exit(child, how)
                return
            self._warnings[child.name] = f"it {how} ({last_line(self.run_dir.log(child.name))})"
        self.nodes.on_exit(child, how)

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
        detail = f" ({last})" if last else ""
        self._fail(f"{child.name} {how} before the cluster was ready{detail}", status)

    # --- stopping --------------------------------------------------------------------------------------------------

    def stop(self, reason: str, *, announce: bool = True) -> None:
        """Start the shutdown: terminate the managers, then the nodes, and kill any that do not exit in time."""
        if self.phase == "stopping":
            return
        if not self.orphaned:
            self._files.repair_data_lock()  # the directory may have been deleted since the last repair
        self._files.write_now()
        self.phase = "stopping"
        self._files.mark_changed()
        if announce:
            self.announce(f"stopping: {reason}")
        else:
            level = logging.ERROR if self._failure else logging.INFO
            logger.log(level, "stopping: %s", reason)
        self.nodes.fail_additions("the cluster is being stopped")
        if BACKUP in self._services.started:  # otherwise it would report the stop as a failed backup
            self._services.started[BACKUP].stop()
        self._shutdown.begin()

    def _kill_all_now(self) -> None:
        for child in self.children():
            if child.up:
                child.signal(signal.SIGKILL)

    # --- requests --------------------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Return the state of the processes, as `zkv launch status --json`. A process that has exited has no pid."""
        manager = next((manager for manager in self._managers() if manager.up), None)
        status: dict[str, Any] = {
            "manager": {
                "endpoint": self._manager_endpoint,
                "pid": manager.pid if manager is not None else None,
                "up": manager is not None,
            },
            "nodes": self.nodes.rows(),
        }
        for name, service in self._services.started.items():
            status[name] = service.status()
        if self.lacks_data:
            status["lacks_data"] = True
        if self._drained:
            status["drained"] = self._drained
        if self._warnings:
            status["warnings"] = self._warnings
        return status

    def children(self) -> list[Process]:
        """Return the processes of the nodes and managers, including those that have exited."""
        return [*self.nodes.children(), *self._managers()]

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Call `callback` from the loop after `delay_s` seconds, unless the cluster is stopping by then."""

        def call_unless_stopping() -> None:
            if self.phase != "stopping":
                callback()

        self._loop.call_later(delay_s, call_unless_stopping)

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
        if BACKUP in self._services.started:
            self._services.started[BACKUP].restart()
            reply.ok()
        else:
            reply.error("this cluster makes no automatic backups: start it with --backup-dir", exit_status=2)

    def reply_when_stopped(self, reply: ControlReply) -> None:
        """Reply when all processes have exited and the run directory is released."""
        self._stop_replies.append(reply)

    # --- log and cluster.json --------------------------------------------------------------------------------------

    def announce(self, message: str, level: int = logging.INFO) -> None:
        """Write a line to the log, and show it to the user who started the cluster."""
        self._files.mark_changed()
        logger.log(level, "%s", message)
        with suppress(OSError):  # the terminal may have been closed
            self._show(message)

    def _repair(self, control: ControlServer) -> None:
        """Restore the locks and files that were deleted or could not be written, now and at regular intervals."""
        self.call_later(_REPAIR_S, lambda: self._repair(control))
        self._files.repair(control)

    def _manager_record(self) -> dict[str, Any] | None:
        """Return the entry of the first manager for `cluster.json`, with the endpoints of all managers."""
        managers = self._managers()
        if not managers:
            return None
        return managers[0].record() | {"endpoint": self._manager_endpoint}
