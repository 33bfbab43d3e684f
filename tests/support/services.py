"""Real etcd, sshd and Slurm for tests and experiments, with all their files in a temporary directory.

The machines of a `Site` are network namespaces, so their daemons can use the standard ports and are unreachable from
outside.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

from tests.support import namespaces
from tests.support.processes import Children, Closing, child_environment, free_ports
from zkv.runtime.manager.stores.etcd import Etcd
from zkv.runtime.manager.stores.interface import StoreUnavailable

PACKAGES: Final = {
    "etcd": "etcd-server",
    "promtool": "prometheus",
    "prometheus": "prometheus",
    "sshd": "openssh-server",
    "slurmd": "slurm-wlm munge",
    "redis-server": "redis-server",
}
LOGIN: Final = "login"
WAIT_S: Final = 60.0
QUICK_ETCD: Final = ("--heartbeat-interval=10", "--election-timeout=50", "--bcrypt-cost=4")
"""Flags with which an etcd of one member starts sooner."""
_SLURM: Final = """\
ClusterName=zkv
SlurmctldHost={hostname}({address})
AuthInfo=socket={home}/munge.sock
ProctrackType=proctrack/pgid
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmUser=root
StateSaveLocation={home}
SlurmdSpoolDir={home}/spool-%n
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/slurmd-%n.pid
ReturnToService=2
{nodes}
PartitionName=main Nodes=ALL Default=YES State=UP
"""


def missing(program: str) -> str | None:
    """Return an installation hint for one of `PACKAGES`, or None if it is installed."""
    return None if shutil.which(program) else f"there is no {program} here (apt install {PACKAGES[program]})"


@cache
def recent_etcd() -> str | None:
    """Return the path of etcd 3.5 or later: the one that `.ci/unpack-etcd` has unpacked, or the system's."""
    for program in filter(None, map(shutil.which, (str(Path(__file__).parents[2] / "build/etcd/etcd"), "etcd"))):
        command = ["env", "ETCD_UNSUPPORTED_ARCH=arm64", program, "--version"]
        found = re.search(
            r"Version: (\d+)\.(\d+)", subprocess.run(command, capture_output=True, text=True, check=False).stdout
        )
        if found and (int(found[1]), int(found[2])) >= (3, 5):
            return program
    return None


def until(holds: Callable[[], Any], what: str) -> Any:
    """Wait until `holds()` is true, and return that. Raises TimeoutError."""
    deadline_s = time.monotonic() + WAIT_S
    while not (found := holds()):
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"never happened: {what}")
        time.sleep(0.05)
    return found


def start_etcd(
    children: Children,
    members: int = 3,
    host: str = "127.0.0.1",
    scheme: str = "http",
    flags: Sequence[str] = (),
    program: str = "etcd",
) -> tuple[str, list[subprocess.Popen[bytes]]]:
    """Start etcd and wait until it responds. Return the URL for --state and the processes."""
    ports = free_ports(2 * members)
    peers = {f"etcd{place}": f"http://127.0.0.1:{ports.pop()}" for place in range(members)}
    processes = []
    for (name, peer), port in zip(peers.items(), ports, strict=True):
        command = [program, f"--name={name}", f"--initial-cluster={','.join(map('='.join, peers.items()))}", *flags]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        command += [f"--{flag}-client-urls={scheme}://{host}:{port}" for flag in ("listen", "advertise")]
        processes.append(children.start(name, ["env", "ETCD_UNSUPPORTED_ARCH=arm64", *command]))
    url = f"{scheme.replace('http', 'etcd')}://{','.join(f'{host}:{port}' for port in ports)}/test"

    def answers() -> bool:
        with suppress(StoreUnavailable), closing(Etcd(url)) as register:
            return bool(register.read())
        return False

    until(answers, "etcd answers")
    return url, processes


class Site(Closing):
    """Machines that run sshd or slurmd, and a login machine. The calling thread is on the login machine until
    `close`.
    """

    def __init__(self, daemon: str, hosts: Sequence[str]) -> None:
        self.hosts = hosts
        with ExitStack() as stack:
            self.network = stack.enter_context(namespaces.Network(LOGIN, *hosts))
            stack.enter_context(self.network.entered(LOGIN))
            self.children = stack.enter_context(Children())
            stack.callback(self.power_off, LOGIN, *hosts)
            self.home = self.children.directory
            self._home_fd = os.open(self.home, os.O_RDONLY)
            stack.callback(os.close, self._home_fd)
            path = os.pathsep.join((str(self.home), str(Path(sys.executable).parent), os.environ["PATH"]))
            self.variables = {"HOME": str(self.home), "TMPDIR": str(self.home), "PATH": path}
            self.variables |= {"SLURM_CONF": str(self.home / "slurm.conf")}
            (self._start_ssh if daemon == "sshd" else self._start_slurm)()
            self._stack = stack.pop_all()

    def run(self, command: str, status: int | None = 0) -> str:
        """Run a shell command and return its output. Raises RuntimeError if its exit status is not `status`."""
        done = subprocess.run(
            ["bash", "-c", f"exec 2>&1 < /dev/null\n{command}"],
            cwd=self.home,
            env=child_environment() | self.variables,
            stdout=subprocess.PIPE,
            text=True,
            timeout=2 * WAIT_S,
            check=False,
        )
        if status not in (None, done.returncode):
            raise RuntimeError(f"`{command}` ended with status {done.returncode}: {done.stdout}")
        return done.stdout

    def pids(self, host: str) -> list[int]:
        """Return the pids of all processes on a machine."""
        return [int(pid) for pid in namespaces.ip("netns", "pids", self.network.path_of(host).name).split()]

    def power_off(self, *hosts: str) -> None:
        """Kill all processes on these machines."""
        for pid in {pid for host in hosts for pid in self.pids(host)} - {os.getpid()}:
            with suppress(OSError):
                if b"resource_tracker" not in Path(f"/proc/{pid}/cmdline").read_bytes():  # the tracker is our own
                    os.kill(pid, signal.SIGKILL)

    def close(self) -> None:
        self._stack.close()

    def _start(self, host: str, program: str, *arguments: str) -> None:
        variables = map("=".join, self.variables.items())
        command = ["env", *variables, shutil.which(program) or program, *arguments]
        # Not `ip netns exec`, which hides the cgroups from slurmd.
        self.children.start(f"{program}-{host}", ["nsenter", f"--net={self.network.path_of(host)}", *command])

    def _start_ssh(self) -> None:
        home = self.home
        Path("/run/sshd").mkdir(exist_ok=True)
        self.run("ssh-keygen -q -t ed25519 -N '' -f key; echo \"* $(cat key.pub)\" > known_hosts")
        (home / "ssh").write_text(
            f'#!/bin/sh\nexec {shutil.which("ssh")} -F {shlex.quote(str(home))}/ssh_config "$@"\n'
        )
        (home / "ssh").chmod(0o755)
        self.publish_addresses()
        for host in self.hosts:
            (home / host).mkdir()
            options = [
                f"AuthorizedKeysFile={home}/key.pub",
                "StrictModes=no",
                "PidFile=none",
                "PasswordAuthentication=no",
            ]
            options.append(f"SetEnv=HOME={home / host} PYTHONPATH={child_environment().get('PYTHONPATH', '')}")
            self._start(host, "sshd", "-De", "-f/dev/null", f"-h{home}/key", *(f"-o{option}" for option in options))
        until(lambda: not self.run("; ".join(f"ssh {host} true" for host in self.hosts), None), "sshd lets in")

    def publish_addresses(self) -> None:
        """Write the machines' current addresses to the ssh configuration, in place of DNS."""
        lines = [f"IdentityFile {self.home}/key", f"UserKnownHostsFile {self.home}/known_hosts", "UpdateHostKeys no"]
        lines += ["KexAlgorithms curve25519-sha256"]
        lines += [f"Host {host}\n  HostName {self.network.address_of(host)}" for host in self.hosts]
        (self.home / "ssh_config").write_text("\n".join(lines))

    def _start_slurm(self) -> None:
        home, address_of = self.home, self.network.address_of
        nodes = "\n".join(f"NodeName={host} NodeAddr={address_of(host)} CPUs=4 RealMemory=16384" for host in self.hosts)
        hostname = socket.gethostname().partition(".")[0]
        # The paths of their sockets must be short.
        short = f"/proc/{os.getpid()}/fd/{self._home_fd}"
        (home / "slurm.conf").write_text(
            _SLURM.format(hostname=hostname, address=address_of(LOGIN), home=short, nodes=nodes)
        )
        self.run("mungekey --create --keyfile=munge.key")
        files = [f"--{kind}-file={home}/munge.{kind}" for kind in ("key", "pid", "seed")]
        self._start(LOGIN, "munged", "--foreground", "--force", f"--socket={short}/munge.sock", *files)
        until((home / "munge.sock").exists, "munged listens")
        self._start(LOGIN, "slurmctld", "-D")
        for host in self.hosts:
            self._start(host, "slurmd", "-D", "-N", host)
        until(lambda: self.run("sinfo -hNo %t", None).split() == ["idle"] * len(self.hosts), "Slurm has its machines")
