"""Run three etcd members with default settings on loopback, and call their leader through gRPC."""

from __future__ import annotations

import asyncio
import importlib.util
import shutil
import subprocess
from collections.abc import Generator, Mapping
from contextlib import ExitStack
from importlib import import_module
from importlib.metadata import version
from typing import Any, Final

from tests.support.processes import Children, free_ports
from zkv.launcher.ports import HOST
from zkv.runtime.manager.stores.etcd_grpc import Schema, decode

MEMBERS: Final = 3
TIMEOUT_S: Final = 30.0
STATUS: Final[Schema] = {"header": (1, {"member_id": (2, int)}), "leader": (4, int)}
RANGE: Final[Schema] = {"kvs": (2, [{"mod_revision": (3, int), "value": (5, str)}])}
TXN: Final[Schema] = {"succeeded": (2, int), "responses": (3, [{"range": (1, RANGE)}])}
MOD: Final = 2
"""The target of a comparison that stands for the revision of the key's last change."""
CHANNEL_OPTIONS: Final = [("grpc.enable_http_proxy", 0)]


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


def _varint(number: int) -> bytes:
    return b"%c" % number if number < 0x80 else b"%c%b" % (number & 0x7F | 0x80, _varint(number >> 7))


def _field(number: int, data: bytes) -> bytes:
    """Return a field in the Protocol Buffers format. A general encoder would cost etcd's client more time."""
    return b"%c%b%b" % (number << 3 | 2, _varint(len(data)), data)


def _integer(number: int, value: int) -> bytes:
    return b"%c%b" % (number << 3, _varint(value))


def _put_request(key: str, value: bytes) -> bytes:
    return _field(1, key.encode()) + _field(2, value)


def _put_in_transaction(key: str, value: bytes) -> bytes:
    return _field(2, _field(2, _put_request(key, value)))


class Etcd:
    """The calls that are compared with zkv's. On an asyncio channel, their results must be awaited."""

    def __init__(self, channel: Any) -> None:
        self.close = channel.close
        self._put = channel.unary_unary("/etcdserverpb.KV/Put")
        self._range = channel.unary_unary("/etcdserverpb.KV/Range")
        self._txn = channel.unary_unary("/etcdserverpb.KV/Txn")

    def get(self, key: str) -> Any:
        """Read a key linearizably, and return the reply without decoding it."""
        return self._range(_field(1, key.encode()), timeout=TIMEOUT_S)

    def put(self, key: str, value: bytes) -> Any:
        return self._put(_put_request(key, value), timeout=TIMEOUT_S)

    def mput(self, items: Mapping[str, bytes]) -> Any:
        """Write up to 128 keys in one transaction."""
        return self._txn(b"".join(_put_in_transaction(key, value) for key, value in items.items()), timeout=TIMEOUT_S)

    def transfer(self, source: str, target: str) -> Generator[Any, Any, None]:
        """Read two numbers in one request, and move 1 between them in a second if their revisions are unchanged.

        It yields what each request returns, and must be sent the reply.
        """
        changes = {source: -1, target: 1}
        reads = b"".join(_field(2, _field(1, _field(1, key.encode()))) for key in changes)
        while True:
            responses = decode((yield self._txn(reads, timeout=TIMEOUT_S)), TXN)["responses"]
            request = b""
            for (key, change), response in zip(changes.items(), responses, strict=True):
                (found,) = response["range"].get("kvs", [{}])
                revision = found.get("mod_revision", 0)
                request += _field(1, _integer(2, MOD) + _field(3, key.encode()) + _integer(6, revision))
                request += _put_in_transaction(key, b"%d" % (int(found.get("value", "0")) + change))
            if decode((yield self._txn(request, timeout=TIMEOUT_S)), {"succeeded": TXN["succeeded"]}):
                return


def start_etcd(stack: ExitStack, runner: asyncio.Runner) -> tuple[Etcd, Etcd]:
    """Start the members, and return a blocking and an asyncio client of their leader."""
    grpc = import_module("grpc")
    address = _start_members(stack)

    async def connect() -> Etcd:
        return Etcd(grpc.aio.insecure_channel(address, CHANNEL_OPTIONS))

    blocking = Etcd(grpc.insecure_channel(address, CHANNEL_OPTIONS))
    stack.callback(blocking.close)
    for_tasks = runner.run(connect())
    stack.callback(lambda: runner.run(for_tasks.close()))
    return blocking, for_tasks


def _start_members(stack: ExitStack) -> str:
    """Start the members, and return the address of their leader."""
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
        address = f"{HOST}:{port}"
        with import_module("grpc").insecure_channel(address, CHANNEL_OPTIONS) as channel:
            # A member answers only after it has joined a cluster that has a leader.
            reply = channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", TIMEOUT_S, wait_for_ready=True)
        status = decode(reply, STATUS)
        if status["header"]["member_id"] == status.get("leader"):
            return address
    raise RuntimeError("etcd has no leader")
