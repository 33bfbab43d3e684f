"""Imitate a disk whose syncs take a fixed time, for this process and for all the processes that it starts.

A seccomp filter hands each `fsync` and `fdatasync` to a helper process, which reports success when the time has passed.
Nothing is synced, so the real disk does not add to the time. Syncs of different threads overlap, as on separate disks.
Unlike a preloaded library, the filter also reaches programs that make their system calls directly, such as etcd. It
needs Linux 5.19 on x86-64 or ARM64, and no privileges. Run as a script, this module is the helper.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import platform
import select
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from statistics import median
from typing import Final, NamedTuple


class _Architecture(NamedTuple):
    """The numbers by which Linux identifies an architecture and its system calls."""

    audit: int
    seccomp: int
    fsync: int
    fdatasync: int


_ARCHITECTURES: Final = {
    "x86_64": _Architecture(0xC000003E, seccomp=317, fsync=74, fdatasync=75),
    "aarch64": _Architecture(0xC00000B7, seccomp=277, fsync=82, fdatasync=83),
}
PROBES: Final = 200

# From linux/prctl.h, linux/filter.h and linux/seccomp.h.
_PR_SET_TIMERSLACK: Final = 29
_PR_SET_NO_NEW_PRIVS: Final = 38
_LOAD: Final = 0x20
_JUMP_IF_EQUAL: Final = 0x15
_RETURN: Final = 0x06
_NUMBER_OFFSET: Final = 0
_ARCHITECTURE_OFFSET: Final = 4
_ALLOW: Final = 0x7FFF0000
_NOTIFY: Final = 0x7FC00000
_SET_MODE_FILTER: Final = 1
_NEW_LISTENER: Final = 1 << 3
_WAIT_KILLABLE: Final = 1 << 5
"""As with a real sync, a signal does not interrupt the wait."""
_RECEIVE: Final = 0xC0502100
_SEND: Final = 0xC0182101
_NOTIFICATION_BYTES: Final = 80
_ID_BYTES: Final = 8
_SUCCESS: Final = bytes(16)
"""The result, the error number and the flags of a response."""


@contextmanager
def imitated(sync_s: float) -> Iterator[None]:
    """Let each sync of this thread, and of the threads and processes that it starts, take `sync_s` seconds.

    A filter cannot be removed, so their syncs fail after the block. Raises OSError if the system has no such filters.
    """
    listener = _install_filter()
    command = [sys.executable, "-I", __file__, str(listener), str(sync_s)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener]) as helper:
        os.close(listener)
        try:
            yield
        finally:
            helper.kill()  # closing its input is not enough, because a forked child may still hold the pipe


def measured_ms() -> float:
    """Return the median time of a sync after a small append to a temporary file."""
    times_s = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(PROBES):
            file.write(bytes(100))
            began_s = time.perf_counter()
            os.fsync(file.fileno())
            times_s.append(time.perf_counter() - began_s)
    return 1000 * median(times_s)


def _install_filter() -> int:
    """Install the filter, and return the file descriptor on which the syncs arrive."""
    architecture = _ARCHITECTURES.get(platform.machine())
    if architecture is None or sys.platform != "linux":
        raise OSError("imitating a slow sync needs Linux on x86-64 or ARM64")
    # Each instruction has an operation, the instructions to skip if it is true and if it is false, and an operand.
    instructions = (
        (_LOAD, 0, 0, _ARCHITECTURE_OFFSET),
        (_JUMP_IF_EQUAL, 0, 3, architecture.audit),
        (_LOAD, 0, 0, _NUMBER_OFFSET),
        (_JUMP_IF_EQUAL, 2, 0, architecture.fsync),
        (_JUMP_IF_EQUAL, 1, 0, architecture.fdatasync),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _NOTIFY),
    )
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    listener: int = libc.syscall(architecture.seccomp, _SET_MODE_FILTER, _NEW_LISTENER | _WAIT_KILLABLE, program)
    if listener < 0:
        raise OSError(f"the kernel refuses the seccomp filter that imitates syncs: {os.strerror(ctypes.get_errno())}")
    return listener


def _serve(listener: int, sync_s: float) -> None:
    """Answer each sync after `sync_s` seconds, until the standard input is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, the servers still sync while they stop
    ctypes.CDLL(None).prctl(_PR_SET_TIMERSLACK, 1, 0, 0, 0)
    waiting: deque[tuple[float, bytes]] = deque()
    while True:
        timeout_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable, _, _ = select.select([listener, sys.stdin], [], [], timeout_s)
        if sys.stdin in readable:
            return
        if readable:
            notification = bytearray(_NOTIFICATION_BYTES)
            with suppress(FileNotFoundError):  # the caller has been interrupted or killed
                fcntl.ioctl(listener, _RECEIVE, notification)
                waiting.append((time.monotonic() + sync_s, bytes(notification[:_ID_BYTES])))
        while waiting and waiting[0][0] <= time.monotonic():
            _, identifier = waiting.popleft()
            with suppress(FileNotFoundError):
                fcntl.ioctl(listener, _SEND, identifier + _SUCCESS)


if __name__ == "__main__":
    _serve(int(sys.argv[1]), float(sys.argv[2]))
