"""Keep what open transactions have staged on a collection, so that each call need not send all earlier ones again.

Invariant: a *draft* is the first `count` writes of one attempt to one key, evaluated on the stored collection. It is
used only while the header has the same version, which covers every member (SAFETY 50). A draft is only a cache: the
commit evaluates all writes again, and a client whose draft is gone sends them again.

DRAFT is an EVALUATE whose value holds `[transaction id, start, ops]`. The primary keeps all ops but the last as a
*draft*, for at least 2 s unless it has too many. *start* is the number of such ops that earlier requests with this id
and key have sent. If the primary lacks them, or the key has changed, the status is UNMET without a value; send all ops
again with the start 0.
"""

from __future__ import annotations

from typing import ClassVar, Final

from zkv.core.limits import DRAFT_BYTES, DRAFTS
from zkv.core.node.execution.staging import Staging
from zkv.core.node.storage.locks import Key

IDLE_MS: Final = 2000.0
"""A draft is dropped when it has not been used for this long."""
ROW_BYTES: Final = 512
"""Memory of a staged entry, without its value."""

Owner = tuple[int, bytes, Key]
"""(client, transaction id, key)"""


class Draft:
    """The staged writes of one attempt to one key."""

    is_cache: ClassVar[bool] = True
    """Whether the attempt can continue without it."""

    def __init__(self, staging: Staging, base: tuple[int, ...]) -> None:
        self.staging = staging
        self.base = base
        """The epoch of the shard and the version of the header, on which the writes were evaluated."""
        self.count = 0
        self.size = 0
        """An upper estimate of its memory in bytes."""
        self.used_ms = 0.0


class Drafts:
    """The drafts of one node, and the parts of its large steps (`zkv.core.node.execution.parts`)."""

    def __init__(self) -> None:
        self._by_owner: dict[Owner, Draft] = {}
        """Least recently used first."""
        self._size = 0

    def __len__(self) -> int:
        return len(self._by_owner)

    def take(self, owner: Owner, base: tuple[int, ...]) -> Draft | None:
        """Remove a draft, and return it if it was evaluated on `base`."""
        draft = self._by_owner.pop(owner, None)
        if draft is None:
            return None
        self._size -= draft.size
        return draft if draft.base == base else None

    def keep(self, owner: Owner, draft: Draft, now_ms: float) -> None:
        """Store a draft that is new or was taken, and drop drafts until the limits hold."""
        assert owner not in self._by_owner, "the owner's earlier draft must be taken first"
        self._by_owner[owner] = draft
        draft.used_ms = now_ms
        self._size += draft.size
        while len(self._by_owner) > DRAFTS or self._size > DRAFT_BYTES:
            self._drop(self._least_needed())

    def discard(self, owner: Owner) -> None:
        """Drop a draft, if it exists."""
        if owner in self._by_owner:
            self._drop(owner)

    def drop_idle(self, now_ms: float) -> None:
        """Drop the drafts that have not been used for `IDLE_MS`."""
        while self._by_owner and next(iter(self._by_owner.values())).used_ms <= now_ms - IDLE_MS:
            self._drop(next(iter(self._by_owner)))

    def _least_needed(self) -> Owner:
        """Return the owner of the least recently used cache or, if there is none, of the smallest parts.

        An attempt that loses its parts begins again. Large transactions send their parts in turn, so if the least
        recently used were dropped, none would ever finish. Among parts of equal size, the latest are dropped.
        """
        drafts = self._by_owner
        cache = next((owner for owner, draft in drafts.items() if draft.is_cache), None)
        return cache or min(reversed(drafts), key=lambda owner: drafts[owner].size)

    def _drop(self, owner: Owner) -> None:
        self._size -= self._by_owner.pop(owner).size
        assert self._size >= 0, "a draft has grown while it was stored"
