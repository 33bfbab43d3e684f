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
from zkv.runtime.partition_file import CUTS_FD_ENV, CUTS_FILE_ENV, Cut, Cuts

__all__ = ["CUTS_LIMIT", "Partitions"]

CUTS_LIMIT: Final = 1000
"""The largest number of cuts at a time."""
_CONFIRM_TIMEOUT_S: Final = 10.0


@dataclass(slots=True)
class _Channel:
    """The socket to one node, and the incomplete line that was read from it."""

    socket: socket.socket
    heard: bytes = b""


@dataclass(slots=True)
class _Waiting:
    """A request that is answered once the nodes in `missing` (boot id -> name) have confirmed change `number`."""

    reply: Reply
    number: int
    missing: dict[int, str] = field(default_factory=dict)


class Partitions:
    """All cuts of one launcher, and its sockets to the nodes."""

    def __init__(self, loop: Loop, run_dir: RunDir, note: Callable[[str], None]) -> None:
        self._loop = loop
        self._run_dir = run_dir
        self._note = note
        self._told = Cuts()
        self._channels: dict[int, _Channel] = {}
        self._waiting: list[_Waiting] = []

    def admit(self, name: str, boot: int) -> tuple[socket.socket, dict[str, str]]:
        """To be called before a node is started. Returns the socket that it inherits, which the caller closes, and
        variables for its environment.

        Raises OSError.
        """
        boots = {known: other for known, other in self._told.boots.items() if other != name}
        # Without cuts the file need not be written: the nodes have nothing to learn from it.
        told = replace(self._told, number=self._told.number + 1, boots=boots | {boot: name})
        if told.cuts:
            self._run_dir.write_cuts(told.to_json())
        self._told = told
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        self._channels[boot] = channel = _Channel(ours)
        self._loop.add(ours.fileno(), lambda: self._read(boot, channel))
        if told.cuts:
            self._poke()
        return theirs, {CUTS_FILE_ENV: str(self._run_dir.cuts_file), CUTS_FD_ENV: str(theirs.fileno())}

    def hears(self, name: str) -> bool | None:
        """Whether the cuts let the manager hear that node (`Cuts.hears`)."""
        return self._told.hears(name)

    def cut(self, cut: Cut, awaited: Mapping[int, str], reply: Reply) -> None:
        """Add a cut, and answer when the nodes `awaited` (boot id -> name) apply it."""
        if len(self._told.cuts) >= CUTS_LIMIT:
            reply.error(f"there are {CUTS_LIMIT} cuts already: reconnect first")
            return
        cuts = self._told.cuts if cut in self._told.cuts else (*self._told.cuts, cut)
        self._change(cuts, awaited, reply, str(cut))

    def reconnect(self, awaited: Mapping[int, str], reply: Reply) -> None:
        """End all cuts, and answer when the nodes `awaited` have confirmed."""
        self._change((), awaited, reply, "no cuts any more")

    def _change(self, cuts: tuple[Cut, ...], awaited: Mapping[int, str], reply: Reply, what: str) -> None:
        told = replace(self._told, number=self._told.number + 1, cuts=cuts)
        try:
            self._run_dir.write_cuts(told.to_json())
        except OSError as error:
            reply.error(f"cannot write {self._run_dir.cuts_file.name}: {error.strerror}")
            return
        self._told = told
        self._note(what)
        missing = {boot: name for boot, name in awaited.items() if boot in self._channels}
        waiting = _Waiting(reply, told.number, missing)
        self._waiting.append(waiting)
        self._loop.later(_CONFIRM_TIMEOUT_S, lambda: self._give_up(waiting))
        self._poke()
        self._settle()

    def _poke(self) -> None:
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
            self._confirmed([boot], self._told.number)  # the node has ended, and sends nothing any more
            return
        *lines, channel.heard = (channel.heard + data).split(b"\n")
        if lines:
            self._confirmed([boot], int(lines[-1]))

    def _confirmed(self, boots: Collection[int], number: int) -> None:
        for waiting in self._waiting:
            if waiting.number <= number:
                for boot in boots:
                    waiting.missing.pop(boot, None)
        self._settle()

    def _settle(self) -> None:
        for waiting in [waiting for waiting in self._waiting if not waiting.missing]:
            self._waiting.remove(waiting)
            waiting.reply.ok()

    def _give_up(self, waiting: _Waiting) -> None:
        if waiting in self._waiting:
            self._waiting.remove(waiting)
            who = ", ".join(waiting.missing.values())
            waiting.reply.error(f"{who} did not confirm within {_CONFIRM_TIMEOUT_S:g} s, all others did: does it hang?")

    def close(self) -> None:
        """Close the sockets. To be called when no node runs any more."""
        for channel in self._channels.values():
            channel.socket.close()
        self._channels.clear()
