"""Simulates network partitions at one node: drops the frames that its launcher tells it to, both ways.

Only nodes of a local launcher do this: it gives each of them a file and a socket (`zkv.runtime.partition_file`). The node reads the
file when the socket says that it has changed, and confirms the change: from then on no frame passes a cut here. Without
cuts this costs one more descriptor in the poll.

How the peer of a frame is found: the address of a link is a boot id; a route of the ROUTER belongs to the last sender
on it, as the frame's header says. Between two nodes both drop frames, so neither needs to know all routes of the other.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address
from zkv.runtime import partition_file
from zkv.runtime.partition_file import PartitionTable
from zkv.runtime.transport.poller import Poller

Frames = list[tuple[Address, bytes]]

ROUTES_LIMIT: Final = 4096
"""Routes remembered while there are cuts. A forgotten one is learned again from its next frame."""


class PartitionFilter:
    """The peers from which one node is cut off. The host polls `fd`, and calls `renew` when it is readable."""

    def __init__(self, name: str, channel: socket.socket, file: Path) -> None:
        """`channel`: the socket to the launcher. Existing cuts are applied from the start."""
        self.active = False
        """Whether anything is to be dropped."""
        self._name = name
        self._file = file
        self._channel = channel
        self._channel.setblocking(False)
        self.fd = channel.fileno()
        self._ids: dict[int, bool] = {}
        """Manager and nodes -> whether they are cut off."""
        self._others = False
        """Whether all others are cut off."""
        self._routes: dict[bytes, int] = {}
        self._apply(PartitionTable.read(file))

    @classmethod
    def inherited(cls, name: str) -> PartitionFilter | None:
        """The partition of this process, the node `name`; None if no launcher started it."""
        file, fd = os.environ.get(partition_file.CUTS_FILE_ENV), os.environ.get(partition_file.CUTS_FD_ENV)
        if file is None or fd is None:
            return None
        return cls(name, socket.socket(fileno=int(fd)), Path(file))

    def reload(self, poller: Poller) -> None:
        """Apply the file's present content, and confirm it."""
        try:
            if not self._channel.recv(4096):
                poller.unregister(self.fd)  # the launcher has ended, and this process will, too
                return
        except BlockingIOError:
            return
        partitions = PartitionTable.read(self._file)
        self._apply(partitions)
        try:
            self._channel.send(b"%d\n" % partitions.number)
        except OSError:
            pass  # the launcher is gone

    def _apply(self, partitions: PartitionTable) -> None:
        manager = partitions.separates(self._name, partition_file.MANAGER)
        self._ids = {MANAGER: manager, PUBLISH: manager}
        self._ids |= {boot: partitions.separates(self._name, name) for boot, name in partitions.boots.items()}
        self._others = partitions.separates(self._name, partition_file.CLIENTS)
        self.active = self._others or any(self._ids.values())
        if not self.active:
            self._routes.clear()

    def is_blocked(self, address: Address) -> bool:
        """Whether nothing passes to and from `address`."""
        # An unknown route is a client that was waiting for a reply before the cut: nodes are answered at once.
        identity = self._routes.get(address, -1) if isinstance(address, bytes) else address
        return self._ids.get(identity, self._others)

    def filter_incoming(self, frames: Frames) -> Frames:
        """The `frames` from peers that are not cut off."""
        for address, frame in frames:
            if isinstance(address, bytes):
                self._learn_route(address, frame)
        return self.filter_outgoing(frames)

    def filter_outgoing(self, frames: Iterable[tuple[Address, bytes]]) -> Frames:
        """The `frames` to peers that are not cut off."""
        return [(address, frame) for address, frame in frames if not self.is_blocked(address)]

    def _learn_route(self, route: bytes, frame: bytes) -> None:
        try:
            sender = wire.decode_header(frame).sender
        except wire.Malformed:
            return
        if len(self._routes) >= ROUTES_LIMIT:
            self._routes.clear()
        self._routes[route] = sender

    def close(self) -> None:
        """Close the socket."""
        self._channel.close()
