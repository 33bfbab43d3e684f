"""Read everything that a Redis database holds, without any code of zkv, so that two servers can be compared."""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

_READS: Final[dict[bytes, tuple[Any, ...]]] = {
    b"string": ("get",),
    b"hash": ("hgetall",),
    b"list": ("lrange", 0, -1),
    b"set": ("smembers",),
    b"zset": ("zrange", 0, -1, False, True),
    b"stream": ("xrange",),
}
_KEYS_AT_ONCE: Final = 1000


def contents_of(server: Any) -> dict[bytes, tuple[Any, ...]]:
    """Return for each key its type, its value, whether it expires, and the state of its consumer groups."""
    contents = {}
    every_name = server.scan_iter(count=_KEYS_AT_ONCE)
    while names := list(islice(every_name, _KEYS_AT_ONCE)):
        pipeline = server.pipeline(transaction=False)
        for name in names:
            pipeline.type(name)
        types = pipeline.execute()
        for name, kind in zip(names, types, strict=True):
            method, *arguments = _READS[kind]
            getattr(pipeline, method)(name, *arguments).pttl(name)
        replies = pipeline.execute()
        for name, kind, value, ttl_ms in zip(names, types, replies[::2], replies[1::2], strict=True):
            contents[name] = kind, value, ttl_ms >= 0, _groups_of(server, name) if kind == b"stream" else None
    return contents


def _groups_of(server: Any, name: bytes) -> list[Any]:
    state = [server.xinfo_stream(name)["last-generated-id"]]
    for group in server.xinfo_groups(name):
        consumers = [consumer["name"] for consumer in server.xinfo_consumers(name, group["name"])]
        rows = server.xpending_range(name, group["name"], "-", "+", group["pending"] + 1)
        pending = [(row["message_id"], row["consumer"], row["times_delivered"]) for row in rows]
        state.append((group["name"], group["last-delivered-id"], consumers, pending))
    return state
