"""The client of a launcher's state store, for the managers that the launcher has started on other machines.

Each request opens one connection to a Unix socket of the local agent (`zkv.launcher.remote.agent`), which forwards it
to the launcher. A cluster on Slurm or ssh can thus have standby managers without etcd, for as long as its launcher is
running.
"""

from __future__ import annotations

import socket
from typing import Any, Final

import msgpack

from zkv.core.manager.state.election import StoreReply
from zkv.core.manager.state.pages import Pages
from zkv.runtime.client.discovery import address_of
from zkv.runtime.manager.stores.interface import StoreUnavailable

TIMEOUT_S: Final = 2.0


class LauncherStore:
    """The launcher's store, reached through the agent's socket at `path`."""

    def __init__(self, path: str) -> None:
        self._path = path

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        answer = self._call({"whole": whole})
        return answer.version or 0, answer.pages

    def swap(self, version: int, pages: Pages) -> int | None:
        return self._call({"version": version, "pages": pages}).version

    def close(self) -> None:
        pass

    def _call(self, request: dict[str, Any]) -> StoreReply:
        try:
            with socket.socket(socket.AF_UNIX) as agent, address_of(self._path) as address:
                agent.settimeout(TIMEOUT_S)
                agent.connect(address)
                agent.sendall(msgpack.packb(request))
                agent.shutdown(socket.SHUT_WR)
                with agent.makefile("rb") as stream:
                    answer = StoreReply(*msgpack.unpackb(stream.read()))
        except (OSError, ValueError) as error:
            raise StoreUnavailable(
                "cannot reach the launcher, which stores the state: restart it with the same command"
            ) from error
        if answer.trouble:
            raise StoreUnavailable(answer.trouble)
        return answer
