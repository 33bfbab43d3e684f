"""Where managers keep their state: a value that is read with its version, and replaced if that is still the same.

    sqlite     a file that one manager has for itself; the default
    format4    migrates such a file from an older format
    etcd       for several managers; its parts are etcd_client, etcd_gateway, etcd_grpc and etcd_owner
    relay      that of a launcher, for the managers that it has started on other machines
    errands    a thread that waits for a register, so that the manager need not

The value is made of pages (`zkv.core.manager.state.pages`), so that a swap carries only what has changed.
"""

from __future__ import annotations

from typing import Protocol

from zkv.core.manager.state.election import Read, StoreReply, Swap
from zkv.core.manager.state.pages import Pages
from zkv.errors import SettingError, ZkvError


class StoreUnavailable(ZkvError):
    """The register has not answered. A swap may have been done all the same, or may yet be (SAFETY 40)."""


class StateStore(Protocol):
    """Linearizable. Calls take some seconds at most, and raise Unanswered."""

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        """The version, 0 before the first swap; and all pages, or the head alone."""

    def swap(self, version: int, pages: Pages) -> int | None:
        """Replace these pages durably, all or none, and return the new version. None: its version is another one."""

    def close(self) -> None:
        """Let go of it."""


def open_shared_store(url: str) -> StateStore:
    """One for several managers. Raises SettingError."""
    scheme, _, rest = url.partition(":")
    if scheme in ("etcd", "etcds"):
        from zkv.runtime.manager.stores.etcd import Etcd

        return Etcd(url)
    if scheme == "launcher":
        from zkv.runtime.manager.stores.via_launcher import LauncherStore

        return LauncherStore(rest)
    raise SettingError(f"state is {url!r}, it must be sqlite:DIRECTORY or etcd://HOST:PORT,HOST:PORT/NAME")


def execute_request(store: StateStore, request: Read | Swap) -> StoreReply:
    """Do what an election asks for."""
    try:
        if isinstance(request, Read):
            return StoreReply(*store.read(whole=request.whole))
        return StoreReply(store.swap(*request))
    except StoreUnavailable as error:
        return StoreReply(trouble=str(error))
