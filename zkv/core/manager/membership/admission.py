"""Decide whether a node that sends JOIN may become a member.

A new process may conflict with an existing member by having its data directory, endpoint or name. While that member
still responds, the JOIN is refused and the member is probed, so that a later attempt succeeds if it has just exited.
Otherwise the JOIN can itself prove that the member is dead (SAFETY 32, 36).

A node gives up if it is still refused after a few seconds, but a member that has exited counts as responding for
`suspect_ms`. The manager therefore repeats such a refusal only if it has heard the member since the previous one.
"""

from __future__ import annotations

from typing import Final

from zkv.core.manager.membership.roster import Roster, label
from zkv.core.manager.membership.unreachable import ADVICE, hidden_by_loopback
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Join
from zkv.core.settings import BOOT_ID_HIGH, BOOT_ID_LOW, NodeConfig, is_loopback
from zkv.core.shardmap import DEAD, UP, Member
from zkv.errors import SettingError

MEMBER_LIMIT: Final = 8192
ZONE_LIMIT: Final = 256
"""Maximum length of a zone name or a host name, in characters."""
FORMERS_LIMIT: Final = 1024
"""Maximum number of *formers* in a JOIN: the boot ids of the earlier processes whose data the node holds."""


class FrameRefused(Exception):
    """Raised to reply to a frame with REFUSED."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class JoinPostponed(Exception):
    """Raised to leave a JOIN unanswered. The node repeats it."""


def admit(roster: Roster, boot: int, request: Join) -> None:
    """Handle a request to become or remain a member. Raises `FrameRefused`, `JoinPostponed` or `Malformed`."""
    known = roster.members.get(boot)
    if known is not None and known.state == DEAD and request.lives:
        # The node has seen the map that lists it as dead. The proof was therefore wrong, and the node may hold the last
        # copy of a shard.
        roster.revive(boot)
        return
    if roster.is_retired(boot):
        raise FrameRefused(
            wire.WRONG_BOOT, f"boot {boot:016x} was proven dead or has left the cluster; restart the node"
        )
    joining = _member_from(boot, request)
    if known is not None:
        # Below cluster version 9, a node withdraws its disk while its WAL has failed (SAFETY 70).
        roster.declare_disk(boot, joining.disk, request.sent_ms or 0.0)
        return
    _retire_formers(roster, joining)
    if roster.formed and request.member:
        # Its peers would restart their streams to it at 1, and it would discard the new batches as duplicates.
        raise FrameRefused(wire.WRONG_BOOT, f"boot {boot:016x} is no longer a member of the cluster; restart the node")
    if not request.member:
        _check_reachable(roster, joining)
    _claim_endpoint(roster, joining)
    _claim_name(roster, joining)
    if len(roster.members) >= MEMBER_LIMIT:
        raise FrameRefused(wire.BAD_REQUEST, f"the cluster has reached its limit of {MEMBER_LIMIT} members")
    roster.add(joining)


def check_local(request: Join, local_stack: int | None) -> None:
    """Raise `FrameRefused` if the cluster is confined to the network stack `local_stack`, and the node is elsewhere."""
    if local_stack is not None and request.stack != local_stack:
        raise FrameRefused(
            wire.BAD_REQUEST,
            "this cluster was started with `zkv start --bind`, so all its nodes must be in one machine or container: "
            "run `zkv launch add` there, or start the manager with `zkv manager`",
        )


def _member_from(boot: int, request: Join) -> Member:
    """Return the member that a JOIN describes. Raises `FrameRefused` if the description is invalid."""
    name = request.name
    endpoint = request.endpoint
    zone = request.zone
    weight = request.weight
    host = request.host or ""
    if not BOOT_ID_LOW <= boot <= BOOT_ID_HIGH:
        raise FrameRefused(wire.BAD_REQUEST, f"invalid boot id: {boot}")
    if max(len(zone), len(host)) > ZONE_LIMIT:
        raise FrameRefused(wire.BAD_REQUEST, f"host or zone name is too long: the limit is {ZONE_LIMIT} characters")
    try:
        NodeConfig(name=name, advertise=endpoint, zone=zone, host=host, weight=weight)
    except SettingError as error:
        raise FrameRefused(wire.BAD_REQUEST, str(error)) from error
    formers = tuple(request.formers or ())
    if len(formers) > FORMERS_LIMIT:
        raise FrameRefused(wire.BAD_REQUEST, f"JOIN lists too many earlier boot ids: the limit is {FORMERS_LIMIT}")
    return Member(
        boot,
        name,
        endpoint,
        zone,
        float(weight),
        UP,
        owns_port=request.bound,
        stack=request.stack,
        disk=bool(request.disk),
        former_boots=formers,
        host=host,
    )


def _conflict(roster: Roster, joining: Member, other: Member, text: str) -> FrameRefused | JoinPostponed:
    """Probe the member that is in the way of a new node, and return the exception for its JOIN."""
    roster.probes.request(other)
    refused_ms = roster.refused_ms
    if joining.boot in refused_ms and not roster.was_heard_after(other.boot, refused_ms[joining.boot]):
        return JoinPostponed()  # the member may have exited since the last refusal
    refused_ms[joining.boot] = roster.awake_ms
    if len(refused_ms) > MEMBER_LIMIT:
        del refused_ms[next(iter(refused_ms))]
    return FrameRefused(wire.BAD_REQUEST, text)


def _retire_formers(roster: Roster, joining: Member) -> None:
    """Mark as dead the earlier processes whose data the joining node holds (SAFETY 36).

    The node has locked their data directory, so they have exited. A host can be cloned with its disks, however, so this
    raises `FrameRefused` if one of them still responds, or if another node has rejoined with the same data.
    """
    for other in roster.find("former", *joining.former_boots):
        if other.state != UP:
            continue
        if other.boot in joining.former_boots:
            continue  # a predecessor of the joining node, which the next loop examines
        if not set(other.former_boots).isdisjoint(joining.former_boots):
            raise _conflict(roster, joining, other, f"{label(other)} has already rejoined with the same data")
    formers = [roster.members[boot] for boot in joining.former_boots if boot in roster.members]
    for former in formers:
        if former.state == DEAD:
            continue
        if _is_still_running(roster, former):
            text = f"this node has the data of {label(former)}, which is still responding"
            raise _conflict(roster, joining, former, text)
        roster.mark_dead(former.boot, f"a new process, {joining.boot:016x}, has opened its data directory")


def _is_still_running(roster: Roster, former: Member) -> bool:
    """Return whether the process whose data a joining node holds responds, so that the data may be a clone."""
    return roster.is_responsive(former.boot)


def _check_reachable(roster: Roster, joining: Member) -> None:
    """Raise `FrameRefused` if loopback addresses would keep the new node and the members from reaching each other."""
    has_loopback_address = is_loopback(joining.endpoint)
    if not roster.find("loopback", not has_loopback_address):
        return  # all members have the same kind of address as the new node
    up = [member for member in roster.members.values() if member.state == UP]
    hidden = hidden_by_loopback([joining, *up])
    if joining.boot in hidden:
        raise FrameRefused(wire.BAD_REQUEST, f"this node advertises {joining.endpoint}, {ADVICE}")
    are_most_hidden = 2 * len(hidden) > len(up)
    if roster.formed and are_most_hidden:
        first = roster.members[min(hidden)]
        cause = f"{first.name} advertises {first.endpoint}, {ADVICE}"
        raise FrameRefused(wire.BAD_REQUEST, f"this node would be unable to reach the other members: {cause}")


def _claim_endpoint(roster: Roster, joining: Member) -> None:
    """Raise `FrameRefused` if a member responds at the new node's endpoint. Mark as dead any that lost its port."""
    for other in roster.find("endpoint", joining.endpoint):
        if other.state == DEAD:
            continue
        if roster.is_responsive(other.boot):
            # This JOIN may be older than the member at that endpoint, so it proves nothing until that member is silent.
            raise _conflict(roster, joining, other, f"{label(other)} is still responding at {other.endpoint}")
        if _has_taken_port(joining, other):
            roster.mark_dead(other.boot, f"a new process, {joining.boot:016x}, listens on its endpoint")


def _has_taken_port(joining: Member, other: Member) -> bool:
    """Return whether two processes with one endpoint have bound the very same port (SAFETY 32)."""
    if not (joining.owns_port and other.owns_port):
        return False  # the port may belong to a forwarder
    if other.stack == 0:
        return False  # its network stack is unknown
    return joining.stack == other.stack  # two hosts can have the same address


def _claim_name(roster: Roster, joining: Member) -> None:
    """Raise `FrameRefused` if a member with the new node's name responds. Before formation, remove a silent one."""
    for other in roster.find("name", joining.name):
        if other.state != UP:
            continue
        if roster.is_responsive(other.boot):
            text = f"the name {joining.name} is taken by the node at {other.endpoint}; choose another name"
            raise _conflict(roster, joining, other, text)
        if not roster.formed:
            roster.remove(other.boot)
