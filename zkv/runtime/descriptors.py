"""Guard against running out of file descriptors, because libzmq aborts the process if it needs one and gets none."""

from __future__ import annotations

import errno
import os
import resource
from contextlib import suppress
from typing import Final

import zmq

EXHAUSTED_ERRNOS: Final = frozenset((errno.EMFILE, errno.ENFILE))
"""The errors that mean that the process or the machine has no descriptors left."""
LIMIT: Final = 2**20
"""Upper bound on the limit that `raise_limit` sets."""


def raise_limit() -> None:
    """Raise this process's soft limit on open files as far as allowed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = LIMIT if hard == resource.RLIM_INFINITY else min(hard, LIMIT)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):  # macOS reports an unlimited hard limit, but enforces one
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def occupy_standard_streams() -> None:
    """Open the null device on each of the descriptors 0, 1 and 2 that is closed. Raises OSError.

    Otherwise a socket could get that number. Output for the standard stream would then go into the socket, and a later
    redirection of the stream would close the socket.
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
    """Raise zmq.ZMQError unless this process can open `count` more files with descriptors above 2."""
    try:
        occupy_standard_streams()
        # Use file objects, not bare descriptors, so that they are closed even if a signal handler raises here.
        files = [open(os.devnull, "rb", buffering=0) for _ in range(count)]  # noqa: SIM115
    except OSError as error:
        if error.errno not in EXHAUSTED_ERRNOS:
            raise  # raised by a signal handler
        raise zmq.ZMQError(error.errno) from error
    for file in files:
        file.close()
