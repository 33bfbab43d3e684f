"""Run Redis servers on loopback, for comparison with zkv.

Snapshots are off, and so is the append-only file unless it is asked for. All other settings are Redis's defaults,
except for some that only speed up the start. Replication is asynchronous: a write is acknowledged when the master has
it.
"""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Callable
from importlib.metadata import version
from typing import Any, Final

from tests.support.processes import Children, Closing, free_ports
from zkv.launcher.ports import HOST

SLOTS: Final = 16384
FORM_S: Final = 60.0
"""How long the cluster may take to form, and replicas to catch up."""
FORMING: Final = {"cluster-node-timeout": 1000, "repl-ping-replica-period": 1}
"""Settings until the cluster has formed. The servers exchange messages more often, so this takes seconds, not a
minute."""
SERVING: Final = {"cluster-node-timeout": 15_000, "repl-ping-replica-period": 10}
"""Settings after that: the defaults of Redis."""
LOOK_S: Final = 0.02
CERTIFICATE: Final = "redis.crt"
PROGRAM: Final = "redis-server"


def missing(program: str = PROGRAM) -> str:
    """Return the missing Redis dependencies with installation hints, or "" if there are none."""
    wanted = []
    if shutil.which(program) is None:
        wanted.append(f"{program} (Debian: apt-get install redis-server)")
    try:
        from redis.utils import HIREDIS_AVAILABLE
    except ImportError:
        HIREDIS_AVAILABLE = False
    if not HIREDIS_AVAILABLE:
        wanted.append("redis-py with hiredis (pip install '.[experiments]')")
    return " and ".join(wanted)


def versions(program: str = PROGRAM) -> dict[str, str]:
    """Return the versions of the server and its client."""
    answer = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    found = dict(part.split("=", 1) for part in answer.split() if "=" in part)
    return {"redis-server": found["v"], "redis-py": version("redis"), "hiredis": version("hiredis")}


def start_redis(
    children: Children, replicas: int = 0, *, tls: bool = False, append_only: bool = False, program: str = PROGRAM
) -> int:
    """Start one Redis server with this many replicas. Return its port once the replicas are connected.

    `tls` encrypts all connections. `append_only` logs each write before its reply, and syncs the log every second.
    """
    import redis

    ports = free_ports(1 + replicas)
    shared = ["--bind", HOST, "--save", "", "--repl-diskless-sync-delay", "0"]
    shared += ["--appendonly", "yes" if append_only else "no", *(_tls_options(children) if tls else ())]
    for port in ports:
        directory = children.directory / f"redis{port}"
        directory.mkdir()
        options = [*shared, "--tls-port" if tls else "--port", str(port), "--dir", str(directory)]
        if port != ports[0]:
            options += ["--replicaof", HOST, str(ports[0])]
        children.start_listening(f"redis{port}", [program, *options], port)
    with redis.Redis(**client_options(children, ports[0], tls=tls), socket_timeout=2 * FORM_S) as link:
        link.set("ready", 1)
        _until("a replica does not connect", lambda: link.wait(replicas, 100) == replicas)
    return ports[0]


def client_options(children: Children, port: int, *, tls: bool) -> dict[str, Any]:
    """Return the arguments with which redis-py connects to a server of `start_redis`."""
    encryption = {"ssl": True, "ssl_ca_certs": str(children.directory / CERTIFICATE)} if tls else {}
    return {"host": HOST, "port": port, **encryption}


def _tls_options(children: Children) -> list[str]:
    """Create a self-signed certificate, and return the options of a server that accepts only TLS."""
    certificate, key = (str(children.directory / name) for name in (CERTIFICATE, "redis.key"))
    command = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=redis"]
    command += ["-addext", f"subjectAltName=IP:{HOST}", "-out", certificate, "-keyout", key]
    subprocess.run(command, capture_output=True, check=True)
    files = ["--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", certificate]
    return ["--port", "0", *files, "--tls-auth-clients", "no", "--tls-replication", "yes"]


class RedisServers(Closing):
    """A context manager: `masters` masters with `replicas` replicas each, ready within the block.

    Servers 0 … masters-1 are the masters. Server n is a replica of master n % masters.
    """

    def __init__(self, masters: int = 7, replicas: int = 2) -> None:
        self.masters = masters
        self.replicas = replicas
        self._children = Children()
        self._links: list[Any] = []
        # Two for each server: one for clients, one for the cluster's own messages.
        ports = free_ports(2 * masters * (1 + replicas))
        self.ports, self._bus_ports = ports[::2], ports[1::2]
        try:
            self._start()
            self._form()
        except BaseException:
            self.close()
            raise

    @property
    def address(self) -> tuple[str, int]:
        """The (host, port) of the first master, to which clients connect."""
        return HOST, self.ports[0]

    def settle(self) -> float:
        """Wait until every replica has caught up with its master. Return how many seconds that took.

        Redis still replicates after it has answered. This must not slow down the next measurement.
        """
        began_s = time.monotonic()
        for number in range(self.masters, len(self._links)):
            _until("a replica does not catch up", self._has_all, number)
        return time.monotonic() - began_s

    def close(self) -> None:
        """Stop all servers and wait for them to exit."""
        for link in self._links:
            link.close()
        self._children.close()

    def _start(self) -> None:
        import redis

        options = [
            "--bind",
            HOST,
            "--save",
            "",
            "--appendonly",
            "no",
            "--cluster-enabled",
            "yes",
            # By default a master waits for more replicas before it gives the first one its data.
            "--repl-diskless-sync-delay",
            "0",
            *(word for name, value in FORMING.items() for word in (f"--{name}", str(value))),
        ]
        for number, (port, bus_port) in enumerate(zip(self.ports, self._bus_ports, strict=True)):
            directory = self._children.directory / f"redis{number}"
            directory.mkdir()
            own = ["--port", str(port), "--cluster-port", str(bus_port), "--dir", str(directory)]
            self._children.start_listening(f"redis-server{number}", ["redis-server", *own, *options], port)
            self._links.append(redis.Redis(HOST, port, decode_responses=True, socket_timeout=FORM_S))

    def _form(self) -> None:
        """Assign the slots, connect the servers, give each master its replicas, and wait until the cluster is ready."""
        links = self._links
        for number, link in enumerate(links):
            link.execute_command("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
            if number < self.masters:
                first, end = SLOTS * number // self.masters, SLOTS * (number + 1) // self.masters
                link.execute_command("CLUSTER", "ADDSLOTSRANGE", first, end - 1)
            if number:
                link.execute_command("CLUSTER", "MEET", HOST, self.ports[0], self._bus_ports[0])
        for link in links:
            _until("the servers do not meet", _knows, link, len(links))
        for number, link in enumerate(links[self.masters :]):
            master_id = links[number % self.masters].execute_command("CLUSTER", "MYID")
            _until("a replica finds no master", _replicate, link, master_id)
        for link in links:
            _until("the cluster does not become ok", self._is_whole, link)
        for link in links:
            for name, value in SERVING.items():
                link.config_set(name, value)
        self.settle()

    def _is_whole(self, link: Any) -> bool:
        """Return whether a server reports the cluster as ok, and lists every replica to clients."""
        if "cluster_state:ok" not in link.execute_command("CLUSTER", "INFO"):
            return False
        ranges = link.execute_command("CLUSTER", "SLOTS")  # first slot, last slot, master, replica, …
        return len(ranges) == self.masters and all(len(slot_range) == 3 + self.replicas for slot_range in ranges)

    def _has_all(self, number: int) -> bool:
        """Return whether a replica has caught up with its master. Both are asked, because the master hears from it only
        once a second."""
        master = self._links[number % self.masters].info("replication")
        replica = self._links[number].info("replication")
        return bool(
            replica.get("master_link_status") == "up"
            and not replica["master_sync_in_progress"]
            and replica["slave_repl_offset"] >= master["master_repl_offset"]
        )


def _knows(link: Any, count: int) -> bool:
    """Return whether a server knows `count` servers, not counting those whose handshake has not ended."""
    return sum("handshake" not in line for line in link.execute_command("CLUSTER", "NODES").splitlines()) == count


def _replicate(link: Any, master_id: str) -> bool:
    """Make a server a replica. Return False while it does not know yet that the other one is a master with slots."""
    import redis

    try:
        link.execute_command("CLUSTER", "REPLICATE", master_id)
    except redis.ResponseError:
        return False
    return True


def _until(why: str, condition: Callable[..., bool], *arguments: Any) -> None:
    deadline_s = time.monotonic() + FORM_S
    while not condition(*arguments):
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"Redis: {why} after {FORM_S:g} s")
        time.sleep(LOOK_S)
