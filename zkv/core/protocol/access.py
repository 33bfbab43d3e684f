"""Decide which peer may send which message, and count the frames that are rejected (SAFETY 38).

The runtime knows which CURVE key authenticated a connection, and conveys it in the type of the route. A frame from a
client connection is accepted only if it requests data or the map and does not claim to come from a member. The
manager also accepts its report of a flush, a load or a gateway (`zkv.core.manager.admin`). A frame between nodes is
accepted only if it names this cluster and comes from a boot id in the map; a reply must also arrive on the connection
to that member.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import Final

from zkv import __version__
from zkv.core.limits import BAD_FRAMES_PER_S
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.messages import Refused, packed
from zkv.core.shardmap import ShardMap
from zkv.core.transport.token_bucket import TokenBuckets

CLIENT_TO_MANAGER: Final = frozenset((wire.HELLO, wire.MAP_PULL, wire.ACCUSE, wire.LEADER_PULL))
CLIENT_TO_NODE: Final = frozenset(
    (wire.HELLO, wire.MAP_PULL, wire.LEADER_PULL, wire.REQUEST, wire.FRAGMENT, wire.FRAGMENT_ACK)
)
PEER_REQUESTS: Final = frozenset(
    (wire.BATCH, wire.LEASE, wire.TAIL_PULL, wire.FENCE, wire.READ_LEASE, wire.READ_RECALL, wire.RESOLVE)
) | {wire.CACHE_LEASE, wire.TALLY_PULL, wire.DIGEST_PULL}
PEER_REPLIES: Final = frozenset(
    (wire.ACK, wire.GRANT, wire.TAILS, wire.FENCED, wire.READ_GRANT, wire.READ_RETURN, wire.TALLY, wire.DIGESTS)
)
PEER_KINDS: Final = PEER_REQUESTS | PEER_REPLIES

ONLY_DATA: Final = "a client secret only gives access to data: use the cluster's member secret"
ONLY_READS: Final = "this secret is read-only: create one that can write with `zkv admin secret client FILE`"
ONLY_USERS: Final = "the cluster no longer accepts the shared client secrets: use the secret of a user"
HANDSHAKE: Final = "handshake"
"""The kind under which a connection is counted whose handshake has failed or was not finished."""
NO_CONNECTION_LEFT: Final = "connection"
FLOOD: Final = "flood"
NO_GRANT: Final = "denied"
READ_ONLY: Final = "read-only"
NOISE: Final = "noise"
"""The kind under which data that is not a zkv frame is counted."""
PROTOCOL_KIND: Final = "protocol "
"""Prefix of the kind under which frames of another protocol version are counted. The version follows it."""
REASONS: Final = HANDSHAKE, NO_CONNECTION_LEFT, FLOOD, NO_GRANT, READ_ONLY, NOISE, PROTOCOL_KIND
"""All kinds of rejections besides the names of messages. Each needs words in `zkv.text.labels`."""
PROTOCOLS_COUNTED: Final = 8
"""Number of protocol versions counted separately. The rest count as noise, so that the counts fit into a heartbeat."""


class Forbidden(wire.Malformed):
    """The sender is not authorized to send this frame."""


def check_client(header: wire.Header, kinds: Container[int], members: Container[int]) -> None:
    """Raise `Forbidden` unless the frame is one of `kinds` and its sender id is not that of a member."""
    if header.kind not in kinds or header.sender in members:
        raise Forbidden(ONLY_DATA)


def is_from_peer(source: Address, header: wire.Header, shard_map: ShardMap) -> bool:
    """Return whether a frame of one of the `PEER_KINDS` comes from a member of `shard_map`, or is relayed for one."""
    if header.kind == wire.RESOLVE and source == MANAGER:
        return header.cluster == shard_map.cluster and bool(shard_map.version)
    if header.cluster != shard_map.cluster or header.sender not in shard_map.members:
        return False
    # A reply must also arrive on the connection to its sender.
    return header.kind in PEER_REQUESTS or source == header.sender


def code_of(error: Exception) -> int:
    """Return the REFUSED code that reports `error`."""
    return wire.FORBIDDEN if isinstance(error, Forbidden) else wire.BAD_REQUEST


def protocol_refusal(frame: bytes) -> bytes | None:
    """Return the REFUSED for a frame of another protocol version, or None if the frame needs no such reply.

    The header and REFUSED have the same layout in every version. The reply repeats the peer's protocol version and
    cluster id, so that the peer does not drop it.
    """
    protocol = wire.other_protocol(frame)
    if protocol is None:
        return None
    _, _, kind, cluster, sender, _, _ = wire.HEADER.unpack_from(frame)
    if kind == wire.REFUSED:
        return None
    text = (
        f"protocol {protocol} is not supported: the cluster runs zkv {__version__}, which speaks protocol "
        f"{wire.PROTOCOL}; install that version of zkv"
    )
    header = wire.HEADER.pack(wire.MAGIC, protocol, wire.REFUSED, cluster, 0, sender, 0)
    return header + packed(Refused.of_message(wire.UNSUPPORTED, text))


class Rejections:
    """Counts the frames that a process rejects, and finds connections that send too many of them."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """Rejected frames by kind. The runtime adds rejected handshakes and connections."""
        self.offenders: set[bytes] = set()
        """Routes whose connections must be closed. The runtime closes them and removes them from this set."""
        self._allowance = TokenBuckets(BAD_FRAMES_PER_S, every_ms=1000 / BAD_FRAMES_PER_S)

    def add(self, source: Address, frame: bytes, now_ms: float) -> None:
        """Count a malformed or forbidden frame, and mark its connection for closing if it exceeds the allowance."""
        self.counts[self._kind_of(frame)] += 1
        if isinstance(source, bytes) and not self._allowance.take(source, now_ms):
            self.offenders.add(source)

    def _kind_of(self, frame: bytes) -> str:
        protocol = wire.other_protocol(frame)
        if protocol is not None:
            kind = f"{PROTOCOL_KIND}{protocol}"
            counted = [name for name in self.counts if name.startswith(PROTOCOL_KIND)]
            has_room = len(counted) < PROTOCOLS_COUNTED
            return kind if has_room or kind in self.counts else NOISE
        is_frame = len(frame) >= wire.HEADER.size and frame.startswith(wire.MAGIC)
        return wire.KIND_NAMES.get(frame[wire.KIND_OFFSET], NOISE) if is_frame else NOISE
