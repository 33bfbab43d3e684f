"""A blocking peer of a node's direct port, with or without a secret, for tests that send their own frames."""

import socket
import ssl
from contextlib import closing, suppress

from zkv.core.protocol.messages import DirectPort, Hello, encode, read
from zkv.core.transport.direct import DIRECT_HELLO, DIRECT_TLS_HELLO
from zkv.runtime.transport import sockets
from zkv.runtime.transport.tls import BANNER
from zkv.runtime.transport.zmtp import Stream

WAIT_S = 20


def hello(body):
    return encode(Hello(body), 0, 7, 0, 0)


def ask(endpoint, body, keys=None):
    """Send HELLO from a libzmq DEALER, and return the reply."""
    with closing(sockets.dealer(sockets.process_context())) as dealer:
        dealer.rcvtimeo = dealer.sndtimeo = 1000 * WAIT_S
        sockets.connect(dealer, endpoint, keys)
        dealer.send(hello(body))
        return dealer.recv()


def offer_of(endpoint, keys=None):
    """Return the DIRECT_PORT with which a node answers the holder of these CURVE keys."""
    return read(DirectPort, ask(endpoint, DIRECT_HELLO if keys is None else DIRECT_TLS_HELLO, keys))


def connect(offer):
    """Return a socket to the direct port. If that is encrypted, follow `zkv.core.transport.direct` up to the token."""
    connection = socket.create_connection(("127.0.0.1", offer.port), WAIT_S)
    if offer.token is None:
        return connection
    with connection:  # `wrap_socket` takes over the descriptor
        if connection.recv(len(BANNER)) != BANNER:
            raise ConnectionRefusedError
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(cadata=offer.certificate)
        encrypted = context.wrap_socket(connection)
    encrypted.sendall(offer.token)
    return encrypted


class _Blocking:
    """The channel of a stream on a blocking socket. An SSLSocket accepts no flags."""

    def __init__(self, connection):
        self.send, self.recv = lambda data, flags: connection.sendall(data) or len(data), connection.recv


def greeted(offer):
    """Return a blocking stream to the direct port. Raises OSError if the node does not admit it."""
    connection = connect(offer)
    stream = Stream(connection, _Blocking(connection))
    connection.settimeout(WAIT_S)
    while not stream.is_greeted:
        if stream.read() is None:
            connection.close()
            raise ConnectionRefusedError
    stream.greet(b"DEALER")
    return stream


def is_admitted(offer):
    try:
        greeted(offer).socket.close()
    except OSError:
        return False
    return True


def exchange(stream, frame):
    """Send a frame, and return the next one, or None if the node closes the connection."""
    arrived = [] if stream.send(frame) else None
    while arrived == []:
        arrived = stream.read()
    return arrived and arrived[0]


def wait_until_closed(connection):
    with suppress(ConnectionError, ssl.SSLError):
        while connection.recv(65536):
            pass
