"""Fixed limits on the memory and time that one peer can cost a process.

Even an authenticated peer can do harm, usually by accident: a program that speaks another protocol, a client that was
suspended in the middle of a call, or a lossy network. Each limit applies to one connection unless it says otherwise,
and is checked before data is copied. docs/reference/limits.md lists those that a user can run into, and
docs/internals/protocol.md those on single requests.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

SHORT_BYTES: Final = 16 * KIB
"""Maximum size of a frame, except for the kinds in `wire.LONG`."""
TRANSFER_BYTES: Final = 1024 * MIB
"""Maximum size of a fragmented frame."""
REQUEST_BYTES: Final = 72 * MIB
"""Maximum size of a fragmented REQUEST: the largest value that a cluster can allow, plus overhead."""
REASSEMBLY_BYTES: Final = 512 * MIB
"""Memory for all incomplete frames. Beyond it, the frames that have been stalled longest are dropped."""
REASSEMBLY_TIMEOUT_MS: Final = 10_000.0
"""Time without a new fragment after which an incomplete frame is dropped."""
UNREAD_BYTES: Final = 8 * MIB
"""Bytes of large replies that are sent unfragmented before the peer must show that it reads them."""
UNREAD_TOTAL_BYTES: Final = 256 * MIB
"""Unread bytes over all connections beyond which the limit for each falls to `UNREAD_BYTES` / 16."""
UNREAD_PEERS: Final = 4096
"""Maximum number of connections whose unread replies are tracked."""
QUEUE_BYTES: Final = 256 * MIB
"""Bytes that can be queued for a node behind a fragmented frame. Further frames are dropped and resent later."""
REPLY_QUEUE_BYTES: Final = 64 * MIB
"""Bytes of replies that can be queued for one connection; a single reply may be larger.

If the peer stops reading, all of them are dropped.
"""

STEP_BYTES: Final = 8 * MIB
"""Bytes read from one socket in a step, unless a single frame is larger. Copying them takes a few milliseconds."""
STEP_FRAMES: Final = 1000
"""Frames read from one socket in a step, so that a busy socket cannot starve the others."""
CONNECTION_STEP_FRAMES: Final = 16
"""Frames that a node reads from one connection in a step."""
CLIENT_BACKLOG_FRAMES: Final = 256
"""Requests that an authenticated client can have in flight. zkv's own client has at most eight."""
NODE_FRAMES: Final = 64
"""Frames of one connection that can be queued at a node. Beyond it, the sender blocks."""
MANAGER_FRAMES: Final = 256
"""Frames of one connection that can be queued at the manager, which must catch up on all of them after a pause."""
REPLY_QUEUE_FRAMES: Final = 1024
"""Small replies that can be queued for a connection. Further ones are dropped, and the peer retries."""
HEARTBEAT_BYTES: Final = 4 * KIB
SUBSCRIPTION_BYTES: Final = 64
SUBSCRIPTIONS: Final = 16
"""Subscriptions that can be queued for one connection. zkv's subscribers send one, for all topics."""
HANDSHAKE_BYTES: Final = 512
"""Maximum size of a frame in an encrypted handshake."""
UNAUTHENTICATED_BYTES: Final = 4 * KIB
"""Bytes that a connection can send before its handshake is complete."""
CLIENT_BACKLOG_BYTES: Final = 24 * MIB
"""Unprocessed bytes of a client's connection, or of an unterminated message. zkv's client has 16 MiB in flight."""
TOTAL_BACKLOG_BYTES: Final = 256 * MIB
"""Memory growth under a continuous backlog of frames beyond which a process admits no more clients."""
BAD_FRAMES_PER_S: Final = 32
"""Malformed or forbidden frames per second beyond which a connection is closed."""
WAITING_FRAMES: Final = 1024
"""Requests of one connection that can wait for execution at a node."""
NEW_SESSIONS: Final = 4
"""Client ids that a connection can start writing with at once; then one more per second. zkv's client uses one."""
CONNECTIONS: Final = 10_000
"""Maximum number of connections of one process, if it has enough file descriptors."""
DIRECT_CONNECTIONS: Final = 128
"""Maximum number of direct connections to one node. Each makes every poll of that node slower."""
DIRECT_IDLE_MS: Final = 10_000.0
"""A node closes a direct connection that has delivered no frame for between one and two times this long."""
DIRECT_HANDSHAKE_MS: Final = 5000.0
"""How long the token for an encrypted direct connection is valid, and how long its handshake may take."""
DIRECT_TOKENS: Final = 1024
"""Unused tokens that a node keeps. A further one replaces the oldest."""
RESERVED_DESCRIPTORS: Final = 256
"""File descriptors that a node or manager reserves for itself. Connections can use the others."""
TTL_LIMIT_MS: Final = 2**42
TRANSACTION_KEYS: Final = 256 * 1024
"""Reads and writes of one transaction. Each entry that a range returns counts as a read."""
TRANSACTION_RANGES: Final = 64
TRANSACTION_BYTES: Final = 64 * MIB
"""Size of the keys and written values of one transaction."""
SHARE_KEYS: Final = 16 * 1024
"""The keys that a transaction reads in one shard, plus the different keys of its operations there."""
SHARE_ENTRIES: Final = 44 * 1024
"""Its operations in one shard, and the entries that they write. A node applies these entries in one step."""
SHARE_NEW_ENTRIES: Final = 256 * 1024
"""The further entries of collections that it creates in one shard. A node writes these ahead, in several steps."""
SHARE_BYTES: Final = 36 * MIB
"""Its keys and written values in one shard, and the results there: two values of the default maximum size, and more."""
ABANDONED_MS: Final = 1000.0
"""The usual time between two steps of a transaction after which the nodes take it for abandoned."""
GRACE_MS: Final = 4000
"""The further time that a transaction asks for if it is large, and at most if replies have been slow."""
LONGEST_GRACE_MS: Final = 30_000
"""The most that it may ask for, after the time has not sufficed for an earlier attempt."""
HOLD_MS: Final = 500
"""The longest time for which a transaction that only reads may keep writers away without locks."""
OPEN_TRANSACTIONS: Final = 1024
"""Records and intents in one shard."""
OPEN_TRANSACTION_BYTES: Final = 128 * MIB
"""Size of the records and intents on one node. The memory limit does not restrict their keys, because a transaction
must be able to delete entries from a full node.
"""
DRAFTS: Final = 1024
DRAFT_BYTES: Final = 192 * MIB
"""Number and size of the uncommitted changes of collections that a node keeps between the calls of transactions."""
WAITS: Final = 50_000
"""Keys and prefixes for which the clients of one process wait at once. A watch counts once for each node."""
WAITING_CLIENTS: Final = 2 * CONNECTIONS
SUBSCRIPTION_INTEREST_BYTES: Final = 32 * MIB
INTEREST_TOTAL_BYTES: Final = 256 * MIB
"""Memory of the shared waits of one client at a node, and of all clients."""
PIN_BYTES: Final = 32 * MIB
"""Memory in which a node records the open watches. A prefix takes 2 KiB, and 8 bytes for each shard."""
PINNED_EVENTS: Final = 256
"""Events of one watched prefix that a node keeps after its history has dropped them."""

WHOLE_EXCESS: Final = 1.0
"""The part of the room for workers in a full quota, node or disk that the records of workers may use."""
POP_EXCESS: Final = 0.75
"""While more of that room is in use in a node or a quota, a gateway's pop of one item is refused. The rest is for the
records of the jobs that are already popped."""
HALF_EXCESS: Final = 0.5
"""For keys that accumulate as jobs run. They must leave room to record a popped job, which would otherwise be lost."""
