"""Decides which keys of a dump a load writes, and under which names. This module is pure.

Invariant: a load never replaces a *coordination key*, whose value says what a running program holds at the moment. An
old value would give a held lock to a second holder, or announce a process that has ended.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from zkv.client.internal.keys import stored_key
from zkv.client.internal.recipes import CACHE_PREFIX, LOCK_PREFIX, STAMP_PREFIX
from zkv.core.keys import is_tuple, partitions_starting_with
from zkv.core.namespaces import MARKER, Key, split
from zkv.data.format.restore_marks import RESTORE_MARK
from zkv.data.format.summary import NO_NAMESPACE
from zkv.migrations.old_job_format import owners_of

_COORDINATION_NAME: Final = re.compile(
    rf"(?:{MARKER}[^:]*:)?"
    rf"(?:{LOCK_PREFIX}|{STAMP_PREFIX}|{CACHE_PREFIX}.*:claim\Z|zkv:canary:|zkv:drill\Z"
    rf"|{RESTORE_MARK}(?::all)?\Z"
    r"|torchrun:.*:store:torch\.rendezvous\.)",
    re.DOTALL,
)
_RENDEZVOUS_NAME: Final = re.compile(rf"(?:{MARKER}[^:]*:)?torchrun:")
_RENDEZVOUS_STATE_CLASS: Final = b"_RendezvousState"
"""The class that torch pickles. The name of the key alone could also be one that an application has chosen."""


def is_coordination_entry(key: object, value: Any) -> bool:
    """Return whether a key is a lock or its stamp, a claim to compute a cached value, or part of a drill or rendezvous.

    `value` is the stored value. Ephemeral keys have no particular names (`zkv.data.dumping.ephemeral`).
    """
    if type(key) is not str:
        return False
    if _COORDINATION_NAME.match(key):
        return True
    return key.endswith(":state") and _is_rendezvous_state(key, value)


def _is_rendezvous_state(key: str, value: Any) -> bool:
    return bool(_RENDEZVOUS_NAME.match(key)) and type(value) is bytes and _RENDEZVOUS_STATE_CLASS in value


class Selection(NamedTuple):
    """What a load is asked to write."""

    prefix: Key = ""
    """Selects keys within `namespace`, or else outside namespaces.

    A str also selects bytes keys that start with its UTF-8 encoding. A tuple key is selected if its partition is, or if
    the prefix is a stored tuple with which it starts.
    """
    namespace: str | None = None
    """None selects all namespaces."""
    into: str | None = None
    """The namespace into which `namespace` is written, if that is another one."""
    with_locks: bool = False
    """Whether the dump's coordination keys are written where the cluster has no such key."""
    in_use: frozenset[Key] = frozenset()
    """The ephemeral keys that the cluster has now. They are never written."""
    keys: frozenset[Key] = frozenset()
    """If there are any, only these keys of `namespace`, or else outside namespaces, are selected. Tuples are packed.

    If a dump has the jobs of a work queue as separate keys, the key of the queue also selects those.
    """

    @property
    def is_partial(self) -> bool:
        """Whether any key may be outside the selection."""
        return bool(self.prefix or self.keys) or self.namespace is not None

    @property
    def target_namespace(self) -> str | None:
        """The namespace into which the keys are written, or None if no namespace is selected."""
        return self.namespace if self.into is None else self.into

    def mapper(self) -> Callable[[Key], Key | None]:
        """Return a function from a key of the dump to its key in the cluster, or to None if it is not selected."""
        prefix = self.prefix
        namespace = self.namespace
        into = self.into
        keys = self.keys
        encoded = prefix.encode() if isinstance(prefix, str) else prefix
        starts = (encoded,) if is_tuple(prefix) else (encoded, *map(partitions_starting_with, (prefix, encoded)))

        def is_selected(rest: Key) -> bool:
            if keys and rest not in keys:
                return False
            if not prefix:
                return True
            if isinstance(rest, bytes):
                return rest.startswith(starts)
            return isinstance(prefix, str) and rest.startswith(prefix)

        def target_of(key: Key) -> Key | None:
            name, rest = (None, key) if namespace is None else split(key)
            if (name or NO_NAMESPACE) != (namespace or NO_NAMESPACE):
                return None
            if not is_selected(rest) and not any(map(is_selected, owners_of(rest))):
                return None
            return key if into is None else stored_key(into or None, rest)

        return target_of


EVERYTHING: Final = Selection()
