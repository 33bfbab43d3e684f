"""Simulate network partitions at one node, by dropping incoming and outgoing frames as its launcher directs.

Only the nodes of a local launcher do this. The launcher gives each of them a file and a socket
(`zkv.runtime.partition_file`). When the socket signals a change, the node reads the file and acknowledges the change,
after which no frame crosses a partition at this node. Without partitions, the only cost is one more descriptor to poll.

The peer of an outgoing link is its address, which is a boot id. The peer of a ROUTER route is the sender in the header
of the last frame on that route. Both nodes of a partitioned pair drop frames, so neither needs to know all routes of
the other.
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
"""Maximum number of routes remembered during a partition. An evicted route is learned again from its next frame."""


class PartitionFilter:
    """Filters the frames of one node. The runtime polls `fd`, and calls `reload` when it is readable."""

    def __init__(self, name: str, channel: socket.socket, file: Path) -> None:
        """Apply the partitions that are already in `file`. `channel` is the socket to the launcher."""
        self.active = False
        """Whether any frames must be dropped."""
        self._name = name
        self._file = file
        self._channel = channel
        self._channel.setblocking(False)
        self.fd = channel.fileno()
        self._ids: dict[int, bool] = {}
        """Whether each peer is blocked, for the manager and all nodes."""
        self._others = False
        """Whether all other peers, which count as clients, are blocked."""
        self._routes: dict[bytes, int] = {}
        """The id of the sender on each ROUTER route, learned while a partition is active."""
        self._apply(PartitionTable.read(file))

    @classmethod
    def inherited(cls, name: str) -> PartitionFilter | None:
        """Return the filter that the launcher has set up for this process, the node `name`, or None if there is
        none.
        """
        file = os.environ.get(partition_file.CUTS_FILE_ENV)
        fd = os.environ.get(partition_file.CUTS_FD_ENV)
        if file is None or fd is None:
            return None
        return cls(name, socket.socket(fileno=int(fd)), Path(file))

    def reload(self, poller: Poller) -> None:
        """Apply the current content of the file, and acknowledge it to the launcher."""
        try:
            if not self._channel.recv(4096):
                poller.unregister(self.fd)  # the launcher has exited, and this process will follow
                return
        except BlockingIOError:
            return
        partitions = PartitionTable.read(self._file)
        self._apply(partitions)
        try:
            self._channel.send(b"%d\n" % partitions.number)
        except OSError:
            pass  # the launcher has exited

    def _apply(self, partitions: PartitionTable) -> None:
        manager = partitions.separates(self._name, partition_file.MANAGER)
        self._ids = {MANAGER: manager, PUBLISH: manager}
        self._ids |= {boot: partitions.separates(self._name, name) for boot, name in partitions.boots.items()}
        self._others = partitions.separates(self._name, partition_file.CLIENTS)
        self.active = self._others or any(self._ids.values())
        if not self.active:
            self._routes.clear()

    def is_blocked(self, address: Address) -> bool:
        """Return whether frames to and from `address` are dropped."""
        # An unknown route belongs to a client that was already waiting for a reply when the partition started. Nodes
        # get their replies at once.
        identity = self._routes.get(address, -1) if isinstance(address, bytes) else address
        return self._ids.get(identity, self._others)

    def filter_incoming(self, frames: Frames) -> Frames:
        """Return the frames whose senders are not blocked."""
        for address, frame in frames:
            if isinstance(address, bytes):
                self._learn_route(address, frame)
        return self.filter_outgoing(frames)

    def filter_outgoing(self, frames: Iterable[tuple[Address, bytes]]) -> Frames:
        """Return the frames whose recipients are not blocked."""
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
