"""Limits on what one peer may cost a process, whoever it is and whatever it sends.

Even a peer with a secret may do harm, and most is done by mistake: by a program of another protocol, a client that was
stopped in the middle, or a network that loses data. So each limit holds for one connection, unless it says otherwise,
and is checked before data is copied. docs/SETTINGS.md lists them, and docs/PROTOCOL.md those of single requests.
"""

from __future__ import annotations

from typing import Final, NamedTuple

KIB: Final = 1024
MIB: Final = 1024 * KIB

SHORT_BYTES: Final = 16 * KIB
"""Longest frame, except for the kinds in `wire.LONG`."""
TRANSFER_BYTES: Final = 1024 * MIB
"""Longest frame that is sent in pieces."""
REQUEST_BYTES: Final = 72 * MIB
"""Longest REQUEST that is sent in pieces: the largest value that a cluster may allow, with some overhead."""
REASSEMBLY_BYTES: Final = 512 * MIB
"""Memory for all incomplete frames. Beyond it, those that have not grown for the longest time are dropped."""
REASSEMBLY_TIMEOUT_MS: Final = 10_000.0
"""An incomplete frame that has not grown for this long is dropped."""
UNREAD_BYTES: Final = 8 * MIB
"""Long answers that are sent whole before the connection has to show that it reads."""
UNREAD_TOTAL_BYTES: Final = 256 * MIB
"""The same for all connections together. Beyond it, the limit for each is `UNREAD_BYTES` / 16."""
UNREAD_PEERS: Final = 4096
"""Connections whose unread answers are counted."""
QUEUE_BYTES: Final = 256 * MIB
"""What may wait for a node behind a long frame. Beyond it frames are dropped, and sent again later."""
REPLY_QUEUE_BYTES: Final = 64 * MIB
"""The same for answers to one connection; a single one may be longer. If the peer reads none, all are dropped."""

STEP_BYTES: Final = 8 * MIB
"""What a process takes from one socket in a turn, unless one frame is longer. Copying it takes some milliseconds."""
STEP_FRAMES: Final = 1000
"""The same in frames, so that a busy socket cannot starve the others."""
CONNECTION_STEP_FRAMES: Final = 16
"""The same for one connection to a node."""
CLIENT_BACKLOG_FRAMES: Final = 256
"""Questions that a client with a secret may have under way. Ours have eight."""
NODE_FRAMES: Final = 64
"""Frames of one connection that may wait at a node. Beyond it the sender waits."""
MANAGER_FRAMES: Final = 256
"""The same at the manager, which after a pause has to receive all that was sent meanwhile."""
REPLY_QUEUE_FRAMES: Final = 1024
"""Short answers that may wait for a connection. Beyond it they are dropped, and the peer asks again."""
HEARTBEAT_BYTES: Final = 4 * KIB
SUBSCRIPTION_BYTES: Final = 64
SUBSCRIPTIONS: Final = 16
"""Subscriptions of one connection that may wait. Our subscribers send one, for everything."""
HANDSHAKE_BYTES: Final = 512
"""Longest frame of an encrypted handshake."""
UNAUTHENTICATED_BYTES: Final = 4 * KIB
"""What a connection may send before its handshake is over."""
CLIENT_BACKLOG_BYTES: Final = 24 * MIB
"""What may wait of a client's connection, or of a message that does not end. Our clients have 16 MiB under way."""
TOTAL_BACKLOG_BYTES: Final = 256 * MIB
"""By how much a process may grow while frames wait all the time, before it lets no further client in."""
BAD_FRAMES_PER_S: Final = 32
"""Malformed or forbidden frames in a second."""
WAITING_FRAMES: Final = 1024
"""Requests that wait for their turn at a node."""
NEW_SESSIONS: Final = 4
"""Client ids under which a connection may begin to write; then one more each second. Ours use one."""
CONNECTIONS: Final = 10_000
"""Of one process, if it has so many descriptors."""
RESERVED_DESCRIPTORS: Final = 256
"""File descriptors that a node or manager keeps free for itself. Connections may use the others."""


class Limit(NamedTuple):
    """A row of the table in docs/SETTINGS.md."""

    description: str
    maximum: float
    unit: str
    when_exceeded: str


TABLE: Final = (
    Limit("A frame, unless it speaks of many shards, members or keys", SHORT_BYTES, "bytes", "the connection ends"),
    Limit("Frames that wait at a node without a secret", NODE_FRAMES, "", "the sender waits"),
    Limit("The same at the manager", MANAGER_FRAMES, "", "the sender waits"),
    Limit("What is taken in one turn", STEP_BYTES, "bytes", "the rest waits for the next"),
    Limit("A request in pieces", REQUEST_BYTES, "bytes", "it is dropped"),
    Limit("Any other frame in pieces", TRANSFER_BYTES, "bytes", "it is dropped"),
    Limit(
        "Incomplete frames, of all connections", REASSEMBLY_BYTES, "bytes", "those go that have not grown for longest"
    ),
    Limit(
        "How long an incomplete frame is kept that does not grow", REASSEMBLY_TIMEOUT_MS / 1000, "s", "it is dropped"
    ),
    Limit("What waits for a node behind a frame in pieces", QUEUE_BYTES, "bytes", "it is dropped"),
    Limit("Long answers without a sign that they are read", 2 * UNREAD_BYTES, "bytes", "no more long answers"),
    Limit("The same of all connections", UNREAD_TOTAL_BYTES, "bytes", "each has to show it sixteen times sooner"),
    Limit("Long answers that wait", REPLY_QUEUE_BYTES, "bytes", "they are dropped"),
    Limit("Short answers that wait", REPLY_QUEUE_FRAMES, "", "they are dropped"),
    Limit("Requests that wait for their turn", WAITING_FRAMES, "", "BUSY, with a time to come back"),
    Limit("New client ids at once, then one a second", NEW_SESSIONS, "", "BUSY, with a time to come back"),
    Limit("Malformed or forbidden frames in a second", BAD_FRAMES_PER_S, "", "the connection ends"),
    Limit("What comes before a handshake is over", UNAUTHENTICATED_BYTES, "bytes", "the connection ends"),
    Limit(
        "What waits of a client with a secret, or of a message without end",
        CLIENT_BACKLOG_BYTES,
        "bytes",
        "the connection ends",
    ),
    Limit("Questions of such a client that wait to be read", CLIENT_BACKLOG_FRAMES, "", "the connection ends"),
    Limit("What waits of all connections", TOTAL_BACKLOG_BYTES, "bytes", "new clients are told to come back"),
    Limit("Connections of one process", CONNECTIONS, "", "those without handshake end; clients' keys are refused"),
    Limit("Descriptors that connections leave free", RESERVED_DESCRIPTORS, "", "the newest connection ends"),
)
