"""Encrypt a direct connection with TLS 1.3, using the `ssl` module on memory buffers.

The `ssl` module never sees the socket. It therefore cannot block, raise SIGPIPE, or need a writable socket, and gevent
and eventlet have nothing to patch. Closing the socket sends no TLS alert, so a forked child can close its copy without
disturbing the parent's session. A truncated connection is harmless, because frames carry their length.

Importing `ssl` takes several milliseconds, so import this module only when a connection is about to be encrypted.
"""

from __future__ import annotations

import errno
import socket
import ssl
from typing import Final

from zkv.core.limits import UNAUTHENTICATED_BYTES
from zkv.runtime.transport.zmtp import NO_SIGNAL

BANNER: Final = b"zkv tls\n"
"""What the listener sends before the handshake, so that a peer stays silent if the port leads to another program."""
RECORD_BYTES: Final = 2**14
"""Maximum size of the content of a TLS record."""
SENDS_LIMIT: Final = 2**24
"""A connection breaks after this many frames, and is replaced. AES-GCM allows 2**24.5 full records under one key (RFC
8446, section 5.5), and the `ssl` module cannot renew keys.
"""


class TlsViolation(OSError):
    """The peer has sent something other than the expected handshake, or than records of this session."""

    def __init__(self, text: str) -> None:
        super().__init__(errno.EPROTO, text)


class TlsChannel:
    """Offers the `send` and `recv` of a non-blocking socket, and encrypts. `recv` also performs the handshake."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side)
        self._is_established = False
        self._sends_left = SENDS_LIMIT
        self.held_bytes = 0
        """At least the size of the incomplete record. Until the first content, the number of bytes received."""
        # Looking these up for each frame would add a tenth to the cost of the encryption.
        self._send = connection.send
        self._receive = connection.recv
        self._encrypt = self._session.write
        self._decrypt = self._session.read
        self._take_records = self._outgoing.read
        self._add_records = self._incoming.write

    def send(self, data: bytes, flags: int, /) -> int:
        """Send data and return its length. Return 0 or raise OSError if the connection is no longer usable."""
        self._sends_left -= 1
        if self._sends_left < 0:
            return 0
        self._encrypt(data)
        records = self._take_records()
        return len(data) if self._send(records, flags) == len(records) else 0

    def recv(self, size: int, /) -> bytes:
        """Read up to `size` bytes from the socket, and return the content of *all* records that are now complete.

        Nothing that could be delivered stays in a buffer, where a poll would not see it. Returns b"" at the end of the
        connection. Raises BlockingIOError if there is no content yet, and another OSError if the connection is broken.
        """
        received = self._receive(size)
        if not received:
            return received
        held = self.held_bytes = self.held_bytes + self._add_records(received)
        content = b""
        try:
            if not self._is_established:
                self._continue_handshake()
            while self._incoming.pending:  # OpenSSL takes one record at a time from this buffer
                record = self._decrypt(held)
                if not record:  # a small buffer is faster than one for the largest record
                    return record
                content += record
            if content:
                self.held_bytes = 0
        except ssl.SSLWantReadError:
            self.held_bytes = min(held, RECORD_BYTES)
        except ssl.SSLError as error:
            raise TlsViolation(str(error)) from None
        if not content:
            raise BlockingIOError(errno.EAGAIN, "no complete record")
        return content

    def _continue_handshake(self) -> None:
        """Raises SSLWantReadError until the handshake is complete."""
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            raise
        self._on_established()
        self._is_established = True
        self._flush()

    def _on_established(self) -> None:
        """Called before the last message of the handshake is sent."""

    def _flush(self) -> None:
        records = self._outgoing.read()
        if records and self._send(records, NO_SIGNAL) != len(records):
            raise BrokenPipeError(errno.EPIPE, "the peer does not read the handshake")


class ConnectingChannel(TlsChannel):
    """The end that opens a connection. It trusts one certificate, and presents its token to that one's holder."""

    def __init__(self, connection: socket.socket, certificate: bytes, token: bytes) -> None:
        """`certificate` is in DER format. Raises ValueError if it is invalid."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        try:
            context.load_verify_locations(cadata=certificate)
        except ssl.SSLError as error:
            raise ValueError(f"invalid certificate: {error}") from None
        super().__init__(connection, context, server_side=False)
        self._certificate = certificate
        self._token = token
        self._banner = b""

    def _continue_handshake(self) -> None:
        if self._banner != BANNER:
            self._banner += self._incoming.read()
            if not BANNER.startswith(self._banner):
                raise TlsViolation("the port belongs to another program")
            if self._banner != BANNER:
                return
        if self.held_bytes > UNAUTHENTICATED_BYTES:
            raise TlsViolation("the handshake is too long")
        super()._continue_handshake()

    def _on_established(self) -> None:
        # Packages such as truststore replace SSLContext by a class that also trusts the system's authorities.
        if self._session.getpeercert(binary_form=True) != self._certificate:
            raise TlsViolation("the listener has another certificate")
        self._session.write(self._token)
