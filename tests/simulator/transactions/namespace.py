"""Put all clients of the transaction workload into one namespace, for the duration of a run.

The workload and its checks name keys as an application does. The production client adds the namespace, and the checks
remove it from what the nodes have written.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from zkv.client.namespaces import stored_key
from zkv.core.keys import is_internal
from zkv.core.namespaces import split


class InNamespace:
    """The base class of all objects that take the place of a `Client`."""

    namespace: str | None = None


@contextmanager
def clients_in(namespace: str | None) -> Iterator[None]:
    """Give all clients of the workload this namespace."""
    former = InNamespace.namespace
    InNamespace.namespace = namespace
    try:
        yield
    finally:
        InNamespace.namespace = former


def as_stored(key: Any) -> Any:
    """Return a checked key of the workload as the nodes store it."""
    return stored_key(InNamespace.namespace, key)


def as_named(stored: Any) -> Any:
    """Return a stored key as the workload names it. An internal key, or one of another namespace, is unchanged."""
    if InNamespace.namespace is None or is_internal(stored):
        return stored
    namespace, key = split(stored)
    return key if namespace == InNamespace.namespace else stored
