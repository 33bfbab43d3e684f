"""The stores in which managers keep their state: a versioned value with compare-and-swap.

Modules:
    interface      the `StateStore` protocol that every store implements
    shared         opens the store that several managers share, given its URL
    sqlite         a local file for a single manager; the default
    format4        migrates that file from the previous format
    etcd           a store in etcd, for several managers
    etcd_client    etcd requests, with failover between members and authentication
    etcd_gateway   the JSON transport to etcd
    etcd_grpc      the gRPC transport to etcd
    etcd_owner     keeps managers with different NAMEs from running the same cluster
    via_launcher   the launcher's store, for managers that it has started on other machines
    worker_thread  runs store requests in a thread, so that the manager's loop does not block
"""

from __future__ import annotations

from typing import Protocol

from zkv.core.manager.state.election import Read, StoreReply, Swap
from zkv.core.manager.state.pages import Pages
from zkv.errors import SettingError, ZkvError


class StoreUnavailable(ZkvError):
    """The store did not confirm a request. A swap may still have taken effect, or may do so later (SAFETY 40)."""


class StateStore(Protocol):
    """A linearizable, versioned set of pages. Every call returns or raises StoreUnavailable within a few seconds."""

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        """Return the version (0 before the first swap) and all pages, or without `whole` only the head page."""

    def swap(self, version: int, pages: Pages) -> int | None:
        """Atomically and durably replace these pages if the store still has `version`.

        Returns the new version, or None if the store has a different one.
        """

    def close(self) -> None:
        """Release the store's lock or connection."""


def open_shared_store(url: str) -> StateStore:
    """Open the store at `url`, which several managers may share. Raises SettingError."""
    scheme, _, rest = url.partition(":")
    if scheme in ("etcd", "etcds"):
        from zkv.runtime.manager.stores.etcd import Etcd

        return Etcd(url)
    if scheme == "launcher":
        from zkv.runtime.manager.stores.via_launcher import LauncherStore

        return LauncherStore(rest)
    raise SettingError(f"invalid state {url!r}: use sqlite:DIRECTORY or etcd://HOST:PORT,HOST:PORT/NAME")


def execute_request(store: StateStore, request: Read | Swap) -> StoreReply:
    """Execute a request of the election on the store. A failure is returned in the result instead of being raised."""
    try:
        if isinstance(request, Read):
            return StoreReply(*store.read(whole=request.whole))
        return StoreReply(store.swap(*request))
    except StoreUnavailable as error:
        return StoreReply(trouble=str(error))
