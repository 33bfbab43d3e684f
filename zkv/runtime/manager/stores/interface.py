"""The interface of a state store: a versioned value that is replaced by compare-and-swap.

The value is divided into pages (`zkv.core.manager.state.pages`), so that a swap carries only what has changed.
"""

from __future__ import annotations

from typing import Protocol

from zkv.core.manager.state.election import StoreRead, StoreReply, Swap
from zkv.core.manager.state.pages import Pages
from zkv.errors import ZkvError


class StoreUnavailable(ZkvError):
    """The store did not confirm a request. A swap may still have taken effect, or may do so later (SAFETY 40)."""


class StateStore(Protocol):
    """A linearizable, versioned set of pages. Every call returns or raises StoreUnavailable within a few seconds."""

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        """Return the version (0 before the first swap) and the pages.

        If `whole` is false, only the head page is returned. That page names the leading manager.
        """

    def swap(self, version: int, pages: Pages) -> int | None:
        """Atomically and durably replace these pages if the store still has `version`.

        Returns the new version, or None if the store has a different one.
        """

    def close(self) -> None:
        """Release the store's lock or connection."""


def execute_request(store: StateStore, request: StoreRead | Swap) -> StoreReply:
    """Perform a read or swap for the leader election. StoreUnavailable is reported in the reply instead of raised."""
    try:
        if isinstance(request, StoreRead):
            return StoreReply(*store.read(whole=request.whole))
        return StoreReply(store.swap(*request))
    except StoreUnavailable as error:
        return StoreReply(trouble=str(error))
