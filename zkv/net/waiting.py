"""Waits until a drain has ended, or a cluster has settled. Each generator polls the manager and yields what it saw, so
that the caller can show progress, and decides how long to go on. A poll that the manager misses is repeated, because
the work goes on while the manager is overloaded or restarts.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from zkv.errors import Unavailable
from zkv.net.admin import AdminLink, AdminRefused, retried

LOOK_S: Final = 0.1
"""Interval of polling."""


Processes = Callable[[], Iterable[Mapping[str, Any]]]
"""Returns the node processes that a launcher knows: `{"boot", "up", "heard"}` each. `heard`, where it is known: whether
the manager can hear it, so it is neither stopped nor cut off."""


def settling(link: AdminLink, processes: Processes, *, healthy: bool = False) -> Iterator[dict[str, Any]]:
    """Yield the cluster's status until the manager knows the state of all `processes`, and all shards are placed as
    well as possible; with `healthy` until it is healthy, too. The last status is the final one.

    Raises ManagerUnreachable if the manager stays silent (see `retried`).
    """
    while True:
        status = retried(link.status)
        yield status
        well = status["health"] == "healthy" or not healthy
        if well and _knows(status, processes()) and _is_at_rest(link, status):
            return
        time.sleep(LOOK_S)


def _knows(status: Mapping[str, Any], processes: Iterable[Mapping[str, Any]]) -> bool:
    """Whether the manager takes those processes to be up that it can hear, and no others."""
    states = {node["boot"]: node["state"] for node in status["nodes"]}
    for one in processes:
        state, heard = states.get(one["boot"]), one.get("heard") if one["up"] else False
        if state is None if heard is None else (state == "up") is not heard:
            return False
    return True


def _is_at_rest(link: AdminLink, status: Mapping[str, Any]) -> bool:
    if status["health"] in ("forming", "healing") or status["moving"]["shards"] or status["draining"]:
        return False
    if status["inactive_shards"] > status["lost_shards"]:
        return False
    # Nothing moves between two steps of a move either. (Checked last: in a large cluster the plan takes a while.)
    try:
        return bool(status["lost_shards"] or retried(link.plan)["balanced"])
    except AdminRefused:
        # The status may be out of date: a manager that was paused, or has restarted, can have no plan for a moment.
        if retried(link.status)["health"] == status["health"]:
            raise
        return False


def draining(link: AdminLink, name: str, boot: str | None = None) -> Iterator[int]:
    """Yield the number of copies that the draining node still holds, until it has left. `boot`: its boot id, which
    tells it from earlier and later processes with the same name.

    Raises Unavailable if it dies before it is empty, or its drain is cancelled; ManagerUnreachable if the manager stays
    silent (see `retried`).
    """
    left: int | None = None
    while True:
        nodes = retried(link.status)["nodes"]
        found = [one for one in nodes if one["name"] == name and boot in (None, one["boot"])]
        node = next((one for one in found if one["draining"]), None)
        if node is None:
            if found and found[0]["state"] == "up":
                raise Unavailable(f"{name} is not drained any more: its drain was taken back")
            # A drained node is removed before its process ends. One that is still listed has died as a member.
            if boot and found and found[0]["state"] == "dead" and left != 0:
                raise Unavailable(f"{name} died before it was empty: the others make new copies of what it held")
            return
        boot, left = node["boot"], node["primaries"] + node["backups"]
        yield left
        time.sleep(LOOK_S)
