"""Track the release of each member, and decide which features the cluster uses.

Invariant: every member that is not proven dead supports every enabled feature. Two rules maintain it: a feature is
enabled only when all members have announced it, and a node that lacks an enabled feature may not join. The enabled set
is durable before any process learns of it, so the second rule holds across restarts of the manager.

The manager sends each member a WELCOME in the step in which it enables a feature. A member that misses it learns of the
feature from the reply to its next HELLO, so a client can still know a feature first. A node therefore executes every
operation that it supports, and must not need to know a feature in order to do what a client relies on.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from zkv import __version__
from zkv.core import features
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.admission import FrameRefused
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD, UP, Member


class Release(NamedTuple):
    """What a member has announced about its software."""

    version: str
    features: frozenset[str]
    enabled: frozenset[str]
    """The features that it has seen enabled, possibly by a manager whose state is lost."""

    @classmethod
    def announced(cls, version: str | None, supported: Iterable[str] | None, enabled: Iterable[str] = ()) -> Release:
        """Return the release that a JOIN or a HELLO names. Features that this manager does not know are dropped."""
        known = features.SUPPORTED.intersection(supported or ())
        return cls(version or features.UNANNOUNCED_VERSION, known, known.intersection(enabled))


class FeatureNegotiation:
    """The releases of the members, and the features that are enabled."""

    def __init__(self, enabled: frozenset[str], log: EventLog) -> None:
        self.enabled = enabled
        self._log = log
        self._releases: dict[int, Release] = {}
        """By boot id. This is not stored, because members repeat their announcements."""
        self._routes: dict[int, bytes] = {}
        """By boot id, the route on which that announcement has arrived."""

    def check_join(self, release: Release, *, has_users: bool, has_policies: bool = False) -> None:
        """Raise `FrameRefused` if a node of this release may not become a member.

        A manager that has lost its state may recover the users or the policies before it enables their feature again.
        """
        used = set(self.enabled)
        if has_users:
            used.add(features.USERS)
        if has_policies:
            used.add(features.QUOTAS)
        missing = used - release.features
        if missing:
            raise FrameRefused(
                wire.UNSUPPORTED,
                f"this node runs zkv {release.version}, which lacks features that the cluster uses "
                f"({', '.join(sorted(missing))}); upgrade it to zkv {__version__}",
            )

    def record(self, boot: int, route: bytes, release: Release) -> None:
        """Record the announcement of a member."""
        self._releases[boot] = release
        self._routes[boot] = route

    def route_to(self, boot: int) -> bytes:
        """Return the route to a member, which is empty if it has not announced itself to this manager."""
        return self._routes.get(boot, b"")

    def routes_to(self, members: Mapping[int, Member]) -> dict[int, bytes]:
        """Return, by boot id, the routes to the living members that have announced themselves to this manager."""
        return {boot: route for boot, route in self._routes.items() if boot in members and members[boot].state != DEAD}

    def version_of(self, boot: int) -> str | None:
        """Return a member's version, or None if it has not announced itself to this manager yet."""
        release = self._releases.get(boot)
        return release.version if release else None

    def advance(self, members: Mapping[int, Member]) -> frozenset[str] | None:
        """Enable the features that all members support. Return the enabled set if it has grown; the caller must
        make it durable."""
        if len(self._releases) > len(members):
            self._releases = {boot: release for boot, release in self._releases.items() if boot in members}
            self._routes = {boot: self._routes[boot] for boot in self._releases}
        ready = features.SUPPORTED - self.enabled
        if not ready:
            return None
        voters = _voters(members)
        # A member that has been silent since the state was lost had supported the features that were in use before.
        heard = [member for member in voters if member.state == UP or member.boot in self._releases]
        used = {name for release in self._releases.values() for name in release.enabled}
        restored = ready.intersection(used, *map(self._supported_by, heard))
        ready = restored | ready.intersection(*map(self._supported_by, voters))
        if not ready or not voters:
            return None
        self.enabled |= ready
        names = sorted(ready)
        self._log.add("features", f"enabled features that all members support: {', '.join(names)}", features=names)
        return self.enabled

    def knows_releases(self, members: Mapping[int, Member]) -> bool:
        """Return whether every member that is up has announced itself to this manager."""
        return all(boot in self._releases for boot, member in members.items() if member.state == UP)

    def is_undecided(self, members: Mapping[int, Member]) -> bool:
        """Return whether features are disabled that no member is known to lack, as after the loss of the state."""
        pending = features.SUPPORTED - self.enabled
        return bool(pending) and all(
            pending <= self._releases[member.boot].features
            for member in _voters(members)
            if member.boot in self._releases
        )

    def delaying(self, members: Mapping[int, Member]) -> list[int]:
        """Return the members for which features wait that clients expect to be enabled.

        Clients expect those that were enabled before, and all while `is_undecided`. A feature that a rolling upgrade
        has not reached yet is not expected.
        """
        expected = features.SUPPORTED - self.enabled
        if expected and not self.is_undecided(members):
            expected &= {name for release in self._releases.values() for name in release.enabled}
        if not expected:
            return []
        return [member.boot for member in _voters(members) if not expected <= self._supported_by(member)]

    def status(self, members: Mapping[int, Member]) -> dict[str, Any]:
        """Return the fields of STATUS that describe versions and features."""
        pending = features.SUPPORTED - self.enabled
        blocking = {member.name for member in _voters(members) if not pending <= self._supported_by(member)}
        return {
            "version": __version__,
            "protocol": wire.PROTOCOL,
            "features": {"enabled": sorted(self.enabled), "pending": sorted(pending), "blocked_by": sorted(blocking)},
        }

    def check_invariants(self, members: Mapping[int, Member]) -> None:
        """Raise AssertionError if a living member is known to lack an enabled feature."""
        for boot, release in self._releases.items():
            if boot in members and members[boot].state != DEAD:
                assert self.enabled <= release.features, f"{members[boot].name} lacks an enabled feature"

    def _supported_by(self, member: Member) -> frozenset[str]:
        release = self._releases.get(member.boot)
        return release.features if release else frozenset()


def _voters(members: Mapping[int, Member]) -> list[Member]:
    """Return the members that must support a feature before it is enabled.

    A dead member counts until a new process has taken its name or the manager has forgotten it. Its next start may
    run the same release and hold the only copy of a shard, and must then be able to join.
    """
    living = {member.name for member in members.values() if member.state != DEAD}
    return [member for member in members.values() if member.state != DEAD or member.name not in living]
