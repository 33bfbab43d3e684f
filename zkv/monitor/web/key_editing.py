"""Edit, delete and create keys.

An edit or a deletion is conditional on the version that its dialog shows, so it never creates a key or overwrites a
change. Only a value that the page shows whole and exactly can be edited, and it keeps its type and its expiry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zkv.client.internal.keys import StoredKey, user_key
from zkv.core.namespaces import split
from zkv.errors import UsageError
from zkv.monitor.web.dialogs import Dialogs, Field
from zkv.monitor.web.key_listing import display_name, parse_key, parse_literal, split_namespace
from zkv.monitor.web.key_reading import KeyState
from zkv.monitor.web.namespaces import NamespaceChoice, without_decoding

_VALUE: Final = "Value (Python literal)"
_CHANGED: Final = "The key has changed since this dialog was opened. Nothing was written."


class KeyEditor:
    """Opens the dialogs that change keys."""

    def __init__(self, namespaces: NamespaceChoice, dialogs: Dialogs) -> None:
        self._namespaces = namespaces
        self._dialogs = dialogs

    def edit(self, stored: StoredKey, seen: KeyState) -> None:
        """Ask for a new value of a key, whose text in `seen` must be a literal."""
        assert seen.is_literal

        def save(text: str) -> None:
            value = parse_literal(text)
            if type(value) is not type(parse_literal(seen.text)):
                raise UsageError(
                    f"The value has the type {seen.type_name}, but the new one has the type {type(value).__name__}. "
                    "To change the type, delete the key and create it again."
                )
            with without_decoding(self._namespaces.client(split(stored)[0])) as kv:
                if not kv.put(user_key(stored), value, if_version=seen.version, keep_ttl=True):
                    raise UsageError(_CHANGED)

        fields = [Field(_VALUE, seen.text, is_long=True)]
        self._dialogs.confirm(f"Edit {display_name(stored)}", "Save", save, fields=fields)

    def delete(self, stored: StoredKey, seen: KeyState) -> None:
        """Ask whether to delete a key that is not a collection."""

        def delete() -> None:
            with self._namespaces.client(split(stored)[0]) as kv:
                if not kv.delete(user_key(stored), if_version=seen.version):
                    raise UsageError(_CHANGED)

        self._dialogs.confirm(f"Delete {display_name(stored)}?", "Delete", delete, text=seen.text)

    def create(self, then: Callable[[], None]) -> None:
        """Ask for the name and the value of a new key in the chosen namespace."""
        chosen = self._namespaces.chosen

        def create(name: str, text: str) -> None:
            namespace, name = split_namespace(name, chosen)
            if not name or name != name.strip():
                raise UsageError(
                    "The name is empty, or begins or ends with a space. If you mean that, put it in quotes."
                )
            with without_decoding(self._namespaces.client(namespace)) as kv:
                if not kv.put(parse_key(name), parse_literal(text), if_absent=True):
                    raise UsageError("The key exists already. Nothing was written.")

        title = f"Create a key in the namespace {chosen}" if chosen else "Create a key without a namespace"
        note = "A name is written as the list shows it, such as user:1 or ('events', 5)."
        fields = [Field("Name"), Field(_VALUE, is_long=True)]
        self._dialogs.confirm(title, "Create", create, note=note, fields=fields, then=then)
