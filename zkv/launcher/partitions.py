"""The launcher's side of simulated partitions: tells the nodes which cuts there are, and waits until they apply them.

The launcher writes all cuts to a file, and one byte to its socket to each node. The node then reads the file, and
confirms (`zkv.runtime.node.partition_filter`). Nothing has to be repeated: a node that is started later reads the file at its start,
and one that is stopped reads it when it goes on.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from zkv.launcher.control.channel import Reply
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.runtime.partition_file import CUTS_FD_ENV, CUTS_FILE_ENV, Partition, PartitionTable

__all__ = ["PARTITIONS_LIMIT", "Partitions"]

PARTITIONS_LIMIT: Final = 1000
"""The largest number of cuts at a time."""
_CONFIRM_TIMEOUT_S: Final = 10.0


@dataclass(slots=True)
class _Channel:
    """The socket to one node, and the incomplete line that was read from it."""

    socket: socket.socket
    buffer: bytes = b""


@dataclass(slots=True)
class _PendingChange:
    """A request that is answered once the nodes in `missing` (boot id -> name) have confirmed change `number`."""

    reply: Reply
    number: int
    missing: dict[int, str] = field(default_factory=dict)


class Partitions:
    """All cuts of one launcher, and its sockets to the nodes."""

    def __init__(self, loop: Loop, run_dir: RunDir, log: Callable[[str], None]) -> None:
        self._loop = loop
        self._run_dir = run_dir
        self._log = log
        self._current = PartitionTable()
        self._channels: dict[int, _Channel] = {}
        self._pending: list[_PendingChange] = []

    def register_node(self, name: str, boot: int) -> tuple[socket.socket, dict[str, str]]:
        """To be called before a node is started. Returns the socket that it inherits, which the caller closes, and
        variables for its environment.

        Raises OSError.
        """
        boots = {known: other for known, other in self._current.boots.items() if other != name}
        # Without cuts the file need not be written: the nodes have nothing to learn from it.
        updated = replace(self._current, number=self._current.number + 1, boots=boots | {boot: name})
        if updated.partitions:
            self._run_dir.write_partitions(updated.to_json())
        self._current = updated
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        self._channels[boot] = channel = _Channel(ours)
        self._loop.add(ours.fileno(), lambda: self._read(boot, channel))
        if updated.partitions:
            self._notify_nodes()
        return theirs, {CUTS_FILE_ENV: str(self._run_dir.partitions_file), CUTS_FD_ENV: str(theirs.fileno())}

    def reaches_manager(self, name: str) -> bool | None:
        """Whether the cuts let the manager hear that node (`PartitionTable.reaches_manager`)."""
        return self._current.reaches_manager(name)

    def add(self, partition: Partition, awaited: Mapping[int, str], reply: Reply) -> None:
        """Add a cut, and answer when the nodes `awaited` (boot id -> name) apply it."""
        if len(self._current.partitions) >= PARTITIONS_LIMIT:
            reply.error(f"there are {PARTITIONS_LIMIT} cuts already: reconnect first")
            return
        cuts = (
            self._current.partitions
            if partition in self._current.partitions
            else (*self._current.partitions, partition)
        )
        self._change(cuts, awaited, reply, str(partition))

    def reconnect(self, awaited: Mapping[int, str], reply: Reply) -> None:
        """End all cuts, and answer when the nodes `awaited` have confirmed."""
        self._change((), awaited, reply, "no cuts any more")

    def _change(self, cuts: tuple[Partition, ...], awaited: Mapping[int, str], reply: Reply, what: str) -> None:
        updated = replace(self._current, number=self._current.number + 1, partitions=cuts)
        try:
            self._run_dir.write_partitions(updated.to_json())
        except OSError as error:
            reply.error(f"cannot write {self._run_dir.partitions_file.name}: {error.strerror}")
            return
        self._current = updated
        self._log(what)
        missing = {boot: name for boot, name in awaited.items() if boot in self._channels}
        pending = _PendingChange(reply, updated.number, missing)
        self._pending.append(pending)
        self._loop.call_later(_CONFIRM_TIMEOUT_S, lambda: self._time_out(pending))
        self._notify_nodes()
        self._reply_to_confirmed()

    def _notify_nodes(self) -> None:
        for channel in self._channels.values():
            try:
                channel.socket.send(b"!")
            except OSError:
                pass  # full of earlier bytes, which make the node read the file, too; or it has ended

    def _read(self, boot: int, channel: _Channel) -> None:
        try:
            data = channel.socket.recv(4096)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._loop.remove(channel.socket.fileno())
            channel.socket.close()
            del self._channels[boot]
            self._record_confirmation([boot], self._current.number)  # the node has ended, and sends nothing any more
            return
        *lines, channel.buffer = (channel.buffer + data).split(b"\n")
        if lines:
            self._record_confirmation([boot], int(lines[-1]))

    def _record_confirmation(self, boots: Collection[int], number: int) -> None:
        for pending in self._pending:
            if pending.number <= number:
                for boot in boots:
                    pending.missing.pop(boot, None)
        self._reply_to_confirmed()

    def _reply_to_confirmed(self) -> None:
        for pending in [pending for pending in self._pending if not pending.missing]:
            self._pending.remove(pending)
            pending.reply.ok()

    def _time_out(self, pending: _PendingChange) -> None:
        if pending in self._pending:
            self._pending.remove(pending)
            who = ", ".join(pending.missing.values())
            pending.reply.error(f"{who} did not confirm within {_CONFIRM_TIMEOUT_S:g} s, all others did: does it hang?")

    def close(self) -> None:
        """Close the sockets. To be called when no node runs any more."""
        for channel in self._channels.values():
            channel.socket.close()
        self._channels.clear()
