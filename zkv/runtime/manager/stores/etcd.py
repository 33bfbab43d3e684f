"""A state store in etcd. Each page is one etcd key, and the revision of the head page is the version of the state."""

from __future__ import annotations

import logging
import os
import re
from base64 import b64decode
from contextlib import suppress
from typing import Final

from zkv.core.endpoints import is_loopback, join_endpoint, split_endpoint
from zkv.core.manager.state.election import HEAD
from zkv.core.manager.state.pages import Identity, Pages, identity_of
from zkv.errors import SettingError
from zkv.runtime.manager.stores.etcd_client import EtcdClient, PermissionDenied, RequestTooLarge
from zkv.runtime.manager.stores.etcd_owner import Ownership, key_of
from zkv.runtime.manager.stores.interface import StoreUnavailable

logger = logging.getLogger("zkv.manager")

HISTORY_REVISIONS: Final = 3_000_000
"""A history of this length takes a large part of etcd's default quota. An idle leader writes it in over eight days."""
HISTORY_CHECK_SWAPS: Final = 100_000
"""The history is checked at the first swap, and then at this interval (about seven hours)."""
REQUEST_BYTES: Final = 1536 * 1024
"""The default of etcd's --max-request-bytes. It limits a whole transaction, and so also each value."""


def _parse(url: str) -> tuple[list[tuple[str, int]], str, bool]:
    """Return the members and the name in the URL of a store, and whether it asks for TLS. Raises SettingError."""
    found = re.fullmatch(r"etcd(s?)://([^/@\s]+)/([\w./-]+)", url)
    try:
        if found is None:
            raise SettingError(url)
        members = [split_endpoint(f"tcp://{member}") for member in found[2].split(",")]
    except SettingError:
        hint = "; put the password in ETCDCTL_USER=NAME:PASSWORD" if "@" in url else ""
        raise SettingError(
            f"invalid state: use etcd://HOST:PORT,HOST:PORT/NAME, with a NAME of your choice{hint}"
        ) from None
    return members, found[3], bool(found[1])


def refuse_clear_password(url: str) -> None:
    """Raise SettingError if the store at `url` would send etcd's password to another machine without TLS."""
    members, _, has_tls = _parse(url)
    if has_tls or not os.environ.get("ETCDCTL_USER"):
        return
    for host, port in members:
        if not is_loopback(join_endpoint(host, port)):
            raise SettingError(
                f"refusing to send the password of ETCDCTL_USER to {host} in clear text: turn on TLS in etcd and "
                "write etcds://, or pass --insecure (ZKV_INSECURE=1) if you trust the network"
            )


class Etcd:
    """The store at `etcd://HOST:PORT,HOST:PORT/NAME`, with credentials from etcdctl's environment variables.

    Raises SettingError.
    """

    def __init__(self, url: str) -> None:
        members, name, has_tls = _parse(url)
        self._prefix = key_of(name, "")
        self._client = EtcdClient(members, tls=has_tls)
        self._ownership = Ownership(self._client, name)
        self._cluster: Identity | None = None
        self._sizes: dict[str, int] = {}
        """Size in bytes of each page of the shard map."""
        self._size_warning_bytes = REQUEST_BYTES // 2
        self._swaps = 0

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        prefix = self._prefix
        if whole:
            rows = self._client.get(prefix, end=prefix + "~")
        else:
            rows = self._client.get(prefix + HEAD)
        named = {b64decode(row["key"]).decode(errors="replace").removeprefix(prefix): row for row in rows}
        version = int(named[HEAD]["mod_revision"]) if HEAD in named else 0
        pages = {name: b64decode(row.get("value", "")) for name, row in named.items()}
        if whole:
            self._cluster = identity_of(pages)
            self._sizes = {}
            self._check_size(pages)
        return version, pages

    def swap(self, version: int, pages: Pages) -> int | None:
        """Implement `StateStore.swap`. Also raises NameConflict."""
        assert HEAD in pages
        if "cluster" in pages:
            self._cluster = identity_of(pages)
        try:
            revision = self._write(version, pages)
        except RequestTooLarge as error:
            size = sum(len(self._prefix + name) + len(page) for name, page in pages.items())
            raise RequestTooLarge(
                f"a shard map change ({size:,} bytes, {len(pages)} keys) is too large and was not made: raise etcd's "
                f"--max-request-bytes (or --max-txn-ops), or use fewer --shards. {error}"
            ) from error
        if revision is None:
            self._ownership.invalidate()
            return None
        self._check_size(pages)
        if self._swaps % HISTORY_CHECK_SWAPS == 0:
            self._check_history(revision)
        self._swaps += 1
        return revision

    def close(self) -> None:
        self._client.close()

    def _write(self, version: int, pages: Pages) -> int | None:
        head = {self._prefix + HEAD: version}
        values = {self._prefix + name: page for name, page in pages.items()}
        revisions, claim = self._ownership.swap_conditions(self._cluster)
        try:
            return self._client.put_if(head | revisions, values | claim)
        except PermissionDenied:
            if revisions != dict.fromkeys(claim, 0) or not claim:
                raise
        # The cluster has no owner, and the user may be allowed to read the owner key but not to create it.
        revision = self._client.put_if(head | revisions, values)
        self._ownership.disable()
        return revision

    def _check_size(self, pages: Pages) -> None:
        """Warn while the shard map still fits in a request: a node failure can change and enlarge all its pages at
        once.
        """
        self._sizes |= {name: len(page) for name, page in pages.items() if not name.startswith("events/")}
        size = sum(self._sizes.values())
        if size > self._size_warning_bytes:
            self._size_warning_bytes = 3 * size // 2
            text = "the shard map has %d bytes, and etcd accepts %d by default: set --max-request-bytes %d or more"
            logger.warning(text, size, REQUEST_BYTES, 3 * size)

    def _check_history(self, revision: int) -> None:
        """Warn if etcd can still read a revision that is `HISTORY_REVISIONS` old."""
        if revision > HISTORY_REVISIONS:
            with suppress(StoreUnavailable):
                self._client.get(self._prefix + HEAD, revision=revision - HISTORY_REVISIONS)
                text = "etcd keeps more than %d old revisions, and may fill up: set --auto-compaction-retention 1h"
                logger.warning(text, HISTORY_REVISIONS)
