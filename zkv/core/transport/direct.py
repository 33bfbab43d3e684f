"""The rules of the *direct connection*, a second connection to a node for small frames.

ZeroMQ passes every frame through an I/O thread at each end, which costs more than a single operation does. A runtime
may therefore also keep a TCP connection to a node, which the calling thread reads and writes itself. It carries small
requests, small replication batches, and their replies. With a secret, it is encrypted with TLS. It is only an
optimisation: it may be absent, break or stall at any moment, and everything that it loses is sent again on the DEALER.

The runtime tells its core whether the connection is up, and the core chooses it by addressing a frame to a
`DirectPeer`. The two connections can overtake each other, so the cores keep these invariants:

- A request is *confirmed* when the node has answered it or a later one. A client changes the connection only when its
  requests to that node are confirmed. If direct requests stay unconfirmed, it repeats the same frames on the DEALER
  before it sends any other request there (SAFETY 24). The node treats a repetition like any duplicate (SAFETY 25).
- A stream sends a batch on one connection only if no batch is unacknowledged on the other, so that switching causes no
  gap (SAFETY 7). Retransmissions take the DEALER.

A peer opens the connection as follows; docs/internals/protocol.md specifies the messages.

1. Send HELLO with the body `"direct"` on the DEALER. A node that has a direct listener replies with DIRECT_PORT, and
   any other with HELLO_ACK.
2. Connect to that port at the DEALER's IP address. Send nothing until the listener has sent its greeting, because the
   port may lead to another program.
3. Continue as a DEALER in ZMTP 3.0 with the NULL mechanism; a libzmq socket works too. Send HELLO, and use the
   connection once the expected boot id has replied.

With a secret, the body in step 1 is `"direct-tls"`, and only then does DIRECT_PORT have a certificate (DER) and a
token. The listener first sends `zkv tls` and a newline. Perform a TLS 1.3 handshake that trusts only that certificate,
send the token as one record, and wait for the greeting inside TLS. The token is valid once, for 5 seconds, and gives
the connection the DEALER's role. The handshake may take 5 seconds and 4 KiB.

The listener accepts HELLO, REQUEST, BATCH and RESOLVE, in single frames of at most 16 KiB. It closes the connection on
any other message, if replies are not read, and after 10 to 20 seconds without a frame. It closes a connection beyond
its limit (`zkv.core.limits`) at once. It replies with TOO_LONG if the values do not fit, so send GETSET on the DEALER.
"""

from __future__ import annotations

from typing import Final

from zkv.core.limits import SHORT_BYTES

DIRECT_BYTES: Final = SHORT_BYTES
"""Maximum size of a frame on a direct connection. Frames of this size are never fragmented."""
DIRECT_WINDOW_BYTES: Final = 4 * DIRECT_BYTES
"""Maximum size of the unacknowledged batches on a direct connection, which must fit into the socket's buffer."""
DIRECT_BATCH_OPS: Final = 64
"""Maximum number of operations in a direct request, whose reply may have a value for each."""
DIRECT_BATCH_PUTS: Final = 256
"""The same for puts, whose reply has only their versions."""
DIRECT_REQUESTS: Final = 32
"""A client that has this many requests in flight to a node sends no further one directly."""
DIRECT_WAIT_MS: Final = 3.0
"""How long other work waits for the reply to a direct request."""
DIRECT_HOLD_MS: Final = 30.0
"""How long after a direct request one for the DEALER waits for its reply.

This outlasts a first attempt's wait for a lock, during which a repetition would leave the write in doubt.
"""
DIRECT_REPEAT_MS: Final = 50.0
"""How long a direct request may stay unconfirmed if no other request waits for it. A commit can take this long."""
DIRECT_PAUSE_MS: Final = 1000.0
"""How long a client avoids the direct connection to a node after a reply was too long for it."""
DIRECT_LOOP_MS: Final = 50.0
"""Maximum time for which a node serves only its direct connections, and postpones the periodic work of its runtime."""
DIRECT_HELLO: Final = "direct"
"""The body of a HELLO that asks for the port of the direct listener. A node without one only echoes it."""
DIRECT_TLS_HELLO: Final = "direct-tls"
"""The same in a cluster with a secret. It differs so that a peer that knows no TLS is never given an encrypted port."""
