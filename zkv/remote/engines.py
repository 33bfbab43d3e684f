"""What places processes: ssh, or Slurm. An engine chooses a machine for a node, and names the command that gets
there."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zkv.errors import SettingError
from zkv.local.journal import last_line
from zkv.local.loop import Loop
from zkv.local.plan import Remote
from zkv.remote.hosts import Host, read_hosts

SSH_OPTIONS: Final = ("BatchMode=yes", "ConnectTimeout=8", "ServerAliveInterval=2", "ServerAliveCountMax=5")
SHUNNED_S: Final = 30.0
"""A machine of a job on which nothing could be started is not tried again for so long."""
_FIND_PYTHON: Final = (
    'for p in {}; do "$p" -P -c "import zkv.remote" 2>/dev/null && exec "$p" -P -m zkv.remote.keeper; done; '
    "echo {} >&2; exit 2"
)


class Engine(ABC):
    """Raises SettingError if it is not there."""

    lasting = False
    """Whether processes outlive their keeper."""

    def __init__(self, remote: Remote, program: str) -> None:
        self._remote = remote
        self._failed_s: dict[str, float] = {}
        if shutil.which(program) is None:
            raise SettingError(f"--on {remote.on} needs the command {program}, and this machine has none")

    @abstractmethod
    def size(self) -> int | None:
        """How many machines there are; None: as many as are asked for."""

    @abstractmethod
    def place(self, name: str, former: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        """Where a node is to run, and the command for its keeper. `former`: where it was; `taken`: host -> other nodes
        there. A host without a name is the engine's to choose. Raises SettingError."""

    def begin(self, loop: Loop, nodes: int, log: Path, then: Callable[[], None], lost: Callable[[str], None]) -> None:
        """Call `then` when there are machines, and `lost` when there are none any more."""
        then()

    def failed(self, host: str, why: str) -> None:
        """No keeper could be started there."""
        self._failed_s[host] = time.monotonic()

    def check(self, former: Collection[str], copies: int) -> None:  # noqa: B027
        """Raise SettingError unless a cluster that was on these hosts can go on."""

    def close(self) -> None:  # noqa: B027
        """Give the machines back."""

    def _keeper(self, host: Host) -> list[str]:
        if said := host.python or self._remote.python:
            tried = f"~/{shlex.quote(said[2:])}" if said.startswith("~/") else shlex.quote(said)
            lack = f"{said} is no Python with this zkv"
        else:
            beside = '"$(dirname "$(readlink -f "$(command -v zkv-node || echo ~/.local/bin/zkv-node)")")/python"'
            tried = f"{shlex.quote(sys.executable)} {beside} ~/.venv/bin/python python3"
            lack = "no Python with zkv was found"
        return ["sh", "-c", _FIND_PYTHON.format(tried, shlex.quote(f"{lack}: install it there, or say --python PATH"))]


class Ssh(Engine):
    """The hosts of a file, which is read anew each time. A node stays where its data is."""

    lasting = True

    def __init__(self, remote: Remote) -> None:
        super().__init__(remote, "ssh")
        self._file = remote.on.removeprefix("ssh:")

    def size(self) -> int:
        return len(read_hosts(self._file))

    def check(self, former: Collection[str], copies: int) -> None:
        if len(gone := sorted({*former} - {*read_hosts(self._file)})) >= copies:
            raise SettingError(f"the cluster has its data on {', '.join(gone)}: {self._file} must name them so")

    def place(self, name: str, former: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        hosts = read_hosts(self._file)
        if former and former not in self._failed_s:
            hosts.setdefault(former, Host(former))  # as long as it answers
        host = hosts.get(former) or hosts[min(hosts, key=taken.__getitem__)]
        options = [*self._remote.options, *(f"-o{option}" for option in SSH_OPTIONS)]
        login = ["-l", host.user] * bool(host.user) + ["-p", host.port] * bool(host.port)
        return host, ["ssh", "-T", *options, *login, host.name, shlex.join(["exec", *self._keeper(host)])]


class Allocation(Engine):
    """The job of Slurm in which the launcher runs. Each keeper is a step, beside those of the job's own work."""

    def __init__(self, remote: Remote) -> None:
        super().__init__(remote, "srun")
        self._job = ""
        self._hosts: list[str] = []

    def size(self) -> int | None:
        if "SLURM_JOB_NODELIST" not in os.environ:
            raise SettingError("--on allocation works inside of sbatch or salloc; --on slurm asks for machines itself")
        self._job = os.environ["SLURM_JOB_ID"]
        self._hosts = subprocess.getoutput("scontrol show hostnames").split()
        return len(self._hosts)

    def begin(self, loop: Loop, nodes: int, log: Path, then: Callable[[], None], lost: Callable[[str], None]) -> None:
        self._lost = lost
        self.size()
        then()

    def failed(self, host: str, why: str) -> None:
        super().failed(host, why)
        if f"invalid job {self._job}" in why:
            self._lost(f"job {self._job} has ended")

    def _sound(self) -> list[str]:
        return [host for host in self._hosts if time.monotonic() - self._failed_s.get(host, -SHUNNED_S) >= SHUNNED_S]

    def place(self, name: str, former: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        host = Host(min(self._sound() or self._hosts, key=lambda one: (taken[one], one != former)))
        step = [
            f"--jobid={self._job}",
            f"--nodelist={host.name}",
            "--overlap",
            "--whole",
            "--gres=none",
            "--immediate=10",
        ]
        return host, [*_srun(name), *step, *self._keeper(host)]


class Slurm(Allocation):
    """A job of the launcher's own, so that all machines come at once. Each one that is needed later is another job."""

    _holder: subprocess.Popen[bytes] | None = None

    def size(self) -> None:
        return None

    def begin(self, loop: Loop, nodes: int, log: Path, then: Callable[[], None], lost: Callable[[str], None]) -> None:
        self._lost = lost
        # The job lasts while `cat` does, and that ends with the launcher, however this ends.
        holds = "echo $SLURM_JOB_ID $(scontrol show hostnames); exec cat"
        asks = ["salloc", f"--nodes={nodes}", "--job-name=zkv", "--no-kill", "--kill-command", *self._remote.options]
        self._holder = holder = spawn([*asks, "sh", "-c", holds], log)
        assert holder.stdout is not None
        said = holder.stdout

        def hear() -> None:
            if words := said.readline().decode().split():
                self._job, *self._hosts = words
                then()
            else:
                loop.remove(said.fileno())
                lost(
                    f"job {self._job} has ended ({last_line(log)})"
                    if self._job
                    else f"Slurm gives no machines ({last_line(log)})"
                )

        loop.add(said.fileno(), hear)

    def place(self, name: str, former: str, taken: Counter[str]) -> tuple[Host, list[str]]:
        if any(not taken[host] for host in self._sound()):
            return super().place(name, former, taken)
        others = [f"--exclude={','.join(taken)}"] * bool(taken)
        return Host(""), [*_srun(name), *others, *self._remote.options, *self._keeper(Host(""))]

    def close(self) -> None:
        if self._holder is not None:
            end(self._holder, patience_s=2.0 if self._job else 0.0)


def _srun(name: str) -> list[str]:
    return ["srun", "--nodes=1", "--ntasks=1", "--mpi=none", "--export=ALL", f"--job-name=zkv-{name}"]


def engine_of(remote: Remote) -> Engine:
    """Raises SettingError."""
    kinds: Mapping[str, Callable[[Remote], Engine]] = {"ssh:": Ssh, "slurm": Slurm, "allocation": Allocation}
    kind = kinds.get("".join(remote.on.partition(":")[:2]))
    if kind is None:
        raise SettingError(f"--on takes ssh:FILE, slurm or allocation, not {remote.on!r}")
    return kind(remote)


def spawn(command: list[str], log: Path) -> subprocess.Popen[bytes]:
    """Run a command of an engine. What the launcher's own job has asked for is not meant for it. Raises OSError."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("SLURM_", "SRUN_")) or "CONF" in name
    }
    with log.open("ab") as errors:
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=errors, env=environment, start_new_session=True
        )


def end(process: subprocess.Popen[bytes], patience_s: float) -> None:
    """Close its pipes, and see to it that it ends."""
    for pipe in filter(None, (process.stdin, process.stdout)):
        pipe.close()
    for wait_s, urge in ((patience_s, process.terminate), (2.0, process.kill)):
        with suppress(subprocess.TimeoutExpired):
            process.wait(wait_s)
        urge()
    process.wait()
