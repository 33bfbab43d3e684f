"""Resolve host names in background threads, and cache the last good addresses of each.

Invariant: only `wait_for_addresses` blocks, and only for as long as its caller allows; `start_job` has the one
exception. A failed lookup never removes addresses, so a process that has reached a peer once can reach it again while
the DNS server is down.

Literal addresses and `localhost` are never looked up. A name is looked up again only while a connection to it is
missing or being made, so a changed address can go unnoticed until the old server stops. A forked child keeps the
addresses.
"""

from __future__ import annotations

import errno
import os
import socket
import time
import weakref
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from zkv.runtime.clock import now_ms
from zkv.runtime.workers import Workers

REFRESH_MS: Final = 500.0
"""Minimum time between the end of one lookup of a name and the start of the next."""
ERROR_MS: Final = 2000.0
"""A lookup that starts this long after a failed one clears the recorded failure."""
ADDRESSES_LIMIT: Final = 8
"""Maximum number of addresses of each family that are kept for a name."""
NAMES_LIMIT: Final = 16_384
"""Maximum number of cached names. When it is reached, the older half is dropped."""
_POLL_S: Final = 0.002
_LOCALHOST: Final = ("127.0.0.1", "::1")


@dataclass(slots=True)
class _Entry:
    addresses: tuple[str, ...] = ()
    error: str | None = None
    """Why the last lookup failed."""
    started_ms: float = -inf
    ended_ms: float = -inf
    is_awaited: bool = False
    """Whether the lookup's completion is announced even if the addresses are unchanged."""


class Wakeup:
    """A pipe that becomes readable when the addresses of a name change. Raises OSError if no descriptors are left.

    It is closed only when its last reference is dropped, so a background thread never writes to a reused descriptor.
    """

    def __init__(self) -> None:
        self.fd, self._write_fd = os.pipe()
        self._pid = os.getpid()
        weakref.finalize(self, _close_pipe, self._pid, self.fd, self._write_fd).atexit = False
        os.set_blocking(self.fd, False)
        os.set_blocking(self._write_fd, False)
        _wakeups.add(weakref.ref(self, _wakeups.discard))

    def set(self) -> None:
        """Make the pipe readable, unless it belongs to the parent of this process."""
        if self._pid == os.getpid():
            with suppress(BlockingIOError), open(self._write_fd, "wb", buffering=0, closefd=False) as pipe:
                pipe.write(b"\0")

    def clear(self) -> None:
        """Empty the pipe."""
        # Avoid `os.read`, because eventlet's version blocks if the pipe is empty.
        with open(self.fd, "rb", buffering=0, closefd=False) as pipe:
            pipe.read(65_536)


def _close_pipe(pid: int, *descriptors: int) -> None:
    if pid == os.getpid():  # a forked child may have closed them, and reused their numbers
        for descriptor in descriptors:
            os.close(descriptor)


_entries: Final[dict[str, _Entry]] = {}
_wakeups: Final[set[weakref.ref[Wakeup]]] = set()
_lookups: Final = Workers()


def is_address(host: str) -> bool:
    """Return whether `host` is a literal IPv4 or IPv6 address."""
    try:
        if ":" in host:
            socket.inet_pton(socket.AF_INET6, host.partition("%")[0])
        else:
            socket.inet_pton(socket.AF_INET, host)
    except ValueError:
        return False
    except OSError as error:
        if type(error) is not OSError:  # not from inet_pton: a signal handler has raised it, often as TimeoutError
            raise
        return False
    return True


def addresses(name: str) -> tuple[str, ...]:
    """Return the last good addresses of a name, IPv4 first. The result is empty if no lookup has succeeded yet."""
    if name == "localhost":
        return _LOCALHOST
    entry = _entries.get(name)
    return () if entry is None else entry.addresses


def refresh(host: str) -> None:
    """Start a lookup in the background, unless `host` needs none, or one is in flight or has just finished."""
    if host == "localhost" or is_address(host):
        return
    if host not in _entries and len(_entries) >= NAMES_LIMIT:
        for oldest in list(_entries)[: NAMES_LIMIT // 2]:
            _entries.pop(oldest, None)
    entry = _entries.setdefault(host, _Entry())
    time_ms = now_ms()
    if time_ms - entry.ended_ms < REFRESH_MS:
        return
    if not _lookups.has_job(host):
        entry.started_ms = time_ms
        if time_ms - entry.ended_ms > ERROR_MS:
            entry.error = None
    _lookups.submit(host, partial(_look_up, host, entry))


def is_pending(name: str, wait_s: float) -> bool:
    """Return whether a lookup of the name is in flight and younger than `wait_s`. Its completion sets each `Wakeup`."""
    entry = _entries.get(name)
    if entry is None:
        return False
    entry.is_awaited = True
    return entry.ended_ms < entry.started_ms and now_ms() < entry.started_ms + 1000 * wait_s


def wait_for_addresses(host: str, wait_s: float) -> tuple[str, ...]:
    """Refresh a host, wait until its lookup has finished or is `wait_s` old, and return its last good addresses.

    If it has none, raises socket.gaierror after a failed lookup, and TimeoutError otherwise.
    """
    if is_address(host):
        return (host,)
    refresh(host)
    entry = _entries.get(host, _Entry())
    while _lookups.has_job(host) and now_ms() < entry.started_ms + 1000 * wait_s:
        time.sleep(_POLL_S)
    found = addresses(host)
    if found:
        return found
    if entry.error is not None:
        raise socket.gaierror(socket.EAI_NONAME, entry.error)
    raise TimeoutError(errno.ETIMEDOUT, f"the DNS lookup of {host} has not finished")


def announce_change() -> None:
    """Set every `Wakeup` of this process."""
    for reference in list(_wakeups):
        wakeup = reference()
        if wakeup is not None:
            wakeup.set()


def _look_up(name: str, entry: _Entry) -> None:
    before = entry.addresses
    try:
        found = _query(name)
    except OSError as error:
        entry.error = str(error.strerror or error)
    except UnicodeError:
        entry.error = "it is not a valid host name"
    else:
        entry.error = None
        if set(found) != set(before):  # DNS servers rotate the order of addresses
            entry.addresses = found
    entry.ended_ms = now_ms()
    if entry.addresses != before or entry.is_awaited:
        entry.is_awaited = False
        announce_change()


def _query(name: str) -> tuple[str, ...]:
    ipv4: dict[str, None] = {}
    ipv6: dict[str, None] = {}
    for family, *_, address in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM):
        if family == socket.AF_INET:
            ipv4[str(address[0])] = None
        elif len(address) == 4:
            # A link-local address is incomplete without its interface.
            host, _port, _flow, interface = address
            scoped = f"{host}%{interface}" if interface else host
            ipv6[scoped] = None
    if not ipv4 and not ipv6:
        raise socket.gaierror(socket.EAI_NONAME, "it has no IP address")
    return (*list(ipv4)[:ADDRESSES_LIMIT], *list(ipv6)[:ADDRESSES_LIMIT])
