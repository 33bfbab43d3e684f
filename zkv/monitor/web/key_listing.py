"""Find the keys that begin with what a visitor has typed, as far as the visitor pages."""

from __future__ import annotations

import ast
import re
import threading
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from zkv.client import Client
from zkv.client.internal.keys import Key, StoredKey, checked_key, stored_key
from zkv.client.internal.scans import Scan, next_pages
from zkv.core.key_names import name_of
from zkv.core.keys import TUPLE_PREFIX, partitions_starting_with
from zkv.core.locations import NAMESPACE
from zkv.core.namespaces import MARKER, MARKER_BYTES, split
from zkv.core.protocol import wire
from zkv.core.text import one_line
from zkv.errors import UsageError
from zkv.runtime.clock import now_s
from zkv.text.tuple_keys import looks_like_tuple, parse_tuple

SEARCH_S: Final = 1.0
"""A search pauses after this time, so that it ends when its visitor has left."""
_IN_NAMESPACE: Final = re.compile(r"\[(.+?)\] (.*)")


def display_name(stored: StoredKey) -> str:
    """Return a key with its namespace, as in `[shop] user:50`."""
    name = name_of(stored)
    return name.label() if name.namespace is None else f"[{one_line(name.namespace)}] {name.label()}"


def parse_literal(text: str) -> Any:
    """Return the value of a Python literal. Raises UsageError."""
    try:
        return ast.literal_eval(text.strip())
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        raise UsageError(
            "invalid value: use a Python literal, such as 42, 'quoted text', [1, 2] or {'name': 'Ada'}"
        ) from None


def split_namespace(text: str, chosen: str | None) -> tuple[str | None, str]:
    """Return the namespace that a `display_name` names, or else `chosen`, and the rest. Raises UsageError."""
    found = _IN_NAMESPACE.fullmatch(text)
    if not found or not NAMESPACE.fullmatch(found[1]):
        return chosen, text
    if chosen not in (None, found[1]):
        raise UsageError(f"{found[1]} is not the namespace that is chosen at the top of the page")
    return found[1], found[2]


def parse_key(text: str) -> Key:
    """Return the key that the page shows as this text. Raises UsageError for an invalid tuple or literal."""
    if looks_like_tuple(text):
        return parse_tuple(text)
    if not text.startswith(("'", '"', "b'", 'b"')):
        return text
    key = parse_literal(text)
    if not isinstance(key, str | bytes):
        raise UsageError(f"{text} is not a valid key: put a tuple in parentheses")
    return key


def _stored_starts(prefix: Key) -> list[StoredKey]:
    """Return the stored prefixes of the keys that match. A text also matches bytes, and the partition of a tuple."""
    if isinstance(prefix, tuple):
        return [checked_key(prefix) if prefix else TUPLE_PREFIX]
    start = checked_key(prefix)
    starts: list[StoredKey] = [start, start.encode()] if isinstance(start, str) else [start]
    return [*starts, *map(partitions_starting_with, starts)]


class KeyListing:
    """The keys with a prefix, in the order in which they were found. Any thread may call its methods."""

    def __init__(self, kv: Client, chosen: str | None, text: str) -> None:
        """`chosen` is as in `NamespaceChoice`. Raises UsageError if the text is no valid prefix."""
        self._kv = kv
        self._namespace, name = split_namespace(text, chosen)
        self.prefix: Key = name
        with suppress(UsageError):  # it may be the beginning of a str key
            self.prefix = parse_key(name)
        self._starts = _stored_starts(self.prefix)
        if self._namespace is None:
            plain = [start for start in self._starts if not _is_packed(start)]
            in_namespaces = [MARKER if isinstance(start, str) else MARKER_BYTES for start in plain]
            scanned = [*plain, *in_namespaces, TUPLE_PREFIX]
        else:
            scanned = [stored_key(self._namespace or None, start) for start in self._starts]
        self._scans = [Scan(wire.SCAN_KEYS, start, stored=True) for start in scanned]
        self._keys: dict[StoredKey, None] = {}
        self._lock = threading.Lock()

    def first(self, count: int) -> tuple[list[StoredKey], bool]:
        """Return up to `count` keys, and whether another call may find more of them. Raises ZkvError."""
        with self._lock:
            until_s = now_s() + SEARCH_S
            while self._scans and len(self._keys) < count and now_s() < until_s:
                scan = self._scans[0]
                stripped = split(scan.prefix)[0]  # a page omits the namespace that the prefix names
                found = (stored_key(stripped, key) for page in next_pages(self._kv, scan) for key in page.keys)
                self._keys.update(dict.fromkeys(sorted(filter(self._matches, found))))
                if scan.done:
                    del self._scans[0]
            keys = list(islice(self._keys, count))
            return keys, bool(self._scans) and len(keys) < count

    def _matches(self, stored: StoredKey) -> bool:
        namespace, key = split(stored)
        if self._namespace not in (None, namespace or ""):
            return False
        return any(type(key) is type(start) and key[: len(start)] == start for start in self._starts)


def _is_packed(start: StoredKey) -> bool:
    return isinstance(start, bytes) and start.startswith(TUPLE_PREFIX)
