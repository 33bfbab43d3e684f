"""Waits for a register in a thread, so that the manager's loop goes on hearing heartbeats."""

from __future__ import annotations

import socket
from concurrent.futures import Future, ThreadPoolExecutor

from zkv.core.manager.state.election import Answer, Read, Swap
from zkv.runtime.manager.stores import Register, carry_out


class Errands:
    """One request at a time. `fd` is readable when `take` has its answer."""

    def __init__(self, register: Register) -> None:
        self._register = register
        self._thread = ThreadPoolExecutor(1, "register")
        self._bell, self._ringer = socket.socketpair()
        self.fd = self._bell.fileno()
        self._asked: Future[Answer] = Future()

    def ask(self, request: Read | Swap) -> None:
        self._asked = self._thread.submit(carry_out, self._register, request)
        self._asked.add_done_callback(lambda _: self._ringer.send(b"\0"))

    def take(self) -> Answer:
        self._bell.recv(1)
        return self._asked.result()

    def close(self) -> None:
        self._thread.shutdown()
        for one in (self._register, self._bell, self._ringer):
            one.close()
