"""The messages between the supervisor and a child, which are pickled over a private pair of sockets.

The supervisor sends the `WorkerOptions`, and the child answers with `Loaded` or an error. The child then answers each
`Run` with a `Finished`. It exits when the supervisor closes the socket.

After a `pip install`, the supervisor starts children of another release. It therefore passes `PROTOCOL` as an argument,
and a child that cannot serve it exits before it gets a job.
"""

from __future__ import annotations

import asyncio
import pickle
import socket
import struct
from typing import Any, Final, NamedTuple

from zkv import Job
from zkv.client.internal.claims import PortableJob, claim_state, set_claim_state

PROTOCOL: Final = 1
"""The version of all that is pickled here, including the options, the jobs and the errors, and of the child's signals.

Increase it with any change that the other side of the last release would not understand.
"""
_LENGTH: Final = struct.Struct("!I")


class Loaded(NamedTuple):
    """The child has imported the function."""

    is_async: bool


class Run(NamedTuple):
    """The request to call the function with a job."""

    number: int
    job: PortableJob
    deadline_s: float
    """When the time limit ends, on the clock of `now_s`; infinite if there is none."""


class Overdue(NamedTuple):
    """The child is cancelling an async job at its time limit. The attempt has failed, however it ends."""

    number: int
    cause: bytes


class ClaimState(NamedTuple):
    """What the child has done with its claim. A supervisor of the last release also finds this name in this module."""

    is_held: bool = True
    may_be_committed: bool = False

    @classmethod
    def of(cls, job: Job) -> ClaimState:
        """Return the state of a job's claim."""
        return cls(*claim_state(job))

    def apply_to(self, job: Job) -> None:
        """Give the supervisor's copy of the job this state."""
        set_claim_state(job, is_held=self.is_held, may_be_committed=self.may_be_committed)


class Finished(NamedTuple):
    """The function has ended. The cause is empty if it has returned."""

    number: int
    cause: bytes
    claim: ClaimState = ClaimState()


def encode(message: object) -> bytes:
    """Return the bytes to send for a message."""
    data = pickle.dumps(message)
    return _LENGTH.pack(len(data)) + data


async def receive(reader: asyncio.StreamReader) -> Any:
    """Return the next message, or None if the other side has closed the socket."""
    try:
        (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
        return pickle.loads(await reader.readexactly(length))
    except (EOFError, ConnectionError):
        return None


def receive_blocking(channel: socket.socket) -> Any:
    """Like `receive`, for a blocking socket."""
    try:
        (length,) = _LENGTH.unpack(_read_exactly(channel, _LENGTH.size))
        return pickle.loads(_read_exactly(channel, length))
    except (EOFError, ConnectionError):
        return None


def _read_exactly(channel: socket.socket, length: int) -> bytearray:
    data = bytearray()
    while len(data) < length:
        part = channel.recv(length - len(data), socket.MSG_WAITALL)
        if not part:
            raise EOFError
        data += part
    return data
