"""Open the state store that several managers share, given its URL.

The implementations are imported on demand, so that a manager loads only the one that it uses.
"""

from __future__ import annotations

from zkv.errors import SettingError
from zkv.runtime.manager.stores.interface import StateStore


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
