"""Run three etcd members with default settings on loopback, and call their leader through gRPC."""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
from contextlib import ExitStack
from importlib import import_module
from importlib.metadata import version
from typing import Any, Final

from tests.support.processes import Children, free_ports
from zkv.launcher.ports import HOST
from zkv.runtime.manager.stores.etcd_grpc import Schema, decode, encode

MEMBERS: Final = 3
TIMEOUT_S: Final = 30.0
STATUS: Final[Schema] = {"header": (1, {"member_id": (2, int)}), "leader": (4, int)}
RANGE: Final[Schema] = {"kvs": (2, [{"mod_revision": (3, int), "value": (5, str)}])}
COMPARE: Final[Schema] = {"target": (2, int), "mod_revision": (6, int)}
MOD: Final = 2
"""The target of a comparison that stands for the revision of the key's last change."""
TXN: Final[Schema] = {"succeeded": (2, int)}


def missing() -> str:
    """Return the missing etcd dependencies with installation hints, or "" if there are none."""
    wanted = []
    if shutil.which("etcd") is None:
        wanted.append("etcd (Debian: apt-get install etcd-server)")
    if importlib.util.find_spec("grpc") is None:
        wanted.append("grpcio (pip install '.[etcd]')")
    return " and ".join(wanted)


def versions() -> dict[str, str]:
    """Return the versions of the server and its client."""
    answer = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    return {"etcd": answer.splitlines()[0].split()[-1], "grpcio": version("grpcio")}


def _field(number: int, data: bytes) -> bytes:
    """Return a field of less than 128 bytes in the Protocol Buffers format."""
    return b"%c%c%b" % (number << 3 | 2, len(data), data)


class Etcd:
    """The calls that are compared with zkv's. Keys and values must be short."""

    def __init__(self, channel: Any) -> None:
        self._put, self._range, self._txn = (
            channel.unary_unary(f"/etcdserverpb.KV/{name}") for name in ("Put", "Range", "Txn")
        )

    def put(self, key: str, value: bytes) -> object:
        return self._put(_field(1, key.encode()) + _field(2, value), TIMEOUT_S)

    def transfer(self, source: str, target: str) -> None:
        """Read two numbers, and move 1 from one to the other in a transaction that compares their revisions."""
        request = b""
        for key, change in ((source.encode(), -1), (target.encode(), 1)):
            (found,) = decode(self._range(_field(1, key), TIMEOUT_S), RANGE).get("kvs", [{}])
            balance = int(found.get("value", "0")) + change
            comparison = encode({"target": MOD, "mod_revision": found.get("mod_revision", 0)}, COMPARE) + _field(3, key)
            request += _field(1, comparison) + _field(2, _field(2, _field(1, key) + _field(2, b"%d" % balance)))
        if not decode(self._txn(request, TIMEOUT_S), TXN).get("succeeded"):
            raise RuntimeError("an etcd transaction has failed without contention")


def start_etcd(stack: ExitStack) -> Etcd:
    """Start the members, and return a client of their leader."""
    children = stack.enter_context(Children())
    ports = free_ports(2 * MEMBERS)
    peers = {f"etcd{number}": f"http://{HOST}:{port}" for number, port in enumerate(ports[MEMBERS:])}
    for (name, peer), port in zip(peers.items(), ports, strict=False):
        options = {
            "name": name,
            "listen-client-urls": f"http://{HOST}:{port}",
            "advertise-client-urls": f"http://{HOST}:{port}",
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": ",".join(map("=".join, peers.items())),
        }
        children.start_listening(name, ["etcd", *(f"--{option}={value}" for option, value in options.items())], port)
    for port in ports[:MEMBERS]:
        channel = import_module("grpc").insecure_channel(f"{HOST}:{port}", [("grpc.enable_http_proxy", 0)])
        stack.callback(channel.close)
        # A member answers only after it has joined a cluster that has a leader.
        status = decode(
            channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", TIMEOUT_S, wait_for_ready=True), STATUS
        )
        if status["header"]["member_id"] == status.get("leader"):
            return Etcd(channel)
    raise RuntimeError("etcd has no leader")
