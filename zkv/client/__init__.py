"""The Python client: one set of operations, and the two front ends that run them, `Client` and `AsyncClient`.

    sync_client     the public interface of `Client`
    async_client    that of `AsyncClient`
    sync_runner     runs plans in the calling thread
    async_runner    runs plans in an asyncio event loop
    base_runner     what these two share: waits, `with` blocks, counters and call reports
    options         the constructor options of both clients, and the search for the cluster
    plans           describes an operation as a plan: what to send, and how to turn the reply into a result
    arguments       validates the arguments of operations
    results         the types that operations take and return
    signatures      the overloads of operations, for type checkers
    translate       converts plans to calls of the client core, and failures to exceptions
    current_map     keeps the plans that depend on a shard map from reaching another cluster
    namespaces      adds the namespace prefix to keys, and strips it from replies
    newer_fields    refuses the writes that would erase fields which this program's classes lack
    pipelines       queues operations and sends them together
    events          the `Event` type
    internal/       everything that the other packages of zkv use beyond the public interface
    operations/     the operations on keys, each written once for all front ends
    transactions/   transactions, and the atomic forms of batches and pipelines
    scans/          lists, counts and deletes the keys with a prefix, and reads tuple keys in order
    collections/    hashes, deques, sets and sorted sets
    streams/        streams and their consumer groups
    queues/         work queues
    locks/          locks
    waits/          watches, mirrors, and every operation that waits
    caching/        cached reads, and cached functions
    background/     renews locks, jobs and ephemeral keys while their holder lives

The client protocol is in `zkv.core.client`, and its sockets are in `zkv.runtime.client`.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from zkv._release import FOR_CLIENTS, import_now

if TYPE_CHECKING:
    from zkv.client.async_client import AsyncClient
    from zkv.client.events import Event
    from zkv.client.results import CallReport, CollectionInfo, DeleteResult, Entry, PutResult
    from zkv.client.scans.mapping import Map
    from zkv.client.sync_client import Client

__all__ = [
    "AsyncClient",
    "CallReport",
    "Client",
    "CollectionInfo",
    "DeleteResult",
    "Entry",
    "Event",
    "Map",
    "PutResult",
]

_MODULES = {
    "AsyncClient": "zkv.client.async_client",
    "Client": "zkv.client.sync_client",
    "Event": "zkv.client.events",
    "Map": "zkv.client.scans.mapping",
}


if not TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if name in ("Client", "AsyncClient"):
            import_now(FOR_CLIENTS)  # a program must not need the files later, when they may have been replaced
        return getattr(importlib.import_module(_MODULES.get(name, "zkv.client.results")), name)
