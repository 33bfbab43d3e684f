"""The launcher's side of simulated partitions: publishes them to the nodes and waits for their confirmation.

The launcher writes all partitions to a file, and sends one byte on its socket to each node. The node then reads the
file and confirms (`zkv.runtime.node.partition_filter`). No retries are needed: a node that starts later reads the file
at its start, and a paused node reads it when it resumes.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from zkv.launcher.control.channel import ControlReply
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.runtime.partition_file import CUTS_FD_ENV, CUTS_FILE_ENV, Partition, PartitionTable

__all__ = ["PARTITIONS_LIMIT", "Partitions"]

PARTITIONS_LIMIT: Final = 1000
"""Maximum number of partitions at one time."""
_CONFIRM_TIMEOUT_S: Final = 10.0


@dataclass(slots=True)
class _Channel:
    """The socket to one node, and the incomplete line that was read from it."""

    socket: socket.socket
    buffer: bytes = b""


@dataclass(slots=True)
class _PendingChange:
    """A request that gets its reply once the nodes in `missing` (boot id -> name) have confirmed change `number`."""

    reply: ControlReply
    number: int
    missing: dict[int, str] = field(default_factory=dict)


class Partitions:
    """The partitions that are in effect, and the launcher's sockets to the nodes."""

    def __init__(self, loop: Loop, run_dir: RunDir, log: Callable[[str], None]) -> None:
        self._loop = loop
        self._run_dir = run_dir
        self._log = log
        self._current = PartitionTable()
        self._channels: dict[int, _Channel] = {}
        self._pending: list[_PendingChange] = []

    def register_node(self, name: str, boot: int) -> tuple[socket.socket, dict[str, str]]:
        """Register a node that is about to start. Raises OSError.

        Return the socket that the node must inherit, which the caller closes, and the variables for its environment.
        """
        boots = {known: other for known, other in self._current.boots.items() if other != name}
        # Without partitions the nodes do not need the file, so it is not written.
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
        """Return whether the partitions let the node reach the manager (see `zkv.runtime.partition_file`)."""
        return self._current.reaches_manager(name)

    def add(self, partition: Partition, awaited: Mapping[int, str], reply: ControlReply) -> None:
        """Add a partition, and reply when the `awaited` nodes (boot id -> name) have applied it."""
        if len(self._current.partitions) >= PARTITIONS_LIMIT:
            reply.error(f"the limit of {PARTITIONS_LIMIT} partitions is reached: reconnect first")
            return
        partitions = self._current.partitions
        if partition not in partitions:
            partitions = (*partitions, partition)
        self._change(partitions, awaited, reply, str(partition))

    def reconnect(self, awaited: Mapping[int, str], reply: ControlReply) -> None:
        """Remove all partitions, and reply when the `awaited` nodes have confirmed it."""
        self._change((), awaited, reply, "all partitions healed")

    def _change(
        self, partitions: tuple[Partition, ...], awaited: Mapping[int, str], reply: ControlReply, what: str
    ) -> None:
        updated = replace(self._current, number=self._current.number + 1, partitions=partitions)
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
        self._loop.call_at(self._run_dir.deadline(_CONFIRM_TIMEOUT_S), lambda: self._time_out(pending))
        self._notify_nodes()
        self._reply_to_confirmed()

    def _notify_nodes(self) -> None:
        for channel in self._channels.values():
            try:
                channel.socket.send(b"!")
            except OSError:
                pass  # the node has exited, or its socket is full of earlier bytes that also make it read the file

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
            self._record_confirmation([boot], self._current.number)  # the node has exited, so it sends no more messages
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
            pending.reply.error(
                f"{who} did not confirm within {_CONFIRM_TIMEOUT_S:g} s and may be hung; all others did"
            )

    def close(self) -> None:
        """Close the sockets. Call this after all nodes have exited."""
        for channel in self._channels.values():
            channel.socket.close()
        self._channels.clear()
