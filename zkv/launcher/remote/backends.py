"""The backends for ssh and Slurm. A backend chooses the machine for a node, and the command that starts its agent."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zkv.errors import SettingError
from zkv.launcher.files.logfile import last_line
from zkv.launcher.loop import Loop
from zkv.launcher.remote import slurm
from zkv.launcher.remote.hostfile import Host, read_hosts
from zkv.launcher.spec import Remote

EXCLUDE_S: Final = 30.0
"""How long a machine of a job is excluded after an agent has failed on it."""
JOB_POLL_S: Final = 10.0
"""Interval between polls of a job whose salloc has exited."""
_FIND_PYTHON: Final = (
    'for p in {}; do "$p" -P -c "import zkv.launcher.remote" 2>/dev/null '
    '&& exec "$p" -P -m zkv.launcher.remote.agent; done; '
    "echo {} >&2; exit 2"
)


class Backend(ABC):
    """A source of machines. The constructor raises SettingError if the backend's `program` is not installed."""

    persistent = False
    """Whether processes outlive their agent."""
    dead_s = 0.0
    """The silence after which the cluster declares a node down."""

    def __init__(self, remote: Remote, program: str) -> None:
        self._remote = remote
        self._failed_s: dict[str, float] = {}
        if shutil.which(program) is None:
            raise SettingError(f"--on {remote.on} needs the command {program}, which is not installed on this machine")

    @abstractmethod
    def size(self) -> int | None:
        """Return the number of machines, or None if any number can be requested."""

    @abstractmethod
    def place(self, name: str, previous: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        """Return the host for a node, and the command that starts its agent. Raises SettingError.

        `previous` is the node's last host, and `taken` counts the other nodes on each host. If the returned host has no
        name, it is chosen when the command runs.
        """

    def begin(
        self, loop: Loop, nodes: int, log: Path, on_done: Callable[[], None], on_lost: Callable[[str], None]
    ) -> None:
        """Acquire machines. Call `on_done` when they are available, and `on_lost(reason)` if they are lost."""
        on_done()

    def record_failure(self, host: str) -> None:
        """Record that an agent could not be started on the host, or has stopped responding."""
        self._failed_s[host] = time.monotonic()

    def record_success(self, host: str) -> None:
        """Record that an agent has started on the host, which clears its earlier failures."""
        self._failed_s.pop(host, None)

    def check(self, previous: Collection[str], copies: int) -> None:  # noqa: B027
        """Raise SettingError unless a cluster with `copies` replicas that ran on the `previous` hosts can resume."""

    def close(self) -> None:  # noqa: B027
        """Release the machines."""

    def _agent_command(self, host: Host) -> list[str]:
        python = host.python or self._remote.python
        if python:
            candidates = f"~/{shlex.quote(python[2:])}" if python.startswith("~/") else shlex.quote(python)
            problem = f"{python} is not a Python with this version of zkv"
        else:
            beside = '"$(dirname "$(readlink -f "$(command -v zkv-node || echo ~/.local/bin/zkv-node)")")/python"'
            candidates = f"{shlex.quote(sys.executable)} {beside} ~/.venv/bin/python python3"
            problem = "no Python with zkv was found"
        return [
            "sh",
            "-c",
            _FIND_PYTHON.format(candidates, shlex.quote(f"{problem}: install zkv there, or use --python PATH")),
        ]


class Ssh(Backend):
    """Uses the hosts in a file, which is read again for each placement. A node stays on the host that has its data."""

    persistent = True

    def __init__(self, remote: Remote) -> None:
        super().__init__(remote, "ssh")
        self._file = remote.on.removeprefix("ssh:")

    def size(self) -> int:
        return len(read_hosts(self._file))

    def check(self, previous: Collection[str], copies: int) -> None:
        gone = sorted({*previous} - {*read_hosts(self._file)})
        if len(gone) >= copies:
            raise SettingError(f"the cluster has data on {', '.join(gone)}: list these hosts in {self._file}")

    def place(self, name: str, previous: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        hosts = read_hosts(self._file)
        if previous and previous not in self._failed_s:
            hosts.setdefault(previous, Host(previous))  # keep an unlisted host for as long as it responds
        host = hosts.get(previous) or hosts[min(hosts, key=taken.__getitem__)]
        options = [*self._remote.options, *(f"-o{option}" for option in _ssh_options(self.dead_s))]
        login = []
        if host.user:
            login += ["-l", host.user]
        if host.port:
            login += ["-p", host.port]
        return host, ["ssh", "-T", *options, *login, host.name, shlex.join(["exec", *self._agent_command(host)])]


def _ssh_options(dead_s: float) -> list[str]:
    """Return the options with which ssh gives up on a silent host, later than the cluster does."""
    connect_s = min(max(8, round(5 * dead_s)), 60)
    probes = max(5, round(dead_s))
    return ["BatchMode=yes", f"ConnectTimeout={connect_s}", "ServerAliveInterval=2", f"ServerAliveCountMax={probes}"]


class Allocation(Backend):
    """Uses the Slurm job in which the launcher runs. Each agent is a job step that overlaps with the job's own work.

    The job counts as ended only when the controller says so. The messages of srun prove nothing: it also prints
    "Expired or invalid job" when the controller is too busy to reply.
    """

    def __init__(self, remote: Remote) -> None:
        super().__init__(remote, "srun")
        self._job = ""
        self._hosts: list[str] = []
        self._cluster_flags: list[str] = []
        self._suspects: set[str] = set()
        """Hosts on which a step has failed. While there are any, a query to the controller is in flight."""

    def size(self) -> int | None:
        if "SLURM_JOB_NODELIST" not in os.environ:
            raise SettingError("--on allocation works only inside sbatch or salloc: use --on slurm to request machines")
        self._job = os.environ["SLURM_JOB_ID"]
        self._hosts = self._hosts or slurm.job_hosts()
        self._cluster_flags = slurm.cluster_flags(self._remote.options, os.environ.get("SLURM_CLUSTER_NAME", ""))
        return len(self._hosts)

    def begin(
        self, loop: Loop, nodes: int, log: Path, on_done: Callable[[], None], on_lost: Callable[[str], None]
    ) -> None:
        self._loop = loop
        self._on_lost = on_lost
        try:
            self.size()
        except SettingError as error:
            on_lost(str(error))
            return
        on_done()

    def record_failure(self, host: str) -> None:
        if host in self._hosts:
            if not self._suspects:
                self._query_state(self._attribute_failures)
            self._suspects.add(host)

    def record_success(self, host: str) -> None:
        super().record_success(host)
        self._suspects.discard(host)

    def _attribute_failures(self, state: slurm.JobState) -> None:
        hosts = self._suspects
        self._suspects = set()
        if state == "ended":
            self._on_lost(f"job {self._job} has ended")
        elif state == "alive":  # otherwise the controller is at fault, and the same machines are retried
            for host in hosts:
                super().record_failure(host)

    def _query_state(self, on_done: Callable[[slurm.JobState], None]) -> None:
        """Query the job's state in a thread, and call `on_done` with it from the loop."""

        def query() -> None:
            state = slurm.job_state(self._job, self._cluster_flags)
            self._loop.post(lambda: on_done(state))

        threading.Thread(target=query, name="squeue", daemon=True).start()

    def _usable_hosts(self) -> list[str]:
        return [host for host in self._hosts if time.monotonic() - self._failed_s.get(host, -EXCLUDE_S) >= EXCLUDE_S]

    def place(self, name: str, previous: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        host = Host(min(self._usable_hosts() or self._hosts, key=lambda host: (taken[host], host != previous)))
        step = [
            f"--jobid={self._job}",
            f"--nodelist={host.name}",
            "--overlap",
            "--whole",
            "--gres=none",
            "--immediate=10",
            *self._cluster_flags,
        ]
        return host, [*_srun(name), *step, *self._agent_command(host)]


class Slurm(Allocation):
    """Submits one job for the initial machines, so that they arrive together, and one more for each later machine."""

    _salloc: subprocess.Popen[bytes] | None = None
    _is_orphaned = False
    """Whether salloc has exited while the job may still exist."""

    def size(self) -> None:
        return None

    def begin(
        self, loop: Loop, nodes: int, log: Path, on_done: Callable[[], None], on_lost: Callable[[str], None]
    ) -> None:
        self._loop = loop
        self._on_lost = on_lost
        # The job lasts as long as `cat`, which exits when the launcher does, for whatever reason.
        script = 'echo "$SLURM_JOB_ID:$SLURM_CLUSTER_NAME" $(unset SLURM_CLUSTERS; scontrol show hostnames); exec cat'
        command = ["salloc", f"--nodes={nodes}", "--job-name=zkv", "--no-kill", "--kill-command", *self._remote.options]
        self._salloc = salloc = spawn([*command, "sh", "-c", script], log)
        assert salloc.stdout is not None
        output = salloc.stdout

        def read_allocation() -> None:
            words = output.readline().decode().split()
            if words:
                self._job, _, cluster = words[0].partition(":")
                self._hosts = words[1:]
                self._cluster_flags = slurm.cluster_flags(self._remote.options, cluster)
                on_done()
                return
            loop.remove(output.fileno())
            if self._job:  # the job and its steps outlive a salloc that was killed
                self._is_orphaned = True
                self._query_state(confirm)
            else:
                on_lost(f"Slurm did not allocate machines ({last_line(log)})")

        def confirm(state: slurm.JobState) -> None:
            if state == "ended":
                self._is_orphaned = False
                on_lost(f"job {self._job} has ended ({last_line(log)})")
            else:
                loop.call_later(JOB_POLL_S, lambda: self._query_state(confirm))

        loop.add(output.fileno(), read_allocation)

    def place(self, name: str, previous: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        if any(not taken[host] for host in self._usable_hosts()):
            return super().place(name, previous, taken)
        avoided = sorted({*taken, *self._hosts})  # each host of the first job has a node, or has just failed
        others = [f"--exclude={','.join(avoided)}"] if avoided else []
        return Host(""), [
            *_srun(name),
            *others,
            *self._remote.options,
            *self._cluster_flags,
            *self._agent_command(Host("")),
        ]

    def close(self) -> None:
        if self._salloc is not None:
            stop_command(self._salloc, grace_s=2.0 if self._job else 0.0)
        if self._is_orphaned:
            slurm.cancel(self._job, self._cluster_flags)


def _srun(name: str) -> list[str]:
    return ["srun", "--nodes=1", "--ntasks=1", "--mpi=none", "--export=ALL", f"--job-name=zkv-{name}"]


def create_backend(remote: Remote) -> Backend:
    """Return the backend that `remote.on` selects. Raises SettingError."""
    kinds: Mapping[str, Callable[[Remote], Backend]] = {"ssh:": Ssh, "slurm": Slurm, "allocation": Allocation}
    kind = kinds.get("".join(remote.on.partition(":")[:2]))
    if kind is None:
        raise SettingError(f"--on takes ssh:FILE, slurm or allocation, not {remote.on!r}")
    return kind(remote)


def spawn(command: list[str], log: Path) -> subprocess.Popen[bytes]:
    """Start a backend's command, without the Slurm variables of the launcher's own job. Raises OSError."""
    with log.open("ab") as errors:
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=errors, env=slurm.environment(), start_new_session=True
        )


def stop_command(process: subprocess.Popen[bytes], grace_s: float) -> None:
    """Close the command's pipes and reap it. Terminate it after `grace_s`, and kill it if that fails."""
    for pipe in filter(None, (process.stdin, process.stdout)):
        pipe.close()
    for wait_s, escalate in ((grace_s, process.terminate), (2.0, process.kill)):
        with suppress(subprocess.TimeoutExpired):
            process.wait(wait_s)
        escalate()
    process.wait()
