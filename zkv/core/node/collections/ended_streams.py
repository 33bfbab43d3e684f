"""Remember the last ids of streams that no longer exist, so that ids increase and followers notice gaps (SAFETY 54).

However a stream ends, its state stays among the members of its generation until the garbage collector deletes them.
Before that, the collector notes the stream in one replicated entry of the shard (see `stream_ends`).
"""

from __future__ import annotations

from collections.abc import Iterable

from zkv.core import features
from zkv.core.keys import ended_streams_key
from zkv.core.node.collections.stream_ends import StreamEnds
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key
from zkv.core.node.storage.store import Store
from zkv.core.protocol.streams import STATE, STATE_BYTES, ZERO_ID, StreamState


def _read(state: NodeState, shard: int) -> StreamEnds:
    noted = StreamEnds.unpacked(state.storage.store.value(shard, ended_streams_key(shard)) or ZERO_ID)
    if features.STREAM_FLOORS in state.used_features:
        noted.separate_namespaces()
    return noted


def _is_state(value: object) -> bool:
    """Return whether a member is a state. Before zkv 0.5, a faulty client could give a field the same suffix."""
    return type(value) is bytes and len(value) == STATE_BYTES


def _ends(store: Store, shard: int, anchors: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return anchor -> `StreamState.end`, for those of the generations that still have the state of a stream."""
    states = ((anchor, store.value(shard, anchor + STATE)) for anchor in anchors)
    return {anchor: StreamState.unpacked(state).end for anchor, state in states if _is_state(state)}


def end_of(state: NodeState, shard: int, name: Key) -> tuple[bytes, bool]:
    """Return the id at which the earlier streams of this name have ended, and True; or an upper bound, and False."""
    store = state.storage.store
    noted, is_exact = _read(state, shard).find(name)
    if ends := _ends(store, shard, store.collections.anchors_of(shard, name)):
        return max(*ends.values(), noted if is_exact else ZERO_ID), True
    return noted, is_exact


def record_with(state: NodeState, shard: int, anchors: Iterable[bytes]) -> bytes:
    """Return the shard's entry with these generations of streams added."""
    store, noted = state.storage.store, _read(state, shard)
    for anchor, end in _ends(store, shard, anchors).items():
        noted.add(store.value(shard, anchor), end, state.cluster_ms)
    return noted.packed()
