"""Reads the consumer groups of a stream in Redis, in the order that `zkv.client.streams.copies` explains."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from zkv.client.internal.items import Item
from zkv.client.internal.streams import Bounds, GroupPart, id_beside, id_text, packed_id
from zkv.core.protocol.groups import CLAIMS_AT_ONCE, PendingRun
from zkv.data.redis.server import RedisServer

Info = dict[str, Any]
"""The reply to XINFO STREAM, or one group in the reply to XINFO GROUPS."""


def stream_id(text: bytes) -> bytes:
    """Return an id of Redis in packed form."""
    return packed_id(text.decode())


def group_pages(server: RedisServer, key: bytes, before: Info, last: bytes) -> Iterator[list[Item]]:
    """Yield the groups of a stream whose entries have been copied up to `last`. `before` was read at the start."""
    now, groups = server.ask([("xinfo_stream", key), ("xinfo_groups", key)])
    if not (isinstance(now, dict) and isinstance(groups, list)):  # the key has been removed
        return
    if _end_of_removed(now) > _end_of_removed(before):
        yield [Bounds(last, min(_end_of_removed(now), last), is_exact=False).item()]
    for group in groups:
        name = group["name"]
        position = stream_id(group["last-delivered-id"])
        read = group.get("entries-read")
        trimmed = _trimmed(position, read, before, now)
        if position <= stream_id(now["last-generated-id"]):
            position = min(position, last)
        consumers = [consumer["name"] for consumer in _list(server, "xinfo_consumers", key, name)]
        yield [GroupPart(name, position, -1 if read is None else read, trimmed, consumers).item()]
        low = "-" if group["pending"] else None
        while low and (rows := _list(server, "xpending_range", key, name, low, str(id_text(last)), CLAIMS_AT_ONCE)):
            runs = list(map(_run_of, rows))
            yield [GroupPart(name, pending=runs).item()]
            low = str(id_text(id_beside(runs[-1].last, 1))) if runs[-1].last < last else None


def _list(server: RedisServer, *command: Any) -> list[Any]:
    (reply,) = server.ask([command])
    return reply if isinstance(reply, list) else []


def _end_of_removed(stream: Info) -> bytes:
    """Return the highest id up to which a stream has no entries."""
    oldest = stream["first-entry"]
    return id_beside(stream_id(oldest[0]), -1) if oldest else stream_id(stream["last-generated-id"])


def _trimmed(position: bytes, read: int | None, before: Info, now: Info) -> int:
    """Return how many entries are known to have been removed before they were delivered. Redis 6 does not tell."""
    if "entries-added" not in now or position > _end_of_removed(now):
        return 0
    if read is None:  # only the entries that were removed during the import are certain to have followed the group
        if position > _end_of_removed(before):
            return 0
        read = before["entries-added"] - before["length"]
    return max(0, int(now["entries-added"] - now["length"] - read))


def _run_of(row: dict[str, Any]) -> PendingRun:
    entry_id = stream_id(row["message_id"])
    tries = row["times_delivered"]
    idle_ms = row["time_since_delivered"]
    return PendingRun(
        first=entry_id,
        last=entry_id,
        consumer=row["consumer"],
        tries=max(0, tries),
        is_last=False,
        is_taken=True,
        due_in_ms=None,
        idle_ms=max(0, idle_ms),
        cause=b"",
    )
