"""What operations return."""

from __future__ import annotations

from typing import Any, NamedTuple

Key = str | bytes


class PutResult(NamedTuple):
    """An acknowledged write.

    >>> version, server = kv.put("color", "green")
    >>> kv.put("color", "blue").version > version, server in cluster.names
    (True, True)
    """

    version: int
    """Grows with every change of the key."""
    server: str
    """Name of the node that acknowledged it, the key's primary."""


class DeleteResult(NamedTuple):
    """An acknowledged delete. It is true if the key existed.

    >>> put = kv.put("color", "green")
    >>> kv.delete("color")
    DeleteResult(existed=True, version=..., server='server...')
    >>> bool(kv.delete("color"))
    False
    """

    existed: bool
    version: int
    """Version of the tombstone; 0 if the key never existed, or its tombstone was removed since."""
    server: str

    def __bool__(self) -> bool:
        return self.existed


class Entry(NamedTuple):
    """A stored value with its key, its version, and the server that answered.

    >>> put = kv.put("color", "green")
    >>> entry = kv.entry("color")
    >>> entry.value, kv.cas(entry.key, "blue", version=entry.version) is not None
    ('green', True)
    """

    key: Key
    value: Any
    version: int
    server: str
    """Name of the node that answered."""

    def _repr_html_(self) -> str:
        from zkv.client.notebook import brief, table

        row = brief(self.value), type(self.value).__name__, self.version, self.server
        return table(repr(self.key), ("value", "type", "version", "server"), [row])


class CallReport(NamedTuple):
    """What a client's `on_call` is told of each exchange with the cluster. A scan or a lock has several.

    >>> reports = []
    >>> with Client(cluster.manager, on_call=reports.append) as client:
    ...     values = client.mget(["a", "b"])
    >>> reports
    [CallReport(op='get', keys=2, duration_s=..., retries=..., error='')]
    """

    op: str
    """As in the nodes' metrics: "get", "put_if_absent", …; "mixed" for a pipeline of several kinds."""
    keys: int
    duration_s: float
    retries: int
    error: str
    """Why an operation has no answer, or what the call has raised: "timed_out", "out_of_memory", …; else ""."""
