"""Finds nodes that clients cannot reach, though the manager and their peers can (SAFETY 32).

Such a node is useless as a primary. It keeps its copies, since its peers work with it, but it is *shunned*: in-sync
backups become primaries in its place, which moves no data. It leads shards again only after a time without complaints,
which is longer at each relapse.

But it may be the client that is cut off. So a complaint counts only after it has lasted for `dead_ms` without a gap. A
client that cannot reach more than half of the nodes is ignored. At most half of the nodes are shunned, and never all
in-sync members of a shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from zkv.core.manager.membership.flap_damping import Relapses
from zkv.core.settings import ClusterSettings

SHUNNED_MS: Final = 5000.0
"""A shunned node may lead shards again after this long without complaints. Relapses make it longer."""
CLIENT_LIMIT: Final = 4096
"""Complaining clients that are remembered; further ones are ignored."""


class _Complaint(NamedTuple):
    since_ms: float
    last_ms: float


class Complaints:
    """The complaints of clients, and the nodes shunned for them. Times are on the detector's awake clock."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._mature_ms = float(settings.dead_ms)
        self._gap_ms = float(settings.dead_ms)
        self._of: dict[int, dict[int, _Complaint]] = {}
        """client -> node -> since when."""
        self.shunned: dict[int, float] = {}
        """Shunned node -> time of the last complaint."""
        self.lasting: frozenset[int] = frozenset()
        """Nodes with a complaint that has lasted long enough, even if its client is ignored."""
        self._shunnings: Relapses[int] = Relapses(SHUNNED_MS)

    def __bool__(self) -> bool:
        return bool(self._of or self.shunned)

    def report(self, client: int, nodes: Collection[int], awake_ms: float) -> None:
        """Note that `client` cannot reach the members `nodes`. It repeats the report while that lasts."""
        if client not in self._of and len(self._of) >= CLIENT_LIMIT:
            return
        before = self._of.pop(client, {})
        now = {}
        for boot in nodes:
            old = before.get(boot)
            lasting = old is not None and awake_ms - old.last_ms < self._gap_ms
            now[boot] = _Complaint(old.since_ms if old is not None and lasting else awake_ms, awake_ms)
        if now:
            self._of[client] = now

    def forget(self, boot: int) -> None:
        """Drop all complaints about `boot`."""
        self.shunned.pop(boot, None)
        self._shunnings.forget(boot)
        for nodes in self._of.values():
            nodes.pop(boot, None)

    def judge(
        self, up: AbstractSet[int], leaves_a_primary: Callable[[AbstractSet[int]], bool], awake_ms: float
    ) -> tuple[list[int], list[int]]:
        """Return the nodes newly shunned, and those no longer shunned.

        `up`: the nodes that are up; `leaves_a_primary(shunned)`: whether every shard has an in-sync member outside
        `shunned`.
        """
        accused, mature = self._accused(up, awake_ms)
        for boot in accused & self.shunned.keys():
            self.shunned[boot] = awake_ms
        over = [b for b, last in self.shunned.items() if awake_ms - last >= self._shunnings.term_ms(b)]
        for boot in over:
            del self.shunned[boot]
        found = []
        for boot in sorted(mature - self.shunned.keys()):
            shunned = {*self.shunned, boot}
            if 2 * len(shunned & up) <= len(up) and leaves_a_primary(shunned):
                found.append(boot)
                self.shunned[boot] = awake_ms
                self._shunnings.strike(boot, awake_ms)
        self._shunnings.tidy(awake_ms)
        return found, over

    def _accused(self, up: AbstractSet[int], awake_ms: float) -> tuple[set[int], set[int]]:
        """Nodes that credible clients cannot reach at present, and those of them for which that has lasted."""
        accused: set[int] = set()
        mature: set[int] = set()
        lasting: set[int] = set()
        for client, nodes in list(self._of.items()):
            present = {b: c for b, c in nodes.items() if b in up and awake_ms - c.last_ms < self._gap_ms}
            if not present:
                del self._of[client]
                continue
            old = {boot for boot, one in present.items() if one.last_ms - one.since_ms >= self._mature_ms}
            lasting |= old
            if 2 * len(present) <= len(up):
                accused.update(present)
                mature |= old
        self.lasting = frozenset(lasting)
        return accused, mature
