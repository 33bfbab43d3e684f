"""File descriptors: libzmq aborts a process that has none left when it needs a socket."""

from __future__ import annotations

import errno
import os
import resource
from contextlib import suppress
from typing import Final

import zmq

EXHAUSTED_ERRNOS: Final = frozenset((errno.EMFILE, errno.ENFILE))
"""The errors of a process, or a machine, that has no descriptors left."""
LIMIT: Final = 2**20
"""The highest limit that is set."""


def raise_limit() -> None:
    """Raise this process's limit as far as allowed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = LIMIT if hard == resource.RLIM_INFINITY else min(hard, LIMIT)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):  # macOS reports no limit, but has one
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def occupy_standard_streams() -> None:
    """Open the null device as each of the descriptors 0, 1 and 2 that is closed. Raises OSError.

    Otherwise a socket would get that number. Output for the standard stream would then go into the socket, and a later
    redirection of the stream would close it.
    """
    for standard in range(3):
        try:
            os.fstat(standard)
        except OSError as error:
            if error.errno != errno.EBADF:
                raise
            descriptor = os.open(os.devnull, os.O_RDWR)
            if descriptor > 2:
                os.close(descriptor)  # another thread has taken the number
            else:
                os.set_inheritable(descriptor, True)


def check_spare(count: int) -> None:
    """Raise zmq.ZMQError unless this process may open `count` more files, none of them as a standard stream."""
    try:
        occupy_standard_streams()
        # Files, not bare descriptors: they are closed also if a signal handler raises between two lines.
        files = [open(os.devnull, "rb", buffering=0) for _ in range(count)]  # noqa: SIM115
    except OSError as error:
        if error.errno not in EXHAUSTED_ERRNOS:
            raise  # it came from a signal handler
        raise zmq.ZMQError(error.errno) from error
    for file in files:
        file.close()
