"""Prevent managers that use different NAMEs in one etcd from managing the same cluster (SAFETY 39).

Invariant: a swap under a NAME that holds a formed cluster succeeds only if the cluster's *owner key* holds that NAME
afterwards. The swap's own transaction compares the owner key, so the invariant does not depend on clocks.

A clock only decides when ownership may pass to another NAME: after the owner's head page has been unchanged for so long
that a standby would have taken over. If the head does change, the owner has a live leader, and the other manager is
rejected.
"""

from __future__ import annotations

import logging
from base64 import b64decode
from typing import Final, NamedTuple

from zkv.core.manager.state.election import HEAD
from zkv.core.manager.state.leadership import TAKEOVER_FACTOR
from zkv.core.manager.state.pages import Identity, identity_of
from zkv.errors import SettingError
from zkv.runtime.clock import now_s
from zkv.runtime.manager.stores.etcd_client import EtcdClient, PermissionDenied
from zkv.runtime.manager.stores.interface import StoreUnavailable

logger = logging.getLogger("zkv.manager")

MARGIN_S: Final = 3.0
"""Added to twice the takeover time, so that the owner's managers can find a responsive etcd member."""


class NameConflict(SettingError):
    """Managers with another NAME run this cluster."""


class _Observation(NamedTuple):
    """An observation of the owner's head page."""

    key: str
    revision: int
    failures: int
    """The etcd client's failure count. A new failure restarts the wait, because the owner may have been affected
    too.
    """
    since_s: float
    """When this revision was first seen with this failure count."""


def key_of(name: str, page: str) -> str:
    """Return the etcd key of a page in the state store `name`."""
    return f"/zkv/{name}:{page}"


class Ownership:
    """The claim of the state store `name` to the cluster whose state it holds."""

    def __init__(self, client: EtcdClient, name: str) -> None:
        self._client = client
        self._name = name
        self._confirmed: dict[str, int] = {}
        """The owner key and its revision, if it held this store's name when it was last read."""
        self._observation: _Observation | None = None
        self._observed_s = 0.0
        """When the owner's head page was last read."""
        self._is_denied = False
        """Whether etcd has denied access to the owner key, which disables the check (see `disable`)."""

    def swap_conditions(self, cluster: Identity | None) -> tuple[dict[str, int], dict[str, bytes]]:
        """Return the additional revisions that a swap must compare, and the additional values that it must write.

        Raises NameConflict, or StoreUnavailable while it is not yet known whether the owner has a live manager.
        """
        if cluster is None or self._is_denied:
            return {}, {}
        key = key_of("", f"owner/{cluster.id:016x}")  # no state store has an empty name
        if key in self._confirmed:
            return self._confirmed, {}
        try:
            rows = self._client.get(key)
            revisions = {key: int(rows[0]["mod_revision"]) if rows else 0}
            owner = b64decode(rows[0].get("value", "")).decode(errors="replace") if rows else ""
            if owner == self._name:
                self._confirmed = revisions
                self._observation = None
                return revisions, {}
        except PermissionDenied:
            self.disable()
            return {}, {}
        if owner and not self._holds_another(owner, cluster):
            revisions |= self._abandoned_head(owner, cluster)
        return revisions, {key: self._name.encode()}

    def invalidate(self) -> None:
        """Discard the cached owner key after a failed comparison, so that the next swap reads it again."""
        self._confirmed = {}

    def disable(self) -> None:
        """Continue without the owner key, so that an etcd user whose role covers only its own NAME can still work."""
        self._is_denied = True
        logger.warning("cannot detect managers with another NAME: grant the etcd user readwrite on the prefix /zkv/")

    def _holds_another(self, owner: str, cluster: Identity) -> bool:
        """Return whether the owner's NAME has since been reused for another cluster."""
        rows = self._client.get(key_of(owner, "cluster"))
        held = identity_of({"cluster": b64decode(rows[0].get("value", ""))}) if rows else None
        return held is not None and held.id != cluster.id

    def _abandoned_head(self, owner: str, cluster: Identity) -> dict[str, int]:
        """Return the key and revision of the owner's head page, if it has been unchanged for long enough.

        Raises StoreUnavailable until then, and NameConflict if the page has changed.
        """
        key = key_of(owner, HEAD)
        began_s = now_s()
        rows = self._client.get(key)
        if not rows:
            return {key: 0}
        wait_s = MARGIN_S + 2 * TAKEOVER_FACTOR * cluster.dead_ms / 1000
        seen = _Observation(key, int(rows[0]["mod_revision"]), self._client.failures, now_s())
        earlier = self._observation
        is_recent = began_s - self._observed_s < wait_s
        self._observed_s = began_s
        has_changed = earlier is not None and earlier.key == key and earlier.revision != seen.revision
        if has_changed and is_recent:
            raise NameConflict(
                f"cluster {cluster.id:016x} is run by managers with the NAME {owner!r} in this etcd, but this manager "
                f"has {self._name!r}: start it with their --state. To change the NAME, stop all of them first"
            )
        if earlier is None or earlier != seen._replace(since_s=earlier.since_s):
            self._observation = earlier = seen
        if began_s - earlier.since_s < wait_s:
            raise StoreUnavailable(
                f"the cluster belongs to the NAME {owner!r}: waiting {wait_s:g} s to see whether it is still in use"
            )
        return {key: seen.revision}
