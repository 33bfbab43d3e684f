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

from tests.support.processes import Children, free_ports
from zkv.launcher.ports import HOST

FORM_S: Final = 60.0
"""How long replicas may take to connect."""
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
    children: Children, replicas: int = 0, *, tls: bool = False, appendfsync: str = "", program: str = PROGRAM
) -> int:
    """Start one Redis server with this many replicas. Return its port once the replicas are connected.

    `tls` encrypts all connections. `appendfsync` turns the append-only file on, and is "always" or "everysec".
    """
    import redis

    ports = free_ports(1 + replicas)
    shared = ["--bind", HOST, "--save", "", "--repl-diskless-sync-delay", "0"]
    if appendfsync:
        shared += ["--appendonly", "yes", "--appendfsync", appendfsync]
    if tls:
        shared += _tls_options(children)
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


def _until(why: str, condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + FORM_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"Redis: {why} after {FORM_S:g} s")
        time.sleep(LOOK_S)
