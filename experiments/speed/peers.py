"""The stores that `throughput.py` compares, with the interface of `sides`.

They are zkv, the floor, Redis Cluster, memcached, and the dict of a `multiprocessing` manager. All have the same number
of nodes, except for the dict, which is one process. Memcached and the dict are never replicated.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack
from importlib.metadata import version
from multiprocessing import get_context
from multiprocessing.managers import SyncManager
from typing import Any, Final, NamedTuple

from experiments.shared import redis_servers
from experiments.speed.floor import FloorServers
from experiments.speed.sides import (
    TIMEOUT_S,
    Awaited,
    FloorStoreClient,
    Get,
    Open,
    Put,
    RedisStoreClient,
    Servers,
    ZkvServers,
    ZkvStoreClient,
)
from tests.support.processes import Children, free_ports
from zkv.launcher.ports import HOST

BATCHED: Final = "batched"
PIPELINED: Final = "pipelined"
ASYNCIO: Final = "asyncio"
ONE: Final = "one"
CLIENTS: Final = (ONE, PIPELINED, BATCHED, ASYNCIO)
"""Kinds of clients: one operation at a time; puts and gets in one pipeline; calls with many keys; coroutines."""
MEMCACHED_MB: Final = 1024
"""Memory of each memcached. By default it has 64 MB, and drops what does not fit."""


class MemcachedServers(Open):
    """Separate memcached processes; the client chooses one by key."""

    def __init__(self, nodes: int, copies: int) -> None:
        self.address: list[tuple[str, int]] = []
        user = ["-u", "root"] if os.geteuid() == 0 else []  # memcached refuses to run as root without this
        with ExitStack() as stack:
            children = stack.enter_context(Children())
            for number, port in enumerate(free_ports(nodes)):
                limits = ["-m", str(MEMCACHED_MB), "-I", "8m", "-U", "0"]
                command = ["memcached", "-l", HOST, "-p", str(port), *limits, *user]
                children.start_listening(f"memcached{number}", command, port)
                self.address.append((HOST, port))
            self._stack = stack.pop_all()

    def settle(self) -> None:
        """Do nothing: there are no replicas."""


class MemcachedStoreClient(Open):
    """pymemcache. A put waits until the server has it: by default pymemcache does not."""

    def __init__(self, address: Sequence[tuple[str, int]]) -> None:
        from pymemcache.client.hash import HashClient

        client = HashClient(address, default_noreply=False, no_delay=True, timeout=TIMEOUT_S)
        self._client = client
        self._stack = ExitStack()
        self._stack.callback(client.close)
        self.put: Put = client.set
        self.get: Get = client.get

    def put_batch(self, items: Mapping[str, Any]) -> None:
        failed = self._client.set_many(items)
        assert not failed, f"{len(failed)} puts failed"

    def get_batch(self, keys: Sequence[str]) -> list[Any]:
        return list(map(self._client.get_many(keys).get, keys))

    def mixed_batch(self, items: Mapping[str, Any], keys: Sequence[str]) -> list[Any]:
        raise NotImplementedError("pymemcache has no pipelines")

    def asynchronous(self, connections: int) -> AbstractAsyncContextManager[Awaited]:
        raise NotImplementedError("pymemcache has no asynchronous client")


class ManagerDict(Open):
    """`multiprocessing.Manager().dict()`: one server process, however many nodes the others have."""

    def __init__(self, nodes: int, copies: int) -> None:
        manager = SyncManager(ctx=get_context("spawn"))
        manager.start(_end_with_parent, (os.getpid(),))
        self._stack = ExitStack()
        self._stack.callback(manager.shutdown)
        self.address = manager.dict()

    def settle(self) -> None:
        """Do nothing: there are no replicas."""


def _end_with_parent(parent: int) -> None:
    """Make the server process exit when its parent does, even if the parent is killed."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(1.0)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


class ManagerDictStoreClient(Open):
    """A proxy of the dict. It puts many in one call, but gets one by one."""

    def __init__(self, proxy: Any) -> None:
        self._stack = ExitStack()
        self._proxy = proxy
        self.put: Put = proxy.__setitem__
        self.get: Get = proxy.get

    def put_batch(self, items: Mapping[str, Any]) -> None:
        self._proxy.update(items)

    def get_batch(self, keys: Sequence[str]) -> list[Any]:
        return list(map(self.get, keys))

    def mixed_batch(self, items: Mapping[str, Any], keys: Sequence[str]) -> list[Any]:
        raise NotImplementedError("a manager's dict has no pipelines")

    def asynchronous(self, connections: int) -> AbstractAsyncContextManager[Awaited]:
        raise NotImplementedError("a manager's dict has no asynchronous client")


def _nothing() -> str:
    return ""


def memcached_missing() -> str:
    """Return the missing memcached dependencies with installation hints, or "" if there are none."""
    wanted = []
    if shutil.which("memcached") is None:
        wanted.append("memcached (Debian: apt-get install memcached)")
    if importlib.util.find_spec("pymemcache") is None:
        wanted.append("pymemcache (pip install pymemcache)")
    return " and ".join(wanted)


class Peer(NamedTuple):
    """A store that can take part in a comparison."""

    servers: Callable[[int, int], Servers]
    """Starts the servers, given the number of nodes, and of copies of each key."""
    store_client: Callable[[Any], Any]
    """Makes a client, a `StoreClient`, for an address."""
    clients: frozenset[str]
    """Which kinds of clients it has."""
    missing: Callable[[], str] = _nothing
    """Returns the missing dependencies with installation hints, or "" if there are none."""
    slow_batches: bool = False
    """Whether its batches are little faster than one operation at a time."""


PEERS: Final[dict[str, Peer]] = {
    "zkv": Peer(ZkvServers, ZkvStoreClient, frozenset(CLIENTS)),
    "floor": Peer(FloorServers, FloorStoreClient, frozenset(CLIENTS)),
    "redis": Peer(
        lambda nodes, copies: redis_servers.RedisServers(nodes, copies - 1),
        RedisStoreClient,
        frozenset(CLIENTS),
        redis_servers.missing,
    ),
    "memcached": Peer(MemcachedServers, MemcachedStoreClient, frozenset((ONE, BATCHED)), memcached_missing),
    "manager-dict": Peer(ManagerDict, ManagerDictStoreClient, frozenset((ONE, BATCHED)), slow_batches=True),
}
"""By name, in the order in which they are measured."""


def present(names: Sequence[str], tell: Callable[[str], object]) -> list[str]:
    """Return the names of the stores that are installed. `tell` receives a message about each of the others."""
    found = []
    for name in names:
        missing = PEERS[name].missing()
        if missing:
            tell(f"{name} skipped: this machine lacks {missing}.")
        else:
            found.append(name)
    return found


def versions(names: Sequence[str]) -> dict[str, str]:
    """Return the versions of the peers' servers and clients."""
    found: dict[str, str] = {}
    if "redis" in names:
        found |= redis_servers.versions()
    if "memcached" in names:
        answer = subprocess.run(["memcached", "-V"], capture_output=True, text=True, check=True).stdout
        found |= {"memcached": answer.split()[-1], "pymemcache": version("pymemcache")}
    return found
