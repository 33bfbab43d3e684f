"""Run state store requests in a thread, so that the manager's loop keeps receiving heartbeats while they block."""

from __future__ import annotations

import socket
from concurrent.futures import Future, ThreadPoolExecutor

from zkv.core.manager.state.election import StoreRead, StoreReply, Swap
from zkv.runtime.manager.stores.interface import StateStore, execute_request


class StoreWorker:
    """A thread that runs one store request at a time. `fd` becomes readable when `take_result` has the result."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._thread = ThreadPoolExecutor(1, "state-store")
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self.fd = self._wakeup_reader.fileno()
        self._future: Future[StoreReply] = Future()

    def submit(self, request: StoreRead | Swap) -> None:
        self._future = self._thread.submit(execute_request, self._store, request)
        self._future.add_done_callback(lambda _: self._wakeup_writer.send(b"\0"))

    def take_result(self) -> StoreReply:
        self._wakeup_reader.recv(1)
        return self._future.result()

    def close(self) -> None:
        self._thread.shutdown()
        for resource in (self._store, self._wakeup_reader, self._wakeup_writer):
            resource.close()
