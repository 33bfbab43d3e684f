"""The visitor's choice of the namespace whose keys and queues the page shows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zkv.client import Client
from zkv.client.internal.clients import secret_of, set_codec
from zkv.monitor.observer import View
from zkv.monitor.queues import QueuesView
from zkv.monitor.web.widgets import choice, set_choices
from zkv.text.opaque_values import DISPLAY_ENCODING

_EVERY: Final = "(all)"
_NONE: Final = "(none)"


def without_decoding(kv: Client) -> Client:
    """Make the client return values in their stored form, and return it."""
    set_codec(kv, DISPLAY_ENCODING._replace(decode=lambda stored, default=None: stored))
    return kv


class NamespaceChoice:
    """A list of the known namespaces, which also accepts a typed name. If `kv` has a namespace, that one is fixed."""

    def __init__(self, kv: Client) -> None:
        self.kv = kv
        self._select = choice("Namespace", [kv.namespace or _EVERY], new_value_mode="add-unique")
        self._select.enabled = kv.namespace is None

    @property
    def chosen(self) -> str | None:
        """The chosen namespace, "" for the keys that have none, or None for all keys."""
        label = self.kv.namespace or self._select.value or _EVERY
        return {_EVERY: None, _NONE: ""}.get(label, label)

    def on_change(self, handler: Callable[[], None]) -> None:
        self._select.on_value_change(handler)

    def offer(self, view: View, queues: QueuesView) -> None:
        """List the namespaces that the census or the list of queues knows."""
        if self.kv.namespace is not None:
            return
        names = {row["namespace"] for row in view.top.get("namespaces", ())}
        names.update(queue.namespace for queue in queues.queues)
        names.update(group.namespace for group in queues.groups)
        names.add(self.chosen)
        set_choices(self._select, [_EVERY, _NONE, *sorted(filter(None, names))], _EVERY)

    def client(self, namespace: str | None) -> Client:
        """Return a new client in a namespace, on the page's connection. The caller closes it. Raises ZkvError."""
        kv = self.kv
        assert kv.namespace in (None, namespace), "the page is confined to its namespace"
        return Client(kv.manager, kv.timeout_s, secret=secret_of(kv), namespace=namespace or None)
