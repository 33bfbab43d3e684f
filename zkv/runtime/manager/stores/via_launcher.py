"""The register of a launcher, as the managers that it has started on other machines see it.

Each request is one connection to a Unix socket of the machine's keeper (`zkv.launcher.remote.agent`), which hands it on. So a
cluster on Slurm or ssh has standbys without an etcd, for as long as its launcher runs.
"""

from __future__ import annotations

import socket
from typing import Any, Final

import msgpack

from zkv.core.manager.state.election import Answer
from zkv.core.manager.state.pages import Pages
from zkv.runtime.client.discovery import address_of
from zkv.runtime.manager.stores import Unanswered

TRY_S: Final = 2.0


class Relay:
    """At the socket `path`."""

    def __init__(self, path: str) -> None:
        self._path = path

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        answer = self._call({"whole": whole})
        return answer.version or 0, answer.pages

    def swap(self, version: int, pages: Pages) -> int | None:
        return self._call({"version": version, "pages": pages}).version

    def close(self) -> None:
        pass

    def _call(self, request: dict[str, Any]) -> Answer:
        try:
            with socket.socket(socket.AF_UNIX) as keeper, address_of(self._path) as address:
                keeper.settimeout(TRY_S)
                keeper.connect(address)
                keeper.sendall(msgpack.packb(request))
                keeper.shutdown(socket.SHUT_WR)
                with keeper.makefile("rb") as stream:
                    answer = Answer(*msgpack.unpackb(stream.read()))
        except (OSError, ValueError) as error:
            raise Unanswered("the launcher, which keeps the state, is away: start it as before") from error
        if answer.trouble:
            raise Unanswered(answer.trouble)
        return answer
