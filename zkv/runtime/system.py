"""Linux-specific system calls, each with a fallback for macOS and other Unix systems.

No other module makes such calls or reads /proc, except `allocator` and `cgroup`, which do nothing on other systems. A
fallback may report that a value is unknown, but never reports a wrong one.

What psutil can answer is in `zkv.runtime.inspection`. Its counterparts of the functions here do not serve:

- `create_time` is a date, which moves when the clock is set. A start time is stored in run directories, and must
  compare equal for as long as the process lives, also after an upgrade.
- `cwd` and `open_files` return paths, which name other files or none if the process is in another container, or if its
  directory has been replaced.
- `net_connections` reads the network namespace of the main thread, and inspects every descriptor of every process.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import socket
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from zkv.runtime.inspection import all_pids

BOOT_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A monotonic clock that keeps counting while the machine is suspended. On macOS, CLOCK_MONOTONIC does that."""

_CANNOT_SYNC: Final = (errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
_CLOCK_REALTIME_COARSE: Final = 5
_MFD_CLOEXEC: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_PR_SET_PDEATHSIG: Final = 1
_TCP_LISTEN: Final = "0A"


def _read_proc(path: str) -> str | None:
    try:
        return Path("/proc", path).read_bytes().decode(errors="replace")
    except OSError:
        return None


def has_proc() -> bool:
    """Return whether /proc describes the processes of this machine."""
    return os.path.exists("/proc/self/stat")


# --- files ------------------------------------------------------------------------------------------------------------


def nonblocking_pipe() -> tuple[int, int]:
    """Return the read and write ends of a non-blocking pipe that child programs do not inherit."""
    ends = os.pipe()
    for fd in ends:
        os.set_blocking(fd, False)
    return ends


def sync_file(fd: int, *, data_only: bool = False) -> None:
    """Sync a file so that it survives a power failure. With `data_only`, its timestamps may be lost. Raises OSError.

    `fd` may be a directory. Some network and FUSE file systems have no way to sync one, which is not an error, as in
    PostgreSQL. All other errors are raised, and so is every error for a regular file.
    """
    try:
        _sync(fd, data_only=data_only)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC or not stat.S_ISDIR(os.fstat(fd).st_mode):
            raise


def _sync(fd: int, *, data_only: bool) -> None:
    if hasattr(fcntl, "F_FULLFSYNC"):  # macOS, whose fsync leaves the data in the drive's cache
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):  # some network file systems
                raise
    if data_only and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        os.fsync(fd)


def allocate(fd: int, offset: int, length: int) -> None:
    """Allocate disk space for a new range of a file. macOS has no call for that, and writes zeros. Raises OSError."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, offset, length)
        return
    end = offset + length
    while offset < end:
        offset += os.pwrite(fd, bytes(min(end - offset, 2**20)), offset)


def read_cached(fd: int, length: int, offset: int) -> bytes:
    """Read only the bytes that are in the page cache, which may be none. Raises OSError."""
    if not hasattr(os, "RWF_NOWAIT"):
        return b""
    content = bytearray(length)
    return bytes(memoryview(content)[: os.preadv(fd, [content], offset, os.RWF_NOWAIT)])


def path_of_descriptor(fd: int) -> str:
    """Return a short path that leads to an open file or directory. Valid only if `has_proc`."""
    return f"/proc/self/fd/{fd}"


def _open_in_memory() -> int | None:
    """Return the descriptor of a new file that is in no directory, or None if the system cannot create one."""
    with suppress(ImportError, OSError, AttributeError):
        if hasattr(os, "memfd_create"):
            return os.memfd_create("zkv")
        import ctypes  # conda builds Python for an old C library, but the one that it runs with has the function

        descriptor: int = ctypes.CDLL(None).memfd_create(b"zkv", _MFD_CLOEXEC)
        if descriptor >= 0:
            return descriptor
    return None


def anonymous_file() -> IO[bytes]:
    """Return a file without a name. On Linux, it needs no writable directory, which a container may lack."""
    descriptor = _open_in_memory()
    if descriptor is not None:
        return open(descriptor, "rb")
    import tempfile

    return tempfile.TemporaryFile()


def open_unnamed(directory: Path) -> IO[bytes]:
    """Return a new file without a name. Unlike a `TemporaryFile`, it can get one later on most Linux file systems."""
    if hasattr(os, "O_TMPFILE"):
        with suppress(OSError):
            return open(os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o600), "r+b", buffering=0)
    import tempfile

    return tempfile.TemporaryFile(buffering=0, dir=directory)


def give_name(file: IO[bytes], path: Path) -> None:
    """Link a result of `open_unnamed` to a path. Raises OSError."""
    # The absolute source makes the kernel ignore `src_dir_fd`. Without it, Python would not follow the link in /proc.
    os.link(path_of_descriptor(file.fileno()), path, src_dir_fd=file.fileno())


@contextmanager
def private_file(content: bytes) -> Iterator[str]:
    """Yield the path of a temporary file that only this user can read. It is in memory if the system allows that."""
    import tempfile

    with ExitStack() as stack:
        descriptor = _open_in_memory() if has_proc() else None
        if descriptor is not None:
            stack.callback(os.close, descriptor)
            path = path_of_descriptor(descriptor)
        else:
            file = stack.enter_context(tempfile.NamedTemporaryFile(prefix="zkv-key-"))
            descriptor = file.fileno()
            path = file.name
        os.write(descriptor, content)
        yield path


# --- the machine ------------------------------------------------------------------------------------------------------


def boot_id() -> str:
    """Return a string that is unique to this boot of the machine, or "" if the system has none."""
    return (_read_proc("sys/kernel/random/boot_id") or "").strip()


def clock_id() -> str:
    """Return a string that is equal in two processes only if they share the same BOOT_CLOCK; "" if unknown."""
    # A time namespace, as in a restored container, shifts the clock within one boot.
    boot = boot_id()
    if not boot:
        return ""
    offsets = _read_proc("self/timens_offsets") or ""
    return " ".join([boot, *offsets.split()])


def wall_us() -> int:
    """Return the microseconds since the Unix epoch. On Linux, freezegun and time-machine do not change the result."""
    if hasattr(time, "CLOCK_TAI"):
        with suppress(OSError):
            # The coarse clock moves in steps of milliseconds. CLOCK_TAI is precise, but whole seconds ahead of it.
            coarse_ns = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
            tai_ns = time.clock_gettime_ns(time.CLOCK_TAI)
            return (tai_ns - round(tai_ns - coarse_ns, -9)) // 1000
    return time.clock_gettime_ns(time.CLOCK_REALTIME) // 1000


# --- the network ------------------------------------------------------------------------------------------------------


def network_id() -> str:
    """Return a string that is unique to this boot and to the network namespace of this thread; "" if unknown."""
    try:
        boot = boot_id()
        if not boot:
            return ""
        return f"{boot} {os.stat('/proc/thread-self/ns/net').st_ino}"
    except OSError:
        return ""


def is_listened_on(port: int) -> bool:
    """Return whether a process in this network namespace listens on a TCP port; True if that is unknown."""
    tcp4 = _read_proc("thread-self/net/tcp")
    tcp6 = _read_proc("thread-self/net/tcp6")
    if tcp4 is None:
        return True
    if tcp6 is None and os.path.exists("/proc/thread-self/net/tcp6"):  # the table exists, but is unreadable
        return True
    for line in (tcp4 + (tcp6 or "")).splitlines():
        row = line.split()
        if len(row) < 4:  # the format is unknown
            return True
        _slot, local_address, _remote_address, state = row[:4]
        if state == _TCP_LISTEN and local_address.endswith(f":{port:04X}"):
            return True
    return False


def tcp_info(connection: socket.socket, length: int) -> bytes:
    """Return the beginning of Linux's `struct tcp_info` for a connection. Raises OSError on other systems."""
    if sys.platform != "linux" or not hasattr(socket, "TCP_INFO"):
        raise OSError(errno.ENOPROTOOPT, "TCP_INFO is not available")
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, length)


# --- processes --------------------------------------------------------------------------------------------------------


def open_pidfd(pid: int) -> int | None:
    """Return a descriptor that becomes readable when the process exits, or None if none can be opened."""
    try:
        return os.pidfd_open(pid)
    except (AttributeError, OSError):
        return None


def die_with(parent_pid: int) -> Callable[[], None] | None:
    """Return a function that a forked child runs before exec, so that it dies with its parent; None if unsupported."""
    try:
        import ctypes

        prctl = ctypes.CDLL(None).prctl  # resolved in the parent, because little is safe between fork and exec
    except (ImportError, OSError, AttributeError):
        return None

    def arm() -> None:
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent_pid:  # the parent died before the line above
            os._exit(1)

    return arm


def adopt_orphans() -> None:
    """Make this process the parent of its descendants whose own parent exits. Does nothing if that is unsupported."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def start_time_of(pid: int) -> str | None:
    """Return a process's start time as an opaque string, or None if it has exited or the time is unknown.

    A pid may be reused, but pid and start time together identify one process. Raises OSError if this process is out of
    descriptors or memory, because callers take None as proof that the other process has exited.
    """
    if not has_proc():
        import subprocess

        with suppress(OSError):
            command = ["ps", "-o", "lstart=", "-p", str(pid)]
            plain = os.environ | {"LC_ALL": "C", "TZ": "UTC"}
            finished = subprocess.run(command, env=plain, capture_output=True, text=True, check=False)
            return finished.stdout.strip() or None
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None
    # The second field is the name in parentheses, which may contain anything. The 22nd is the start time in ticks.
    fields = stat.rpartition(b")")[2].split()
    state = fields[0]
    if state in (b"Z", b"X"):  # a zombie, or dead
        return None
    return fields[19].decode()


def run_delays_s(pid: int) -> dict[int, float]:
    """Return how long each thread of a process has waited for a processor so far, by thread id; {} if unknown."""
    delays_s = {}
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            # The fields are the nanoseconds on a processor, those in its queue, and the number of turns.
            fields = (_read_proc(f"{pid}/task/{thread}/schedstat") or "").split()
            if len(fields) >= 2:
                delays_s[int(thread)] = int(fields[1]) / 1e9
    return delays_s


def ancestors() -> Iterator[tuple[int, str]]:
    """Yield the pid and start time of this process's parent, then of its parent, and so on. Nothing without /proc."""
    pid = os.getppid()
    while stat := _read_proc(f"{pid}/stat"):
        fields = stat.rpartition(")")[2].split()  # as in `start_time_of`
        yield pid, fields[19]
        pid = int(fields[1])


def signal_process(pid: int, start_time: str | None, number: int) -> bool:
    """Signal the process `pid` if it is still the one that started at `start_time`. Return whether it was."""
    pidfd = open_pidfd(pid)  # opened before the check, so that the pid cannot be reused between check and signal
    try:
        if start_time is None or start_time_of(pid) != start_time:
            return False
        if pidfd is None:
            os.kill(pid, number)
        else:
            signal.pidfd_send_signal(pidfd, number)
        return True
    except ProcessLookupError:
        return False
    finally:
        if pidfd is not None:
            os.close(pidfd)


def has_working_directory(pid: int, directory: Path) -> bool:
    """Return whether a process is known to work in `directory`. Needs /proc."""
    try:
        return directory.samefile(f"/proc/{pid}/cwd")
    except OSError:
        return False


def open_files_named(name: str) -> Iterator[Path]:
    """Yield a path to each file of this name that a visible process has open. Needs /proc."""
    for pid in all_pids():
        with suppress(OSError):
            for descriptor in os.listdir(f"/proc/{pid}/fd"):
                with suppress(OSError):
                    path = os.readlink(f"/proc/{pid}/fd/{descriptor}")
                    if path.endswith(f"/{name}"):
                        yield Path(f"/proc/{pid}/root{path}")
