"""Send and receive short frames on a TCP socket, in ZMTP 3.0 framing with the NULL mechanism (ZeroMQ RFC 23).

This is the transport of direct connections (`zkv.core.transport.direct`). A stream never blocks and queues nothing: if
the kernel does not take a whole frame at once, the stream is broken, and its owner closes it.
"""

from __future__ import annotations

import socket
import struct
from typing import Final, Protocol

from zkv.core.transport.direct import DIRECT_BYTES, DIRECT_WINDOW_BYTES

BUFFER_BYTES: Final = 4 * DIRECT_WINDOW_BYTES
"""Size of each of a socket's two kernel buffers."""
_GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
_MECHANISM: Final = slice(12, 32)
_LONG: Final = 2
_COMMAND: Final = 4
"""The flags in the first byte of a frame. The flag MORE is not allowed, because zkv's messages have one part."""
_LONG_HEAD: Final = struct.Struct(">BQ")
_SHORT_HEADS: Final = tuple(bytes((0, size)) for size in range(256))
NO_SIGNAL: Final[int] = getattr(socket, "MSG_NOSIGNAL", 0)


class Channel(Protocol):
    """What a stream reads and writes: its socket, or the encryption on top of it (`zkv.runtime.transport.tls`)."""

    def send(self, data: bytes, flags: int, /) -> int:
        """Return the number of bytes that were taken."""

    def recv(self, size: int, /) -> bytes:
        """Return what has arrived, or b"" at the end. Raises BlockingIOError if there is nothing."""


class Stream:
    """One end of a direct connection. It owns the socket."""

    def __init__(self, connection: socket.socket, channel: Channel | None = None) -> None:
        """Raises OSError."""
        self.socket = connection
        self._channel = channel or connection
        self.fd = connection.fileno()
        self.is_greeted = False
        """Whether the peer's greeting has arrived."""
        self._rest = b""
        """The received part of an incomplete frame."""
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for buffer in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            connection.setsockopt(socket.SOL_SOCKET, buffer, BUFFER_BYTES)

    def greet(self, socket_type: bytes) -> bool:
        """Send the greeting and the READY command of a ZeroMQ socket type. Return False if the stream is broken."""
        ready = b"\x05READY\x0bSocket-Type" + len(socket_type).to_bytes(4, "big") + socket_type
        data = _GREETING + bytes((_COMMAND, len(ready))) + ready
        try:
            return self._channel.send(data, NO_SIGNAL) == len(data)
        except OSError as error:
            raise_if_from_handler(error)
            return False

    def send(self, frame: bytes) -> bool:
        """Send a frame. Return False if the stream is broken, or the frame is too long for it."""
        size = len(frame)
        head = _SHORT_HEADS[size] if size < 256 else _LONG_HEAD.pack(_LONG, size)
        data = head + frame
        try:
            return size <= DIRECT_BYTES and self._channel.send(data, NO_SIGNAL) == len(data)
        except OSError as error:
            raise_if_from_handler(error)
            return False

    def read(self) -> list[bytes] | None:
        """Return the frames that have arrived, or None if the stream is broken or the peer has violated the framing."""
        try:
            data = self._channel.recv(DIRECT_WINDOW_BYTES)
        except BlockingIOError:
            return []
        except OSError as error:
            raise_if_from_handler(error)
            return None
        if not data:  # the peer has closed the connection
            return None
        is_at_frame_start = self.is_greeted and not self._rest
        if is_at_frame_start and len(data) > 2:
            flags = data[0]
            size = data[1]
            if not flags and size == len(data) - 2:
                return [data[2:]]  # the common case: exactly one short frame
        return self._parse(self._rest + data)

    def _parse(self, data: bytes) -> list[bytes] | None:
        frames: list[bytes] = []
        at = 0
        if not self.is_greeted and len(data) >= len(_GREETING):
            if data[0] != _GREETING[0] or data[_MECHANISM] != _GREETING[_MECHANISM]:
                return None
            at = len(_GREETING)
            self.is_greeted = True
        while self.is_greeted and len(data) - at >= 2:
            flags = data[at]
            size = data[at + 1]
            begin = at + 2
            if flags & _LONG:
                begin = at + _LONG_HEAD.size
                if begin > len(data):
                    break
                size = _LONG_HEAD.unpack_from(data, at)[1]
            if flags & ~(_LONG | _COMMAND) or size > DIRECT_BYTES:
                return None
            if begin + size > len(data):
                break
            at = begin + size
            if not flags & _COMMAND:
                frames.append(data[begin:at])
        self._rest = data[at:]
        return frames


def raise_if_from_handler(error: OSError) -> None:
    """Raise an error again unless a system call caused it. A signal handler's TimeoutError must reach the program."""
    if error.errno is None:
        raise error
