"""Reads the WALs of a stopped cluster, to confirm that a fixture has the records that it is meant to cover."""

import struct

from zkv.core.keys import ended_streams_key, is_internal, is_member, mark_key
from zkv.core.node.storage.wal_records import unpack_records
from zkv.core.protocol import steps, wire

SEGMENT_HEADER_BYTES = 16
RECORD_HEADER = struct.Struct("<II")
CHECKPOINT = b"\xc1"
OPEN_TRANSACTIONS = [(False, False), (False, False), (True, False), (True, True)]
"""What `write_data_types.leave_transactions_open` leaves: two intents, a prepared record and a committed one."""


def records_in(run_dir):
    """Yield the records of all nodes from segments of format 3 (`zkv.runtime.wal.segments`)."""
    for segment in sorted(run_dir.glob("*/server*/*.wal")):
        data, offset = segment.read_bytes(), SEGMENT_HEADER_BYTES
        while offset + RECORD_HEADER.size <= len(data):  # a crash can leave zeros at the end
            length, _ = RECORD_HEADER.unpack_from(data, offset)
            offset += RECORD_HEADER.size + length
            body = data[offset - length : offset]
            if body and not body.startswith(CHECKPOINT):
                yield from unpack_records(body)


def open_transactions(run_dir):
    """Return `(is at its home, is committed)` for each record and intent that has not been deleted, sorted."""
    newest = {}
    for record in records_in(run_dir):
        if hasattr(record, "shards") and hasattr(record, "keys"):
            for shard, key, version, value in zip(
                record.shards, record.keys, record.versions, record.values, strict=True
            ):
                if (
                    is_internal(key)
                    and not is_member(key)
                    and key not in (mark_key(shard), ended_streams_key(shard))
                    and version > newest.get(key, (0,))[0]
                ):
                    newest[key] = version, shard, value
    intents = [(shard, steps.Intent(*wire.unpack(value))) for _, shard, value in newest.values() if value is not None]
    return sorted((intent.home == shard, intent.state == steps.COMMITTED) for shard, intent in intents)
