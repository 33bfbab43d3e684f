"""The runtime's view of a node's memory, which it uses to return unused memory to the operating system."""

from __future__ import annotations

from collections.abc import Iterator

from zkv.core.node.pacing import UpkeepPace
from zkv.core.node.state import NodeState
from zkv.core.node.storage.defragmentation import defragment


class MemoryPort:
    """Memory figures of one node, and defragmentation. Nothing here changes what the node stores or sends."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self.pace = UpkeepPace(state, state.client_load, state.timer)

    @property
    def is_configured(self) -> bool:
        """Whether the node has its cluster's settings, so that the limits below are final."""
        return bool(self._state.map.cluster)

    @property
    def limit_bytes(self) -> int:
        """The memory limit for entries, or 0 for none."""
        return self._state.storage.limit_bytes

    @property
    def history_bytes(self) -> int:
        """The memory that the watch history may use in addition."""
        return self._state.settings.history_bytes

    @property
    def used_bytes(self) -> int:
        """The memory that counts against the limit, and that of the optional lists of keys."""
        return self._state.storage.used_bytes + self._state.storage.store.ledger.optional_bytes

    def change_count(self) -> int:
        """Return a number that changes when entries are written or removed."""
        return sum(self._state.storage.store.positions.values()) + self.used_bytes

    def defragment(self) -> Iterator[int]:
        """Copy the entries to fresh memory, yielding the size of each portion (see `defragmentation`)."""
        return defragment(self._state.storage.store)
