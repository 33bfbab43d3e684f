"""Divide the commit of a large transaction into portions that a node executes quickly (SAFETY 42).

The shards are prepared in *waves*. The operations of a single shard are sent in *parts*
(`zkv.core.node.execution.parts`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from zkv.client.transactions.footprint import Footprint, Share, size_on_wire
from zkv.core import operations
from zkv.core.limits import KIB, MIB
from zkv.core.protocol.steps import Op

WAVE_KEYS: Final = 4096
WAVE_BYTES: Final = 4 * MIB
"""The reads and operations of a wave, and the size of its values. A single shard may exceed both."""
CALL_KEYS: Final = 4
"""A call on a collection costs a node as much as this many other operations."""
PART_OPS: Final = 1024
PART_BYTES: Final = 256 * KIB


def needs_parts(share: Share) -> bool:
    """Return whether a share has too many operations for one request."""
    if CALL_KEYS * len(share.ops) <= WAVE_KEYS:  # they would fit even if all were calls
        return False
    keys, _ = _load_of(share)
    return keys - len(share.reads) > WAVE_KEYS  # only operations can be divided into parts


def next_part(ops: Sequence[Op], staged: int) -> list[Op]:
    """Return the operations that follow the first `staged` and fit into a part, and at least one if there is any."""
    part: list[Op] = []
    size = 0
    for step_op in ops[staged : staged + PART_OPS]:
        size += size_on_wire(step_op.value)
        if size > PART_BYTES and part:
            break
        part.append(step_op)
    return part


def fits_one_wave(shares: Mapping[int, Share]) -> bool:
    """Return whether all shares can be sent at once."""
    keys = size = 0
    for share in shares.values():
        own_keys, own_size = _load_of(share)
        keys += own_keys
        size += own_size
        if keys > WAVE_KEYS or size > WAVE_BYTES:
            return False
    return True


def fits_one_step(footprint: Footprint) -> bool:
    """Return whether a footprint is small enough for a joint step, which may be as large as a wave."""
    if footprint.count > WAVE_KEYS or footprint.size > WAVE_BYTES:
        return False
    if CALL_KEYS * footprint.count <= WAVE_KEYS:  # it would fit even if all operations were calls
        return True
    calls = sum(step_op.op == operations.COLLECTION for step_op in footprint.ops)
    return footprint.count + (CALL_KEYS - 1) * calls <= WAVE_KEYS


def waves(shares: Mapping[int, Share]) -> Iterator[dict[int, Share]]:
    """Yield the shares in order, as many at a time as fit into a wave."""
    wave: dict[int, Share] = {}
    keys = size = 0
    for shard, share in shares.items():
        own_keys, own_size = _load_of(share)
        fits = keys + own_keys <= WAVE_KEYS and size + own_size <= WAVE_BYTES
        if wave and not fits:
            yield wave
            wave = {}
            keys = 0
            size = 0
        wave[shard] = share
        keys += own_keys
        size += own_size
    if wave:
        yield wave


def _load_of(share: Share) -> tuple[int, int]:
    """Return what a share counts towards `WAVE_KEYS` and `WAVE_BYTES`."""
    keys = len(share.reads)
    size = 0
    for step_op in share.ops:
        keys += CALL_KEYS if step_op.op == operations.COLLECTION else 1
        size += size_on_wire(step_op.value)
    return keys, size
