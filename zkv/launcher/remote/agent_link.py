"""The launcher's connection to one agent, and its view of the processes that the agent runs.

An agent's report that a process has exited is proof of its death. The loss of the connection is not (SAFETY 32).
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Protocol

from zkv.core.manager.state.election import StoreRead, StoreReply, Swap
from zkv.core.text import one_line
from zkv.launcher.files.logfile import last_line, logger
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.processes import Process
from zkv.launcher.remote.agent import EXIT_TIMEOUT_S, PROTOCOL_SUFFIX, VERSION
from zkv.launcher.remote.backends import spawn, stop_command
from zkv.launcher.remote.hostfile import Host
from zkv.launcher.remote.pipes import Pipes
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.logs.lines import json_line


class LinkOwner(Protocol):
    """The part of `zkv.launcher.remote.supervisor.RemoteSupervisor` to which an `AgentLink` reports."""

    run_dir: RunDir
    spec: ClusterSpec

    @property
    def phase(self) -> str: ...
    def on_agent_started(self, machine: AgentLink) -> None: ...
    def on_agent_ready(self, machine: AgentLink) -> None: ...
    def on_agent_lost(self, machine: AgentLink) -> None: ...
    def on_ports_closed(self, stack: int, ports: Sequence[int]) -> None: ...
    def on_child_ready(self, child: Process) -> None: ...
    def on_child_exit(self, child: Process) -> None: ...
    def serve_store_request(self, request: StoreRead | Swap) -> StoreReply: ...


class RemoteProcess(Process):
    """A process on another machine. It counts as up from its creation, even before its machine is ready."""

    def __init__(self, name: str, machine: AgentLink, arguments: list[str]) -> None:
        super().__init__(name)
        self.machine = machine
        self.arguments = arguments
        self.start_requested = False
        self.exit_reason = ""
        """A description of what happened to the process, if there is no exit status."""
        machine.processes[name] = self

    def start(self, module: str, arguments: list[str], environment: dict[str, str]) -> None:
        self.start_requested = True
        arguments = self.arguments + arguments
        self.machine.pipes.send("start", name=self.name, module=module, arguments=arguments, environment=environment)

    def signal(self, number: int) -> None:
        if number in (signal.SIGSTOP, signal.SIGCONT):
            self.stopped = number == signal.SIGSTOP
        if self.up and self.start_requested:
            self.machine.pipes.send("signal", name=self.name, number=number)
        elif self.up and number in (signal.SIGTERM, signal.SIGKILL):
            self.machine.cancel_start(self.name)

    def describe_exit(self) -> str:
        return self.exit_reason or super().describe_exit()


class AgentLink:
    """The connection to the agent of the node `name`, opened by running `command`. Raises OSError.

    Each `on_` method handles one message from the agent; its name and parameters are the protocol.
    """

    def __init__(self, launcher: LinkOwner, loop: Loop, name: str, host: Host, command: list[str]) -> None:
        self._launcher = launcher
        self._loop = loop
        self.name = name
        self.host = host
        self.is_queued = not host.name
        """Whether the host is chosen by Slurm's queue, after the command has started."""
        self.address = self.job = ""
        self.running: list[str] = []
        """Names of the processes that the agent found already running."""
        self.processes: dict[str, RemoteProcess] = {}
        self.stack = 0
        """Identifies the network stack of the machine, within which a port number is unique."""
        self.missed_pings = 0
        """Number of consecutive pings without a reply."""
        self.is_closing = False
        self._log = launcher.run_dir.log(name)
        self._output = launcher.run_dir.remote_output(name, launcher.spec.logs)
        self._earlier_output_bytes = self._output_bytes()
        self._command = spawn(command, self._output)
        assert self._command.stdout is not None
        assert self._command.stdin is not None
        self.pipes = Pipes(loop, self._command.stdout.fileno(), self._command.stdin.fileno(), self)

    @property
    def is_ready(self) -> bool:
        """Whether the agent can start processes."""
        return bool(self.address) and not self.is_closing

    def release(self, slack_s: float = 0.0) -> None:
        """Stop all processes of the agent, and release the machine. `slack_s` is further time for a slow one."""
        self.is_closing = True
        self.pipes.send("end", slack_s=slack_s)
        delay_s = EXIT_TIMEOUT_S + slack_s + 1 if self.address else 0
        self._loop.call_later(delay_s, self.pipes.close)

    def hand_over(self, other: AgentLink) -> None:
        """Move the processes that are waiting to start to `other`, and release this machine."""
        other.processes = self.processes
        self.processes = {}
        for process in other.processes.values():
            process.machine = other
        self.release()

    def cancel_start(self, name: str) -> None:
        """Report a process that has not been started yet as exited."""
        self._loop.call_later(0, lambda: self.on_ended(name, 0, last=False))

    def on_hello(self, version: str) -> None:
        self._earlier_output_bytes = self._output_bytes()  # a login banner explains no later failure
        may_be_upgraded = self._launcher.phase == "running" and version.endswith(PROTOCOL_SUFFIX)
        if version == VERSION or may_be_upgraded:
            self._launcher.on_agent_started(self)
        else:
            self._log_error(f"that machine has zkv {version}, this one {VERSION}: install the same version")
            self.pipes.close()

    def on_here(self, address: str, host: str, job: str, running: list[str], stack: int) -> None:
        """Handle the agent's report that its machine is ready. `job` is the Slurm job and step, or empty."""
        self.address = address
        self.job = job
        self.running = running
        self.stack = stack
        self.missed_pings = 0
        self.host = self.host._replace(name=self.host.name or host)
        self._launcher.on_agent_ready(self)

    def on_pong(self, closed: list[int]) -> None:
        self.missed_pings = 0
        self._launcher.on_ports_closed(self.stack, closed)

    def on_ready(self, name: str, pid: int, endpoint: str, boot: int) -> None:
        process = self.processes.get(name)
        if process is not None:
            process.pid = pid
            process.endpoint = endpoint
            process.boot_id = boot
            self._launcher.on_child_ready(process)

    def on_ended(self, name: str, status: int | None, last: bool) -> None:
        """Handle the exit of a process. `status` is None if unknown. `last` means the agent is stopping or lost."""
        if last:
            self.is_closing = True
        process = self.processes.pop(name, None)
        if process is not None:
            process.up = False
            process.exit_status = status
            if status is None and not process.exit_reason:
                process.exit_reason = "has exited"
            self._launcher.on_child_exit(process)

    def on_log(self, name: str, text: bytes) -> None:
        if name in self.processes:
            with suppress(OSError), self._launcher.run_dir.log(name).open("ab") as log:
                log.write(text)

    def _log_error(self, message: str) -> None:
        """Add a line to the node's log, where the launcher looks for the reason of a failure."""
        line = json_line(logger.name, "ERROR", message) if self._launcher.spec.logs.is_json else one_line(message)
        self.on_log(self.name, f"{line}\n".encode())

    def _output_bytes(self) -> int:
        with suppress(OSError):
            return self._output.stat().st_size
        return 0

    def on_request(self, number: int, request: dict[str, Any]) -> None:
        """Execute a manager's request on the launcher's state store, and send the reply under the same `number`."""
        parsed = StoreRead(**request) if "whole" in request else Swap(**request)
        answer = self._launcher.serve_store_request(parsed)
        self.pipes.send("answer", number=number, answer=answer)

    def on_closed(self) -> None:
        self.is_closing = True
        threading.Thread(target=self._reap).start()

    def _reap(self) -> None:
        """Wait for ssh or srun to exit, because its last output may give the reason. Runs in a thread."""
        stop_command(self._command, grace_s=1.0)
        self._loop.post(self._on_disconnected)

    def _on_disconnected(self) -> None:
        if self._output != self._log and self._output_bytes() > self._earlier_output_bytes:
            self._log_error(last_line(self._output))
        self._launcher.on_agent_lost(self)
        where = self.host.name or "another machine"
        for process in [*self.processes.values()]:
            process.was_reaped = False
            process.exit_reason = f"is unreachable on {where}" if self.address else f"could not be started on {where}"
            if not self.address and self._launcher.phase == "running":
                process.exit_reason += f" ({last_line(self._log)})"
            self.on_ended(process.name, None, last=True)
