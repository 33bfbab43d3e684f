"""Track the release of each member, raise the cluster version, and refuse processes that are too old for it.

`zkv.core.cluster_version` states the invariant. A member can be too old only if the manager was started for a running
cluster that is more than one release behind, or with a stale state. The manager then refuses all its frames. If it
meets such a member while it starts, it also leaves the map unchanged, so that the previous manager can take over again.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from zkv import __version__
from zkv.core.cluster_version import (
    CURRENT,
    PREVIOUS,
    UNKNOWN,
    UPGRADE_STEP,
    of_release,
    release_of,
    supported_or_unknown,
)
from zkv.core.manager.event_log import EventLog, join_names
from zkv.core.manager.membership.admission import FrameRefused
from zkv.core.protocol import wire
from zkv.core.protocol.messages import ClientHello, read
from zkv.core.shardmap import DEAD, UP, Member

OUTDATED_SILENCE_MS: Final = 10_000.0
"""A member that is too old counts as running for this long after its last frame."""


class Releases:
    """The cluster version, and the releases of the members. Times are on the manager's awake clock."""

    def __init__(self, version: int, log: EventLog) -> None:
        self.version = supported_or_unknown(version)
        self._stored_version = self.version
        self._log = log
        self._releases: dict[int, str | None] = {}
        """By boot id, what a member has announced. This is not stored, because members repeat it."""
        self._routes: dict[int, bytes] = {}
        """By boot id, the route on which that announcement has arrived."""
        self._refused_ms: dict[int, float] = {}
        """By boot id, when a member that is too old was last heard."""

    def check_join(self, release: str | None) -> None:
        """Raise `FrameRefused` if a node of this release may not become a member."""
        if self._is_too_old(release):
            raise FrameRefused(wire.UNSUPPORTED, self._describe_refusal("this node", release))

    def check_member(self, member: Member, awake_ms: float) -> None:
        """Raise `FrameRefused` if a member has announced a release that is too old."""
        if member.boot not in self._releases:
            return
        release = self._releases[member.boot]
        if not self._is_too_old(release):
            return
        text = self._describe_refusal(member.name, release)
        if member.boot not in self._refused_ms:
            self._log.add("protocol", text, node=member.name, protocol=wire.PROTOCOL)
        self._refused_ms[member.boot] = awake_ms
        raise FrameRefused(wire.UNSUPPORTED, text)

    def _is_too_old(self, release: str | None) -> bool:
        return of_release(release) < max(self.version, PREVIOUS)

    def _describe_refusal(self, who: str, release: str | None) -> str:
        runs = _describe_release(who, release)
        if self.version == UNKNOWN:
            return f"{runs}, which cannot work with a manager of zkv {__version__}: {UPGRADE_STEP}"
        return f"{runs}, but the cluster has version {self.version}: start the node with zkv {release_of(CURRENT)}"

    def record(self, boot: int, route: bytes, release: str | None, remembered: int) -> None:
        """Record the announcement of a member. `remembered` is the cluster version that it has learned earlier."""
        self._releases[boot] = release
        self._routes[boot] = route
        self.restore(remembered)

    def restore(self, remembered: int) -> None:
        """Take a version that an earlier manager has set, in case this manager's state was lost or is stale."""
        self.version = max(self.version, min(supported_or_unknown(remembered), CURRENT))

    def advance(self, members: Mapping[int, Member]) -> None:
        """Raise the version as far as the members allow. Call this only if the map is known to list them all."""
        if len(self._releases) > len(members):
            self._releases = {boot: release for boot, release in self._releases.items() if boot in members}
            self._routes = {boot: self._routes[boot] for boot in self._releases}
            self._refused_ms = {boot: at_ms for boot, at_ms in self._refused_ms.items() if boot in members}
        if self.version == CURRENT or not any(boot in self._releases for boot in members):
            return
        if not self.holding_back(members):
            self.version = CURRENT
        elif self.knows_releases(members):
            self.version = PREVIOUS  # older members are refused at either version

    def take_changed(self) -> int | None:
        """Return the version if it has risen since the last call. The caller must store it."""
        if self.version == self._stored_version:
            return None
        if self._stored_version != UNKNOWN:
            self._log.add("version", f"the cluster version has risen to {self.version}", cluster_version=self.version)
        self._stored_version = self.version
        return self.version

    def holding_back(self, members: Mapping[int, Member]) -> list[str]:
        """Return the names of the members that keep the version from rising, because they may not be upgraded yet.

        A dead member counts until a new process has taken its name or an operator has forgotten it. Its next start may
        run the same release and hold the only copy of a shard, and must then be able to join.
        """
        if self.version == CURRENT:
            return []
        living = {member.name for member in members.values() if member.state != DEAD}
        voters = [member for member in members.values() if member.state != DEAD or member.name not in living]
        return sorted({member.name for member in voters if of_release(self.release_of(member.boot)) < CURRENT})

    def describe_outdated(self, members: Mapping[int, Member], awake_ms: float) -> str | None:
        """Return a message for operators if members that are too old are running, and None otherwise."""
        heard = [boot for boot, at_ms in self._refused_ms.items() if awake_ms - at_ms < OUTDATED_SILENCE_MS]
        names = sorted(members[boot].name for boot in heard if boot in members and members[boot].state != DEAD)
        if not names:
            return None
        if self.version == UNKNOWN:
            return f"some nodes run a release before zkv {release_of(PREVIOUS)}: {UPGRADE_STEP} ({join_names(names)})"
        return f"the cluster has version {self.version}: start {join_names(names)} with zkv {release_of(CURRENT)}"

    def knows_releases(self, members: Mapping[int, Member]) -> bool:
        """Return whether every member that is up has announced itself to this manager."""
        return all(boot in self._releases for boot, member in members.items() if member.state == UP)

    def release_of(self, boot: int) -> str | None:
        """Return a member's release, or None if it has not announced one to this manager."""
        return self._releases.get(boot)

    def route_to(self, boot: int) -> bytes:
        """Return the route to a member, which is empty if it has not announced itself to this manager."""
        return self._routes.get(boot, b"")

    def routes_to(self, members: Mapping[int, Member]) -> dict[int, bytes]:
        """Return, by boot id, the routes to the living members that have announced themselves and are not refused."""
        return {
            boot: route
            for boot, route in self._routes.items()
            if boot in members and members[boot].state != DEAD and not self._is_too_old(self._releases[boot])
        }

    def status(self, members: Mapping[int, Member]) -> dict[str, Any]:
        """Return the fields of STATUS that describe the release of the manager and the version of the cluster."""
        return {
            "version": __version__,
            "protocol": wire.PROTOCOL,
            "cluster_version": self.version,
            "held_back_by": self.holding_back(members),
        }


def _describe_release(who: str, release: str | None) -> str:
    return f"{who} runs zkv {release}" if release else f"{who} runs an old release of zkv"


def is_announcement(hello: bytes) -> bool:
    """Return whether a HELLO comes from a node, and not from a client."""
    with suppress(*wire.UNPARSABLE):
        return type(wire.decode_body(hello)) is list
    return False


def check_client_hello(hello: bytes) -> None:
    """Raise `FrameRefused` if a client is too old for this manager. So is every client that states no release."""
    release = None
    with suppress(*wire.UNPARSABLE):
        release = read(ClientHello, hello).release
    if of_release(release) < PREVIOUS:
        raise FrameRefused(
            wire.UNSUPPORTED,
            f"{_describe_release('this client', release)}, but the cluster needs zkv {release_of(PREVIOUS)} or later: "
            "upgrade zkv in the client's environment, and restart the program",
        )
