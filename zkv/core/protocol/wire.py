"""The frames that travel between processes: one fixed header, then a MessagePack body.

Every message is self-contained. The header names the cluster, the sender's boot id (or client id), the boot id that the
frame is meant for, and the sender's map version. So a receiver recognises by the header alone a frame for another
cluster, for an earlier process on its port, or from a sender with another map (SAFETY 2, 3, 4). No connection state is
needed to read a frame, so ZeroMQ may reconnect at any moment.

Columns of integers are packed little-endian (`pack_u16` and friends): decoding them costs a tenth of decoding a
MessagePack list. docs/PROTOCOL.md describes every body, byte by byte.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final, NamedTuple

import msgpack

from zkv.core.limits import SHORT_BYTES

_Packer: Final = msgpack.Packer
_unpackb: Final = msgpack.unpackb

MAGIC: Final = b"zk"
PROTOCOL: Final = 9

HEADER: Final = struct.Struct("<2sBBQQQQ")
"""magic, protocol version, kind, cluster id, sender (boot or client id), target boot id (0: anyone), map version."""

STREAM: Final = struct.Struct("<QQ")
"""Follows the header of a BATCH: sequence number in this stream, newest committed sequence number of this stream."""

FRAGMENT_BYTES: Final = 256 * 1024
"""Longest fragment. Longer frames are sent in fragments, so that leases get through; `fragments.py` has the
exceptions."""

SMALL_BYTES: Final = 4096
"""A REQUEST up to this length does not wait for larger ones. It has some dozens of short keys, and takes a part of a
millisecond."""

# Anyone <-> manager
MAP_PULL: Final = 1
MAP: Final = 2
MAP_DELTA: Final = 3
BEACON: Final = 4
JOIN: Final = 5
WELCOME: Final = 6
HEARTBEAT: Final = 7
ACTIVE: Final = 8
ACTIVE_ACK: Final = 9
DEAD: Final = 10
DEAD_ACK: Final = 11
ACCUSE: Final = 12
STATUS_PULL: Final = 13
STATUS: Final = 14
FILLED: Final = 15
FILLED_ACK: Final = 16
ADMIN: Final = 17
ADMIN_REPLY: Final = 18
REST: Final = 19
# Client <-> node
HELLO: Final = 20
HELLO_ACK: Final = 21
REQUEST: Final = 22
REPLY: Final = 23
REFUSED: Final = 24
# Node <-> node
BATCH: Final = 30
ACK: Final = 31
LEASE: Final = 32
GRANT: Final = 33
TAIL_PULL: Final = 34
TAILS: Final = 35
FENCE: Final = 36
FENCED: Final = 37
READ_LEASE: Final = 38
READ_GRANT: Final = 39
# Any link
FRAGMENT: Final = 40
FRAGMENT_ACK: Final = 41
# Node <-> node, once more
READ_RECALL: Final = 42
READ_RETURN: Final = 43
# Node -> manager, once more
RENEW: Final = 44
# Learner -> primary
OFFER: Final = 45
# Anyone <-> one of several managers
LEADER_PULL: Final = 46
LEADER: Final = 47
# Manager -> node of a large cluster
RELAY: Final = 48
# Operator <-> a manager that stands by
VERSION_PULL: Final = 49
VERSION: Final = 50

KIND_NAMES: Final = {
    value: name
    for name, value in list(globals().items())
    if name.isupper()
    and isinstance(value, int)
    and name not in ("PROTOCOL", "FRAGMENT_BYTES", "SHORT_BYTES", "SMALL_BYTES")
}
LONG: Final = frozenset(
    (
        JOIN,
        MAP,
        MAP_DELTA,
        ACTIVE,
        ACTIVE_ACK,
        DEAD,
        DEAD_ACK,
        ACCUSE,
        STATUS,
        FILLED,
        FILLED_ACK,
        ADMIN,
        ADMIN_REPLY,
        REQUEST,
        REPLY,
        BATCH,
        ACK,
        TAIL_PULL,
        TAILS,
        FENCE,
        FENCED,
        READ_GRANT,
        OFFER,
        LEADER,
        FRAGMENT,
    )
)
"""Kinds whose frames may be longer than `SHORT_BYTES`, because they name many shards, members or keys."""

# When a write is acknowledged (SAFETY 27)
ACK_DEFAULT: Final = 0
"""As the cluster's settings say."""
ACK_ALL: Final = 1
ACK_PRIMARY: Final = 2
WATCH_NO_WAIT: Final = ACK_PRIMARY
"""In that place of a WATCH: it does not wait for events."""
WATCH_IDLE_POLL: Final = 3
IDLE_POLL_MS: Final = 10_000.0
"""In that place of a WATCH: its first try waits this long, and lets the cluster rest."""
ACK_LEVELS: Final = {"all": ACK_ALL, "primary": ACK_PRIMARY}

# What a SCAN returns: the two lowest bits of its value. The other bits identify one walk of a client.
SCAN_KEYS: Final = 0
SCAN_ENTRIES: Final = 1
SCAN_FROZEN: Final = 2
"""Entries as they were at one moment, the same for all pages."""
SCAN_COUNT: Final = 3
SCAN_MODE_BITS: Final = 2

NOW: Final = 2**64 - 1
"""Token of a WATCH that wants no earlier events."""
# What happened to a key (events of a WATCH)
PUT_EVENT: Final = 0
DELETE_EVENT: Final = 1
EXPIRE_EVENT: Final = 2
EVICT_EVENT: Final = 3

# Status of an operation
OK: Final = 0
UNMET: Final = 1
"""A condition did not hold, or the key of a delete was missing. Nothing was changed. It counts only as the answer to
the latest try (SAFETY 24)."""
MOVED: Final = 2
"""Not done here: this node does not serve the shard (definite)."""
NOT_READY: Final = 3
"""Not done here: primary, but not active or without a lease just now (definite; try again soon)."""
OLD_ROUTE: Final = 4
"""Not done: the request was routed by a map older than this primary's reign (definite, SAFETY 19)."""
BUSY: Final = 5
"""Not done: a queue is full (definite; back off)."""
LATE: Final = 6
"""Not done: the deadline had passed before the node looked at the request (definite, SAFETY 26)."""
EXPIRED: Final = 7
"""Refused: below the session's watermark; whether an earlier try was done is unknown (SAFETY 24, 25)."""
MAYBE: Final = 8
"""The primary was demoted while the reply waited for its commit: maybe done, ask again under the same identity
(SAFETY 18)."""
THIN: Final = 9
"""Not done: the shard has fewer in-sync copies than `min_in_sync` (definite; try again, SAFETY 27)."""
WRONG_TYPE: Final = 10
"""An increment of what is no number, or an append to another type. It counts like `UNMET`."""
TOO_LARGE: Final = 11
"""The result would not fit 64 bits, or the key or the value exceeds its limit. It counts like `UNMET`."""
OVERTAKEN: Final = 12
"""Done by an earlier try whose answer is lost: a later operation of the request on the same key is done, or memory was
short."""
NO_ROOM: Final = 13
"""The write would need memory beyond the node's limit. It counts like `UNMET`."""
GONE: Final = 14
"""The node does not remember all events after the version that a WATCH named."""
FAR: Final = 15
"""Not done: by this node's clock the deadline is further away than the cluster allows. The timeout is too long, or the
client's estimate of the clock is wrong (definite, SAFETY 26)."""
FAILED: Final = frozenset((UNMET, WRONG_TYPE, TOO_LARGE, NO_ROOM, GONE))
"""Answers that depend on the state, changed nothing, and count only for the latest try."""
FINAL_STATUSES: Final = FAILED | {OK}
DEFINITE: Final = frozenset((MOVED, NOT_READY, OLD_ROUTE, BUSY, LATE, THIN, FAR))
"""Statuses that say for certain that this try did nothing and never will."""

# Whole-message refusals
BAD_REQUEST: Final = 1
WRONG_BOOT: Final = 2
WRONG_CLUSTER: Final = 3
NO_STATE: Final = 4
FORBIDDEN: Final = 5
UNSUPPORTED: Final = 6


REASON_CHARS: Final = 500
"""Longest text of a REFUSED. It may quote a peer's input, which can be long."""


class Malformed(ValueError):
    """A frame that does not parse. This is the peer's error: the frame is dropped or refused."""


UNPARSABLE: Final[tuple[type[Exception], ...]] = (
    Malformed,
    TypeError,
    ValueError,
    KeyError,
    IndexError,
    OverflowError,
    struct.error,
)
"""What reading a peer's frame may raise. Our own mistakes are AssertionErrors, and end the process."""


new_tuple: Final = tuple.__new__
"""Makes a NamedTuple without running Python code, for types with an object for each frame or operation."""


class Header(NamedTuple):
    """The decoded fixed header of a frame."""

    kind: int
    cluster: int
    sender: int
    target: int
    map_version: int


def encode(kind: int, cluster: int, sender: int, target: int, map_version: int, body: Any) -> bytes:
    """One frame: header, then `body` as MessagePack."""
    return HEADER.pack(MAGIC, PROTOCOL, kind, cluster, sender, target, map_version) + pack(body)


def encode_header(kind: int, cluster: int, sender: int, target: int, map_version: int) -> bytes:
    """The header alone, for frames whose body is encoded once and sent to several members."""
    return HEADER.pack(MAGIC, PROTOCOL, kind, cluster, sender, target, map_version)


def other_protocol(frame: bytes) -> int | None:
    """Return the protocol version of a zkv frame if it is not ours, and None for anything else."""
    is_frame = len(frame) >= HEADER.size and frame.startswith(MAGIC)
    return frame[2] if is_frame and frame[2] != PROTOCOL else None


def decode_header(frame: bytes) -> Header:
    """The header of `frame`; raises `Malformed`."""
    if len(frame) < HEADER.size:
        raise Malformed(f"a frame of {len(frame)} bytes is shorter than a header")
    magic, protocol, kind, cluster, sender, target, map_version = HEADER.unpack_from(frame)
    if magic != MAGIC:
        raise Malformed("not a zkv frame")
    if protocol != PROTOCOL:
        raise Malformed(f"protocol version {protocol}, this side speaks {PROTOCOL}")
    if len(frame) > SHORT_BYTES and kind not in LONG:
        raise Malformed(f"{len(frame)} bytes are too many for a frame of kind {kind}")
    return new_tuple(Header, (kind, cluster, sender, target, map_version))


_FLAT: Final = frozenset((HELLO, MAP_PULL, REQUEST, ACCUSE, FRAGMENT, FRAGMENT_ACK))
"""What clients may send. These bodies have no maps, and arrays two deep at most."""
_FLAT_ITEMS: Final = (16, 16_384)
"""Most items of an array in them, by depth."""
_UNCHECKED_BYTES: Final = 512
"""So short a frame cannot cost much, whatever it says."""
_ARRAYS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))


def decode_body(frame: bytes, offset: int = HEADER.size) -> Any:
    """The MessagePack body that starts at `offset`; raises `Malformed`.

    MessagePack makes room for an array before it reads it, and bounds only each single one by the length of the frame:
    a thousand nested ones that never end take gigabytes. So a long body is first skipped, which shows that all it
    announces is there; that of a client is read level by level.
    """
    try:
        if len(frame) <= _UNCHECKED_BYTES:
            return _unpackb(frame[offset:], strict_map_key=False)
        body, size = memoryview(frame)[offset:], len(frame) - offset
        if frame[3] == REPLY:  # of a node that was asked; a copy would cost a fifth of the time of a long get
            return _unpackb(body, max_array_len=_FLAT_ITEMS[1], max_map_len=0)
        reader = msgpack.Unpacker(read_size=size, max_buffer_size=size, max_array_len=0, max_map_len=0)
        reader.feed(body)
        if frame[3] not in _FLAT:
            reader.skip()
            return _unpackb(body, strict_map_key=False)
        found = _read_flat(reader, body, 0)
        if reader.tell() < size:
            raise ValueError("something follows on it")
        return found
    except (*UNPARSABLE, msgpack.exceptions.UnpackException, RecursionError) as error:
        raise Malformed(f"the body does not parse: {error}") from error


def _read_flat(reader: msgpack.Unpacker, body: memoryview, depth: int) -> Any:
    """The next item. The reader itself takes no array and no map that has items."""
    if body[reader.tell()] not in _ARRAYS:
        return reader.unpack()
    count = reader.read_array_header()
    if count > _FLAT_ITEMS[depth]:
        raise ValueError(f"an array has {count} items, and may have {_FLAT_ITEMS[depth]}")
    items = list(islice(reader, count)) if depth else [_read_flat(reader, body, 1) for _ in range(count)]
    if len(items) < count:
        raise ValueError("it ends within an array")
    return items


def first_number(frame: bytes) -> int:
    """The number with which a body begins, whatever follows on it; raises `Malformed`."""
    reader = msgpack.Unpacker(max_buffer_size=16)
    reader.feed(frame[HEADER.size : HEADER.size + 16])
    try:
        reader.read_array_header()
        return number(reader.unpack())
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Malformed("the body begins with no number") from error


def may_be_frame(head: bytes | memoryview, size: int) -> bool:
    """Whether a message of `size` bytes that begins with `head` can be a frame of ours. Hosts ask before they copy
    it."""
    return size <= SHORT_BYTES or (bytes(head[:2]) == MAGIC and head[3] in LONG)


def number(item: object, most: int = 2**64 - 1) -> int:
    """`item` of a peer's body, which must be an integer from 0 to `most`; raises `Malformed`."""
    if type(item) is int and 0 <= item <= most:
        return item
    raise Malformed(f"a number from 0 to {most} is wanted")


def text(item: object) -> str:
    """`item` of a peer's body, which must be text; raises `Malformed`."""
    if type(item) is str:
        return item
    raise Malformed("text is wanted")


def real(item: object, most: float = 2.0**63) -> float:
    """`item` of a peer's body, which must be a number from 0 to `most`, whole or not; raises `Malformed`."""
    if type(item) in (int, float) and 0 <= item <= most:  # type: ignore[operator]  # and so no NaN
        return float(item)  # type: ignore[arg-type]
    raise Malformed(f"a number from 0 to {most} is wanted")


def pack(body: Any) -> bytes:
    """MessagePack with our one set of options."""
    packed: bytes = _Packer().pack(body)  # `packb` does the same, in twice the time
    return packed


def reusable_packer() -> Callable[[Any], bytes]:
    """Return a `pack` that keeps its buffer, for many small objects. Use it in one loop and one thread."""
    pack_one: Callable[[Any], bytes] = _Packer().pack
    return pack_one


def pack_array(packed: Iterable[bytes], count: int) -> bytes:
    """An array of `count` items that are MessagePack already."""
    head: bytes = msgpack.Packer().pack_array_header(count)
    return head + b"".join(packed)


def unpack(packed: bytes) -> Any:
    """The inverse of `pack`, for what this process has packed itself."""
    return msgpack.unpackb(packed, strict_map_key=False)


ONE_U16: Final = struct.Struct("<H")
ONE_U64: Final = struct.Struct("<Q")
"""Columns of one number: most messages have these, and an array takes three times as long."""
_ONE: Final = {"H": ONE_U16, "Q": ONE_U64}


def _pack_column(code: str, values: Iterable[int]) -> bytes:
    if type(values) in (list, tuple) and len(values) == 1:  # type: ignore[arg-type]
        return _ONE[code].pack(*values)
    column = array(code, values)
    if sys.byteorder == "big":
        column.byteswap()
    return column.tobytes()


def _unpack_column(code: str, packed: object) -> list[int]:
    one = _ONE[code]
    if type(packed) is bytes and len(packed) == one.size:
        return list(one.unpack(packed))
    column = array(code)
    if not isinstance(packed, bytes) or len(packed) % column.itemsize:
        raise Malformed("a packed column has the wrong type or length")
    column.frombytes(packed)
    if sys.byteorder == "big":
        column.byteswap()
    return column.tolist()


def pack_u16(values: Iterable[int]) -> bytes:
    """A column of 16-bit numbers (shards, indices in a batch), little-endian."""
    return _pack_column("H", values)


def unpack_u16(packed: object) -> list[int]:
    """The inverse of `pack_u16`; raises `Malformed`."""
    return _unpack_column("H", packed)


def pack_u64(values: Iterable[int]) -> bytes:
    """A column of 64-bit numbers (versions, boot ids, epochs), little-endian."""
    return _pack_column("Q", values)


def unpack_u64(packed: object) -> list[int]:
    """The inverse of `pack_u64`; raises `Malformed`."""
    return _unpack_column("Q", packed)


# A version is (epoch, counter) in 64 bits.
COUNTER_BITS: Final = 40
COUNTER_MASK: Final = (1 << COUNTER_BITS) - 1
MAX_EPOCH: Final = (1 << (64 - COUNTER_BITS)) - 1


def epoch_of(version: int) -> int:
    """The epoch half of a version."""
    return version >> COUNTER_BITS
