"""Encrypt and decrypt the bytes of one connection. This module does no I/O.

The TLS transports of asyncio and uvloop are not used. Each has a buffer of 256 KiB, keeps the memory of its largest
message, and hides a part of the replies that wait for the client.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Final

from zkv.core.limits import KIB

_RECORD_BYTES: Final = 16 * KIB
"""Data passes through OpenSSL in pieces of this size, because its memory buffers never shrink."""
_STATE_BYTES: Final = 32 * KIB
"""OpenSSL's state of a connection, including a record that has arrived in part."""
_HANDSHAKE_BYTES: Final = 192 * KIB
"""OpenSSL's buffers during a handshake, if the client announces the longest possible message."""
_HANDSHAKE_RECORD: Final = 22
"""The first byte that every TLS client sends."""


class TlsError(Exception):
    """The client has violated TLS or has given up, so the connection cannot continue."""


class TlsStream:
    """The server's side of one TLS connection. After each call, the caller must send what `take_output` returns."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._output: list[bytes] = []
        self._largest_input = self._largest_output = 0
        self.is_established = False
        self.has_ended = False
        """Whether the client has announced that it sends nothing more. It may still read."""

    @property
    def is_shaking_hands(self) -> bool:
        """Whether the client has begun a handshake that is not complete."""
        return self._largest_input > 0 and not self.is_established

    @property
    def held_bytes(self) -> int:
        """An upper bound on the memory. OpenSSL makes a buffer a third larger than its contents."""
        buffers = (self._largest_input + self._largest_output) * 4 // 3
        return buffers + (_HANDSHAKE_BYTES if self.is_shaking_hands else _STATE_BYTES)

    def receive(self, data: bytes) -> bytes:
        """Process bytes from the socket, and return the plain text that they complete. Raises TlsError."""
        if not self._largest_input and data[0] != _HANDSHAKE_RECORD:
            raise TlsError("the client does not use TLS, so its URL must begin with rediss://")
        plain: list[bytes] = []
        try:
            for start in range(0, len(data), _RECORD_BYTES):
                if self.has_ended:
                    break
                self._incoming.write(data[start : start + _RECORD_BYTES])
                self._largest_input = max(self._largest_input, self._incoming.pending)
                self._decrypt(plain)
        except ssl.SSLError as error:
            raise TlsError((error.reason or "protocol error").lower().replace("_", " ")) from None
        finally:
            self._collect_output()
        return b"".join(plain)

    def send(self, data: bytes) -> None:
        """Encrypt plain text. The handshake must be complete, and `receive` must not have failed."""
        for start in range(0, len(data), _RECORD_BYTES):
            self._tls.write(data[start : start + _RECORD_BYTES])
            self._collect_output()

    def close(self) -> None:
        """Announce that nothing more is sent. The client's confirmation is not needed."""
        if self.is_established:
            with suppress(ssl.SSLError):
                self._tls.unwrap()
            self._collect_output()

    def take_output(self) -> bytes:
        """Return the bytes for the socket."""
        output = self._output
        self._output = []
        return b"".join(output)

    def _decrypt(self, plain: list[bytes]) -> None:
        try:
            if not self.is_established:
                self._tls.do_handshake()
                self.is_established = True
            while self._incoming.pending and not self.has_ended:
                plain.append(self._tls.read(_RECORD_BYTES))
                self.has_ended = not plain[-1]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.has_ended = True

    def _collect_output(self) -> None:
        output = self._outgoing.read()
        if output:
            self._largest_output = max(self._largest_output, len(output))
            self._output.append(output)
