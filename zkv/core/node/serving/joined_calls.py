"""Apply a request's calls on many inline collections as one part, because each part has a fixed cost at every replica.

The replacements of such collections by a load are joined in the same way.

The rows keep their order, their identities and their results, so the replicas store the same (SAFETY 42).

Invariant: while rows wait here, the primary writes nothing else, and evaluates no operation on their keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core import operations
from zkv.core.node.entries.sizes import size_of
from zkv.core.node.execution.staging import Row
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.memory.expiration import Expiration
from zkv.core.node.memory.growth import MAX_ENTRY_OVERHEAD
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.storage.locks import Key
from zkv.core.node.transactions.step_writer import StepWriter
from zkv.core.protocol import inline
from zkv.core.protocol.collections import VERBS
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.replacements import Instalment
from zkv.core.protocol.steps import Op


class JoinedCalls:
    """The writes of one request that have their versions, but are not applied yet."""

    def __init__(self, writes: StepWriter, expiration: Expiration, budgets: Budgets, request: ClientRequest) -> None:
        self._writes = writes
        self._expiration = expiration
        self._budgets = budgets
        self._request = request
        self._rows: list[tuple[Any, ...]] = []
        """Each has the columns of a `WritesPart`."""
        self.versions: dict[Key, int] = {}
        """The last version of each key among them."""
        self._bytes = 0
        """An upper bound of their growth, if the memory is limited."""

    def make_way(self, key: Key, ops: Sequence[Op]) -> None:
        """Apply the rows if the evaluation of these operations might read them, or remove entries."""
        if key in self.versions or self._expiration.is_behind or self._budgets.state.key_rules.is_short_lived(key):
            self.apply()
        for op in ops:
            if op.op == operations.COLLECTION and VERBS[op.value[0]].kind not in inline.KINDS:
                self.apply()
            if op.op == operations.REPLACE and not self._is_independent(op.value):
                self.apply()

    def _is_independent(self, instalment: Instalment) -> bool:
        """Return whether the evaluation of an instalment depends only on its key, and evicts nothing."""
        if self._budgets.is_active:  # its admission must see the memory that the waiting rows take
            return False
        is_whole = instalment.is_last and not instalment.number
        first_verb = instalment.calls[0][0]
        return is_whole and VERBS[first_verb].kind in inline.KINDS

    def admit(self, rows: Sequence[Row]) -> bool:
        """Return whether the staged rows of a call or series may be added, because they certainly have room."""
        budgets = self._budgets
        (key, header, _) = rows[-1]
        # Only a call that writes nothing but the header of an inline collection can be joined.
        if not inline.is_inline(header) or any(row[0] != key for row in rows):
            return False
        if not budgets.is_active:
            return True
        self._bytes += MAX_ENTRY_OVERHEAD + size_of(key) + size_of(header)
        return not budgets.policies.quota_of(key) and budgets.has_room(self._bytes)

    def add(self, at: int, shard: int, rows: Sequence[Row], result: bytes) -> None:
        """Add the admitted rows of the operation at a position."""
        place = self._request.index_at(at)
        versions = self._writes.primary.next_versions([shard] * len(rows))
        for version, (key, value, expires_ms) in zip(versions, rows[:-1], strict=False):
            self._rows.append((place, shard, version, key, value, None, expires_ms))  # only the last has a result
        key, value, expires_ms = rows[-1]
        self._rows.append((place, shard, versions[-1], key, value, result, expires_ms))
        self.versions[key] = versions[-1]

    def apply(self) -> None:
        """Apply and replicate the rows, if there are any."""
        if self._rows:
            places, shards, versions, keys, values, results, expiries = zip(*self._rows, strict=True)
            request = self._request
            part = WritesPart(
                request.client,
                request.batch,
                request.watermark,
                indices=places,
                shards=shards,
                versions=versions,
                keys=keys,
                values=values,
                results=results,
                expiries=expiries if any(expiries) else None,
            )
            self._writes.write(part)
        self._rows = []
        self.versions = {}
        self._bytes = 0
