"""Run each process of a cluster in its own network namespace, so that partitions happen in the network itself.

A veth pair connects each namespace (`ip netns`) to a bridge, which has a namespace of its own. Removing a port from the
bridge is a silent partition: `eth0` stays up, but no packet arrives. The machine's own network gets no interface and no
address.

`missing` reports what the machine lacks for this. Namespaces are named zkv-PID-NAME after the process that created
them, and are removed at the end of the `with` block. If that process is killed, the next one that creates namespaces
removes them.
"""

from __future__ import annotations

import ctypes
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from tests.support.processes import Children, Closing
from zkv import Client
from zkv.core.settings import BOOT_ID_HIGH, BOOT_ID_LOW
from zkv.errors import TimedOut
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.admin_waits import poll_until_drained, poll_until_settled
from zkv.runtime.parent_process import BOOT_ID_ENV
from zkv.runtime.transport import sockets

RUN: Final = Path("/run/netns")
"""Where `ip netns` keeps the names."""
BRIDGE: Final = "bridge"
"""Name of the bridge, and of the namespace that contains nothing else."""
CLIENTS: Final = "clients"
MANAGER: Final = "manager"
SUBNET: Final = "10.10.10"
"""It is used within the namespaces alone, so it cannot collide with anything."""
PORT: Final = 5550
ADMIN_S: Final = 10.0
_CLONE_NEWNET: Final = 0x40000000


def missing() -> str | None:
    """Return the reason why this machine cannot create a `Network`, or None if it can."""
    if not sys.platform.startswith("linux"):
        return "network namespaces are Linux's"
    if shutil.which("ip") is None:
        return "there is no `ip` here (apt install iproute2)"
    if os.geteuid() != 0:
        return "making network namespaces takes root"
    name = f"zkv-{os.getpid()}-try"
    try:
        ip("netns", "add", name)
        ip("-n", name, "link", "add", "one", "type", "veth", "peer", "name", "two")
        ip("-n", name, "link", "add", "bridge", "type", "bridge")
    except OSError as error:
        return f"this machine does not allow it: {error}"
    finally:
        if (RUN / name).exists():
            ip("netns", "del", name)
    return None


class Network(Closing):
    """A context manager that makes a namespace for each of `names`, all connected by a bridge, and always removes them.
    Processes in them must have ended by then."""

    def __init__(self, *names: str) -> None:
        self._prefix = f"zkv-{os.getpid()}-"
        self._numbers: dict[str, int] = {}
        self._renumbered: dict[str, int] = {}
        remove_abandoned()
        try:
            ip("netns", "add", self.path_of(BRIDGE).name)
            ip("-n", self.path_of(BRIDGE).name, "link", "add", BRIDGE, "type", "bridge")
            ip("-n", self.path_of(BRIDGE).name, "link", "set", BRIDGE, "up")
            for name in names:
                self.add(name)
        except BaseException:
            self.close()
            raise

    def path_of(self, name: str) -> Path:
        """Return the file of a namespace. Its last part is the name that `ip` uses."""
        return RUN / (self._prefix + name)

    def add(self, name: str) -> None:
        """Make one more namespace, connected to all others."""
        number = len(self._numbers) + 1
        own, bridge = self.path_of(name).name, self.path_of(BRIDGE).name
        ip("netns", "add", own)
        self._numbers[name] = number
        # Both ends are made in their namespaces, so neither is ever in the machine's own network.
        ip("link", "add", "eth0", "netns", own, "type", "veth", "peer", "name", f"port{number}", "netns", bridge)
        ip("-n", own, "address", "add", f"{self.address_of(name)}/24", "dev", "eth0")
        ip("-n", own, "link", "set", "lo", "up")
        ip("-n", own, "link", "set", "eth0", "up")
        ip("-n", bridge, "link", "set", f"port{number}", "master", BRIDGE, "up")

    def __contains__(self, name: str) -> bool:
        return name in self._numbers

    def address_of(self, name: str) -> str:
        """Return the IPv4 address of a namespace."""
        return f"{SUBNET}.{self._renumbered.get(name, self._numbers[name])}"

    def renumber(self, name: str) -> None:
        """Give a namespace an address that has not been used before."""
        self._renumbered[name] = max(self._renumbered.values(), default=100) + 1
        ip("-n", self.path_of(name).name, "address", "flush", "dev", "eth0")
        ip("-n", self.path_of(name).name, "address", "add", f"{self.address_of(name)}/24", "dev", "eth0")

    def cut(self, name: str) -> None:
        """Take a namespace off the bridge."""
        ip("-n", self.path_of(BRIDGE).name, "link", "set", f"port{self._numbers[name]}", "nomaster")

    def heal(self, name: str) -> None:
        """Put a namespace back on the bridge."""
        ip("-n", self.path_of(BRIDGE).name, "link", "set", f"port{self._numbers[name]}", "master", BRIDGE)

    def command(self, name: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` in a namespace. `ip` replaces itself by the command, so the
        process is the same."""
        return ["ip", "netns", "exec", self.path_of(name).name, *command]

    @contextmanager
    def entered(self, name: str) -> Iterator[None]:
        """During the block this thread is in a namespace, with all threads, processes and sockets that it makes.
        Sockets that exist stay where they are."""
        with Path("/proc/thread-self/ns/net").open("rb") as before, self.path_of(name).open("rb") as inside:
            _set_namespace(inside.fileno())
            sockets.reset_context()
            try:
                yield
            finally:
                _set_namespace(before.fileno())
                sockets.reset_context()

    def close(self) -> None:
        """Remove all namespaces. May be called again."""
        failures = []
        for path in sorted(RUN.glob(f"{self._prefix}*")):
            try:
                ip("netns", "del", path.name)
            except OSError as error:
                failures.append(error)  # the others are removed even so
        self._numbers.clear()
        if failures:
            raise failures[0]


class NamespacedCluster(Closing):
    """A manager and `server1` to `serverN`, each in its own namespace, started as if on separate machines.

    It implements the methods of `LocalCluster` that tests and experiments need. Clients must be in a namespace too:
    `with network.entered(CLIENTS)`. Like a launcher, it tells the manager which nodes it has killed. The network must
    outlive the cluster.
    """

    def __init__(
        self,
        network: Network,
        nodes: int = 5,
        replicas: int = 3,
        zones: Sequence[str] = ("",),
        **settings: int | float | str,
    ) -> None:
        self._network = network
        self._boots: dict[str, int] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._unheard: set[str] = set()
        self._cut: set[str] = set()
        with ExitStack() as stack:
            self._children = stack.enter_context(Children())
            flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
            self.manager = self._start(
                MANAGER,
                "zkv.cli.manager",
                "--in-memory",
                "--founding",
                f"--nodes={nodes}",
                f"--replicas={replicas}",
                *flags,
            )
            """Its endpoint."""
            self._link = stack.enter_context(AdminLink(self.manager, timeout_s=ADMIN_S))
            stack.callback(self.reconnect)
            for number in range(nodes):
                self.add(wait=False, zone=zones[number % len(zones)])
            self.wait_healthy()
            self._stack = stack.pop_all()

    @property
    def names(self) -> list[str]:
        """The names of all nodes, including those that have exited."""
        return list(self._boots)

    def client(self, **options: Any) -> Client:
        """Return a new client, which the caller closes."""
        return Client(self.manager, **options)

    def kill(self, name: str) -> None:
        """Send SIGKILL to a node and report its death to the manager."""
        self._processes[name].kill()
        self._processes[name].wait()
        self._link.report_dead(self._boots[name])

    def pause(self, name: str) -> None:
        """Send SIGSTOP to a node."""
        self._processes[name].send_signal(signal.SIGSTOP)
        self._unheard.add(name)

    def resume(self, name: str) -> None:
        """Send SIGCONT to a node."""
        self._processes[name].send_signal(signal.SIGCONT)
        self._unheard.discard(name)

    def partition(self, name: str) -> None:
        """Silently partition a node from all other processes, in both directions."""
        self._network.cut(name)
        self._cut.add(name)

    def reconnect(self) -> None:
        """Heal all partitions."""
        for name in sorted(self._cut):
            self._network.heal(name)
        self._cut.clear()

    def add(self, *, wait: bool = True, zone: str = "") -> str:
        """Start one more node. Return its name."""
        name = f"server{len(self._boots) + 1}"
        if name not in self._network:
            self._network.add(name)
        self._boots[name] = BOOT_ID_LOW + secrets.randbelow(BOOT_ID_HIGH - BOOT_ID_LOW)
        self._start(
            name,
            "zkv.cli.node",
            f"--name={name}",
            f"--manager={self.manager}",
            f"--zone={zone}",
            boot=self._boots[name],
        )
        if wait:
            self.wait_healthy()
        return name

    def drain(self, name: str, *, wait: bool = True, timeout_s: float = 60.0) -> None:
        """Drain a node. With `wait`, return when it has left."""
        deadline_s = time.monotonic() + timeout_s
        self._link.drain(name)
        for left in poll_until_drained(self._link, name) if wait else ():
            if time.monotonic() > deadline_s:
                raise TimedOut(f"{name} still holds {left} copies after {timeout_s:g} s", outcome_unknown=False)

    def health(self) -> dict[str, Any]:
        """Return the manager's status of the cluster."""
        return self._link.status()

    def wait_healthy(self, timeout_s: float = 30.0) -> dict[str, Any]:
        """Wait until the manager reports the cluster healthy and balanced."""
        deadline_s = time.monotonic() + timeout_s
        status: dict[str, Any] = {}
        for status in poll_until_settled(self._link, self._known, healthy=True):
            if time.monotonic() > deadline_s:
                raise TimedOut(f"{status['health']} and not at rest after {timeout_s:g} s", outcome_unknown=False)
        return status

    def close(self) -> None:
        """Stop all processes and wait for them to exit."""
        for process in self._processes.values():
            process.send_signal(signal.SIGCONT)  # a stopped process does not react to SIGTERM
        self._stack.close()

    def _start(self, name: str, module: str, *arguments: str, boot: int = 0) -> str:
        endpoint = f"tcp://{self._network.address_of(name)}:{PORT}"
        command = [
            "env",
            f"{BOOT_ID_ENV}={boot:016x}",
            *python_command(module, *arguments, f"--bind={endpoint}", "--insecure"),
        ]
        command = self._network.command(name, command)
        self._processes[name], ready = self._children.start_ready(name, command)
        return ready

    def _known(self) -> list[dict[str, Any]]:
        """Return the node processes in the form that `poll_until_settled` takes."""
        return [
            {
                "boot": f"{boot:016x}",
                "up": self._processes[name].poll() is None,
                "heard": name not in self._unheard | self._cut,
            }
            for name, boot in self._boots.items()
        ]


def remove_abandoned() -> None:
    """Remove the namespaces of processes that were killed before they could do so themselves."""
    for path in RUN.glob("zkv-*-*"):
        pid = path.name.split("-")[1]
        if pid.isdigit() and not Path(f"/proc/{pid}").exists() and not ip("netns", "pids", path.name).strip():
            ip("netns", "del", path.name)


def ip(*arguments: str) -> str:
    """Run `ip` and return its output. Raises OSError with its error message."""
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"ip {' '.join(arguments)}: {done.stderr.strip() or f'status {done.returncode}'}")
    return done.stdout


def _set_namespace(descriptor: int) -> None:
    # os.setns comes with Python 3.12.
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(descriptor, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
