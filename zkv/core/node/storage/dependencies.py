"""Tell which staged writes depend on the stored values of their keys, so that a flush treats them as updates."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zkv.core.keys import is_internal, is_tuple
from zkv.core.node.storage.tables import Key
from zkv.core.protocol.steps import RangeRead, Read


class Dependencies:
    """What a step or a series has read and written in one shard.

    The reads among its operations do not count, because the client gets their results only after the writes.
    """

    __slots__ = ("independent", "put", "ranges", "reads")

    def __init__(self) -> None:
        self.independent: set[Key] = set()
        """The keys that it has deleted, or put with the operand `steps.INDEPENDENT`."""
        self.put: set[Key] = set()
        """The other keys that it has put without a condition. The client may have computed the values from `reads`."""
        self.reads: list[Read] = []
        self.ranges: list[RangeRead] = []

    def updated_keys(self, rows: Iterable[tuple[Key, Any, int]]) -> set[Key]:
        """Return the keys to which `rows` give values that may depend on the stored ones."""
        read_keys = {key for key, _, _ in self.reads}
        written = {key for key, _, _ in rows if not is_internal(key)}
        blind = {key for key in self.put if key not in read_keys and not self._is_in_range(key)}
        return written - blind - self.independent

    def _is_in_range(self, key: Any) -> bool:
        return is_tuple(key) and any(low <= key < high for low, high, _, _ in self.ranges)
