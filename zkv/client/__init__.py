"""The Python interface: one set of operations, and two *faces* that run them, `Client` and `AsyncClient`.

    results         what operations return
    plans           an operation as a plan: what to ask, and what to make of the answer
    options         what a client is opened with
    arguments       checks of what operations take
    operations      every operation on keys, once, for all faces
    namespaces      adds the prefix of a namespace to plans, and removes it from answers
    pipelines       operations queued, then sent together
    locks           locks with a lifetime
    updating        read, modify and write one key atomically
    waits           waiting until keys exist
    scanning        the keys with a prefix, page by page
    watching        their changes, as they happen
    events          the requests of a watch, and their answers
    failures        failures in the core as exceptions
    blocking        `Client`: runs plans in the calling thread
    awaiting        `AsyncClient`: runs plans in an asyncio loop
    mapping         `Map`: a dict on a prefix of the keys

The protocol is in `zkv.core.client`, the sockets are in `zkv.runtime`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zkv.client.async_client import AsyncClient
    from zkv.client.events import Event
    from zkv.client.recipes.mapping import Map
    from zkv.client.results import CallReport, DeleteResult, Entry, PutResult
    from zkv.client.sync_client import Client

__all__ = ["AsyncClient", "CallReport", "Client", "DeleteResult", "Entry", "Event", "Map", "PutResult"]

_MODULES = {
    "AsyncClient": "zkv.client.async_client",
    "Client": "zkv.client.sync_client",
    "Event": "zkv.client.events",
    "Map": "zkv.client.recipes.mapping",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib  # imports only what the program uses: asyncio alone takes as long as all of zkv

    return getattr(importlib.import_module(_MODULES.get(name, "zkv.client.results")), name)
