"""The launcher's agent on another machine: starts a node and possibly a manager, and reports on them.

Under Slurm, the processes exit with their agent, like the rest of a job. Over ssh they are *persistent*: if the
connection breaks or the launcher is killed, only the agent exits, and the next agent adopts the processes that it finds
in its directory.
"""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgpack

from zkv import __version__
from zkv._release import FOR_AGENTS, import_now
from zkv.core.protocol.wire import PROTOCOL
from zkv.errors import SettingError, ZkvError
from zkv.launcher.files.log_follower import LogFollower
from zkv.launcher.files.logfile import last_line
from zkv.launcher.files.privacy import make_private
from zkv.launcher.loop import Loop
from zkv.launcher.processes import Child, Process, python_command, works_in
from zkv.launcher.remote.pipes import Pipes
from zkv.launcher.remote.slurm import local_environment
from zkv.runtime.client.discovery import address_of
from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.files.directories import make_directory
from zkv.runtime.files.format_version import check_version
from zkv.runtime.inspection import all_pids
from zkv.runtime.own_address import own_address
from zkv.runtime.parent_process import BOOT_ID_ENV, DRAINED, random_id
from zkv.runtime.system import has_proc, is_listened_on, signal_process, start_time_of
from zkv.runtime.transport.addresses import route_to, stack_id
from zkv.runtime.wal.node_directory import adopt_copy, is_copy

PROTOCOL_SUFFIX: Final = f" (protocol {PROTOCOL})"
VERSION: Final = f"{__version__}{PROTOCOL_SUFFIX}"
"""During an upgrade, a launcher works with agents of the next release, so their messages must stay compatible."""
SECRET: Final = "secret"
STORE_SOCKET: Final = "register.sock"
"""Files in the agent's directory, which is the working directory of its processes."""
POLL_S: Final = 0.2
EXIT_TIMEOUT_S: Final = 2.0
LOG_BYTES: Final = 65_536
"""One poll forwards this many bytes of each log, and the rest of the last line."""
_RECORD: Final = "processes.json"
_RECORD_VERSION: Final = 1
"""Stored in the first entry, which describes the agent itself."""


class _Adopted(Process):
    """A process that an earlier agent started."""

    pid: int

    def __init__(self, record: dict[str, Any]) -> None:
        super().__init__(record["name"], int(record.get("boot", "0"), 16))
        self.pid = record["pid"]
        self.start_time = record["start_time"]
        self.endpoint = record.get("endpoint")

    @property
    def is_running(self) -> bool:
        return self.start_time is not None and start_time_of(self.pid) == self.start_time

    def signal(self, number: int) -> None:
        signal_process(self.pid, self.start_time, number)

    def kill(self) -> None:
        """Kill the process, and wait until it has exited and released its ports and locks."""
        self.signal(signal.SIGKILL)
        until_s = time.monotonic() + EXIT_TIMEOUT_S
        while self.is_running and time.monotonic() < until_s:
            time.sleep(0.01)


def _running_in(directory: Path) -> list[_Adopted]:
    """Return the servers and any earlier agent that are running in this directory. Raises SettingError.

    The record file only adds their names and endpoints, because it may be lost, a copy, or older than the last reboot.
    """
    found = {}
    candidates = all_pids() if has_proc() else []  # without /proc, `works_in` accepts every process
    for pid in candidates:
        if works_in(pid, directory):
            found[pid] = _Adopted({"name": "", "pid": pid, "start_time": start_time_of(pid)})
    try:
        records = json.loads((directory / _RECORD).read_bytes())
        check_version(records if isinstance(records, dict) else records[0], _RECORD_VERSION, directory / _RECORD)
        found |= {
            process.pid: process
            for process in map(_Adopted, records)
            if process.is_running and works_in(process.pid, directory)
        }
    except SettingError:
        raise
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        pass
    return [process for process in found.values() if process.pid != os.getpid()]


class Agent:
    """Executes the launcher's messages. Each `on_` method handles one; its name and parameters are the protocol."""

    def __init__(self) -> None:
        self._loop = Loop()
        self._pipes = Pipes(self._loop, 0, 1, self)
        self._directory: Path | None = None
        self._persistent = self._is_stopping = False
        self._processes: dict[str, Process] = {}
        self._terminated: set[str] = set()
        self._logs: dict[str, LogFollower] = {}
        self._store_client: socket.socket | None = None
        """The connection of a manager that is waiting for a reply from the launcher's state store."""
        self._store_request_id = 0
        """The number of that manager's request."""

    def run(self) -> None:
        self._loop.on_signals((signal.SIGTERM, signal.SIGINT, signal.SIGHUP), self._on_signal)
        self._pipes.send("hello", version=VERSION)
        self._poll()
        try:
            while self._pipes.is_open and (self._processes or not self._is_stopping):
                self._loop.run_once()
        finally:
            for log in self._logs.values():
                log.close()
            if self._directory is not None and not (self._persistent and self._processes):
                shutil.rmtree(self._directory, ignore_errors=True)
            self._loop.close()

    def _on_signal(self) -> None:
        if self._persistent:
            self._pipes.close()
        else:
            self.on_end()

    def on_closed(self) -> None:
        pass  # `run` returns once the pipes are closed

    def on_begin(self, directory: str, retired: list[str], address: str, hosts: Sequence[str]) -> None:
        """Set up the agent's directory, adopt the processes running there, and report that the machine is ready.

        `directory` is "" unless processes are persistent. `retired` lists the directories of discarded clusters, whose
        processes are killed and whose files are deleted. `address` is the one to listen on, or "" to detect it.
        `hosts` names some machines of the cluster, possibly including this one.
        """
        for old_directory in map(Path, map(os.path.expanduser, retired)):
            for process in [process for run in old_directory.glob("*/run") for process in _running_in(run)]:
                process.kill()
            shutil.rmtree(old_directory, ignore_errors=True)
        self._persistent = bool(directory)
        own = Path(directory).expanduser().absolute() / "run" if directory else Path(tempfile.mkdtemp(prefix="zkv-"))
        make_directory(own)
        if self._persistent:
            make_private(own.parent, ("run", "data"))
        wanted = address
        address = address or _own_address(hosts)
        for process in _running_in(own):
            if _is_usable(process.endpoint, wanted):
                self._processes[process.name] = process
            else:  # the previous agent, or a server whose endpoint is unknown or no longer usable
                process.kill()
        self._directory = own
        os.chdir(own)  # so that the next agent recognizes this one
        self._logs = {log.stem: LogFollower(log, log.stat().st_size) for log in own.glob("*.log")}
        self._write_record()
        self._listen(own / STORE_SOCKET)
        job = ".".join(filter(None, map(os.environ.get, ("SLURM_JOB_ID", "SLURM_STEP_ID"))))
        host = os.environ.get("SLURMD_NODENAME", "")
        self._pipes.send("here", address=address, host=host, job=job, running=[*self._processes], stack=stack_id())

    def on_ping(self, ports: list[int]) -> None:
        """Reply with those `ports` of lost nodes that are closed. A closed port proves a node's death (SAFETY 32)."""
        self._pipes.send("pong", closed=[port for port in ports if not is_listened_on(port)])

    def on_secret(self, text: str) -> None:
        write_atomically(self._file(SECRET), text, sync=False)  # no fsync: every new agent receives it again

    def on_restore(self, name: str, directory: str) -> None:
        """Allow the node to use its data directory even though that is a copy."""
        data = Path(directory).expanduser()
        if name not in self._processes and is_copy(data):
            adopt_copy(data)

    def on_start(self, name: str, module: str, arguments: list[str], environment: dict[str, str]) -> None:
        """Start a process. If it is already running, report it as ready instead."""
        if name in self._processes:
            self._report_ready(self._processes[name])
        elif not self._is_stopping:
            boot = random_id()
            self._processes[name] = Child(
                self._loop,
                name,
                python_command(module, *map(os.path.expanduser, arguments), "--secret", str(self._file(SECRET))),
                log=self._file(f"{name}.log"),
                on_ready=self._report_ready,
                on_exit=self._report_exit,
                boot_id=boot,
                environment={BOOT_ID_ENV: f"{boot:016x}"} | environment,
                persistent=self._persistent,
            )
            self._write_record()

    def on_signal(self, name: str, number: int) -> None:
        if name in self._processes:
            if number in (signal.SIGTERM, signal.SIGINT):
                self._terminated.add(name)
            self._processes[name].signal(number)

    def on_end(self, slack_s: float = 0.0) -> None:
        """Terminate all processes, and kill those that remain after `EXIT_TIMEOUT_S + slack_s`. Then exit."""
        self._is_stopping = True
        for process in self._processes.values():
            process.terminate()
        self._loop.call_later(EXIT_TIMEOUT_S + slack_s, self._kill)

    def _kill(self) -> None:
        for process in self._processes.values():
            process.signal(signal.SIGKILL)

    def _file(self, name: str) -> Path:
        assert self._directory is not None
        return self._directory / name

    def _write_record(self) -> None:
        own = {"name": "keeper", "pid": os.getpid(), "start_time": start_time_of(os.getpid())}
        records = [own | {"version": _RECORD_VERSION}, *(process.record() for process in self._processes.values())]
        with suppress(OSError):  # a full disk must not stop the running processes
            write_atomically(self._file(_RECORD), json.dumps(records), sync=False)

    def _report_ready(self, process: Process) -> None:
        self._write_record()
        self._forward_log(process.name)
        self._pipes.send("ready", name=process.name, pid=process.pid, endpoint=process.endpoint, boot=process.boot_id)

    def _report_exit(self, process: Process) -> None:
        """Report an exit. Status 0 prevents a respawn, so it is sent only if the node was drained or told to stop."""
        name = process.name
        status = process.exit_status
        del self._processes[name]
        self._forward_log(name)
        if not status:
            has_left = name in self._terminated or DRAINED in last_line(self._file(f"{name}.log"))
            if has_left:
                status = 0
            elif status == 0:  # an unknown status, which is None, stays unknown
                status = -signal.SIGTERM
        self._terminated.discard(name)
        self._pipes.send("ended", name=name, status=status, last=self._is_stopping)

    def _poll(self) -> None:
        for process in [*self._processes.values()]:
            if not self._pipes.unsent:
                self._forward_log(process.name)
            if isinstance(process, Child):
                process.reap()
            elif isinstance(process, _Adopted) and not process.is_running:
                self._report_exit(process)
        self._loop.call_later(POLL_S, self._poll)

    def _forward_log(self, name: str) -> None:
        log = self._logs.setdefault(name, LogFollower(self._file(f"{name}.log")))
        text = b""
        while len(text) < LOG_BYTES:
            lines = log.read()
            if not lines:
                break
            text += lines
        if name not in self._processes:
            text += log.read_unfinished()
        if text:
            self._pipes.send("log", name=name, text=text)

    # --- relay to the launcher's state store (`zkv.runtime.manager.stores.via_launcher`) ------------------------------

    def _listen(self, path: Path) -> None:
        listener = socket.socket(socket.AF_UNIX)
        path.unlink(missing_ok=True)
        with address_of(str(path)) as address:
            listener.bind(address)
        listener.listen()
        self._loop.add(listener.fileno(), lambda: self._relay(listener.accept()[0]))

    def _relay(self, manager: socket.socket) -> None:
        if self._store_client is not None:
            self._store_client.close()
        self._store_client = manager
        self._store_request_id += 1
        manager.settimeout(1.0)
        with suppress(OSError, ValueError), manager.makefile("rb") as stream:
            self._pipes.send("request", number=self._store_request_id, request=msgpack.unpackb(stream.read()))

    def on_answer(self, number: int, answer: list[Any]) -> None:
        """Forward the state store's reply to the manager. Drop it if the manager has sent a newer request."""
        if number == self._store_request_id and self._store_client is not None:
            with suppress(OSError), self._store_client:
                self._store_client.sendall(msgpack.packb(answer))


def _is_usable(endpoint: str | None, wanted: str) -> bool:
    """Return whether a process that listens at `endpoint` can be adopted. `wanted` is the hosts file's address, or "".

    On a machine with several addresses, ssh may arrive at a different one each time. So without `wanted`, the test is
    whether the kernel can still bind the address.
    """
    if not endpoint:
        return False
    address = endpoint.partition("//")[2].rpartition(":")[0].strip("[]")
    if wanted:
        return address == wanted
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def _own_address(hosts: Sequence[str]) -> str:
    """Return the address to listen on, normally the one by which ssh or Slurm reaches this machine. Raises OSError."""
    node = os.environ.get("SLURMD_NODENAME")
    if node:
        name = _slurm_address(node)
        return own_address(route_to(name).other, [name])
    connection = os.environ.get("SSH_CONNECTION")
    if connection:
        return own_address(connection.split()[2], hosts)
    return own_address("127.0.0.1", hosts, is_exposed=True)


def _slurm_address(node: str) -> str:
    """Return the name or address by which Slurm reaches one of its nodes."""
    command = ["scontrol", "show", "node", node]
    shown = subprocess.run(command, env=local_environment(), capture_output=True, text=True, check=False).stdout
    found = re.search(r"NodeAddr=(\S+)", shown)
    return found[1] if found else node


def main() -> None:
    """Run the agent until its launcher disconnects."""
    import_now(FOR_AGENTS)
    os.umask(0o077)
    try:
        Agent().run()
    except OSError as error:
        sys.exit(f"{error.filename or socket.gethostname()}: {error.strerror}")
    except ZkvError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
