"""Keeps managers with different NAMEs in one etcd from managing the same cluster (SAFETY 39).

Invariant: a swap under a NAME that holds a formed cluster succeeds only if the cluster's *owner key* has that NAME
afterwards. The swap's own transaction compares the key, so no clock has a part in this.

A clock only decides when the key may pass to another NAME: after the owner's head has not changed for so long that a
standby would have taken over. If the head does change, the owner has a leader, and the other manager is refused.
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
from zkv.runtime.manager.stores import StoreUnavailable
from zkv.runtime.manager.stores.etcd_client import EtcdClient, PermissionDenied

logger = logging.getLogger("zkv.manager")

MARGIN_S: Final = 3.0
"""Added to twice the takeover time, for the owner's managers to find a member of etcd that answers."""


class NameConflict(SettingError):
    """Managers with another NAME run this cluster."""


class _Observation(NamedTuple):
    """An observation of the owner's head."""

    key: str
    revision: int
    failures: int
    """The client's count of failures. After another one the owner may have been unable to write."""
    since_s: float


def key_of(name: str, page: str) -> str:
    """Return the key of a page of the register `name`."""
    return f"/zkv/{name}:{page}"


class Ownership:
    """The claim of the register `name` to the cluster that it holds."""

    def __init__(self, client: EtcdClient, name: str) -> None:
        self._client, self._name = client, name
        self._confirmed: dict[str, int] = {}
        """The owner key and its revision, if it had our name when it was last read."""
        self._observation: _Observation | None = None
        self._observed_s = 0.0
        self._is_denied = False

    def swap_conditions(self, cluster: Identity | None) -> tuple[dict[str, int], dict[str, bytes]]:
        """Return the revisions that a swap must compare, and the values that it must write, besides its own.

        Raises NameConflict, or Unanswered while it is not known whether the owner has a manager.
        """
        if cluster is None or self._is_denied:
            return {}, {}
        key = key_of("", f"owner/{cluster.id:016x}")  # no register has an empty name
        if key in self._confirmed:
            return self._confirmed, {}
        try:
            rows = self._client.get(key)
            revisions = {key: int(rows[0]["mod_revision"]) if rows else 0}
            owner = b64decode(rows[0].get("value", "")).decode(errors="replace") if rows else ""
            if owner == self._name:
                self._confirmed, self._observation = revisions, None
                return revisions, {}
        except PermissionDenied:
            self.disable()
            return {}, {}
        if owner and not self._holds_another(owner, cluster):
            revisions |= self._abandoned_head(owner, cluster)
        return revisions, {key: self._name.encode()}

    def invalidate(self) -> None:
        """Read the owner key again before the next swap, because a comparison has failed."""
        self._confirmed = {}

    def disable(self) -> None:
        """Go on without the owner key. A user whose role covers only its own NAME must still be able to work."""
        self._is_denied = True
        logger.warning("cannot detect managers with another NAME: grant the etcd user readwrite on the prefix /zkv/")

    def _holds_another(self, owner: str, cluster: Identity) -> bool:
        """Whether the owner's NAME has since been reused for another cluster."""
        rows = self._client.get(key_of(owner, "cluster"))
        held = identity_of({"cluster": b64decode(rows[0].get("value", ""))}) if rows else None
        return held is not None and held.id != cluster.id

    def _abandoned_head(self, owner: str, cluster: Identity) -> dict[str, int]:
        """Return the key and revision of the owner's head once it has been unchanged for long enough."""
        key, began_s = key_of(owner, HEAD), now_s()
        rows = self._client.get(key)
        if not rows:
            return {key: 0}
        wait_s = MARGIN_S + 2 * TAKEOVER_FACTOR * cluster.dead_ms / 1000
        seen, earlier = (
            _Observation(key, int(rows[0]["mod_revision"]), self._client.failures, now_s()),
            self._observation,
        )
        is_recent, self._observed_s = began_s - self._observed_s < wait_s, began_s
        if earlier is not None and is_recent and earlier.key == key and earlier.revision != seen.revision:
            raise NameConflict(
                f"cluster {cluster.id:016x} is run by managers with the NAME {owner!r} in this etcd, but this manager "
                f"has {self._name!r}: start it with their --state. To change the NAME, stop all of them first"
            )
        if earlier is None or earlier != seen._replace(since_s=earlier.since_s):
            self._observation = earlier = seen
        if began_s - earlier.since_s < wait_s:
            raise StoreUnavailable(
                f"the cluster belongs to the NAME {owner!r}: waiting {wait_s:g} s to see if that is in use"
            )
        return {key: seen.revision}
