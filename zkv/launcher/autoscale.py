"""Adds and drains nodes as the manager advises: `zkv-launch start --autoscale MIN:MAX`.

To keep nodes from being added and drained in turn, the manager advises nothing between its thresholds
(`zkv.core.manager.admin.scaling_advice`). In addition, advice is followed only after it has lasted for some time, and each change is
followed by a pause, until the cluster has settled and its load figures are valid again.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.errors import LaunchError
from zkv.launcher.spec import Autoscale

if TYPE_CHECKING:
    from zkv.launcher.supervisor import Supervisor

__all__ = ["Autoscaler", "Change", "AutoscaleLoop"]

_MAX_POLL_S: Final = 2.0
_MIN_POLL_S: Final = 0.1
_POLLS_PER_HOLD: Final = 4
"""The manager is asked this often while advice has to last, if the interval is within the two limits above."""


class Change(NamedTuple):
    """A node is to be added or drained now."""

    drain: str | None
    """The node to be drained; None where one is to be added."""
    reason: str


class Autoscaler:
    """Decides when the manager's advice is followed. Times are seconds of a monotonic clock."""

    def __init__(self, bounds: Autoscale) -> None:
        self._bounds = bounds
        self.interval_s = min(_MAX_POLL_S, max(_MIN_POLL_S, bounds.hold_s / _POLLS_PER_HOLD))
        """Time between two questions to the manager."""
        self._advice = "none"
        self._since_s = 0.0
        self._last_reply_s = float("-inf")
        self._cooldown_until_s = float("-inf")

    def decide(self, reply: Mapping[str, Any], now_s: float) -> Change | None:
        """Take the manager's answer to "advise". Returns the change to make now, or None."""
        bounds, nodes = self._bounds, int(reply["figures"].get("nodes", 0))
        advice, why = str(reply["advice"]), str(reply["reason"])
        if 0 < nodes < bounds.low:
            advice, why = "add", f"there are fewer than {bounds.low} nodes"
        elif (advice == "add" and nodes >= bounds.high) or (advice == "drain" and nodes <= bounds.low):
            advice = "none"
        # After a gap in the answers the advice must last from the beginning: it may have changed in the gap.
        is_continuous = now_s - self._last_reply_s <= 3 * self.interval_s
        self._last_reply_s = now_s
        if advice != self._advice or not is_continuous:
            self._advice, self._since_s = advice, now_s
        if advice == "none" or now_s < self._cooldown_until_s or now_s - self._since_s < bounds.hold_s:
            return None
        self._cooldown_until_s = now_s + bounds.cooldown_s
        self._advice = "none"
        lasted = f"{why}, for {now_s - self._since_s:.3g} s"
        return Change(str(reply["node"]) if advice == "drain" else None, lasted)


class AutoscaleLoop:
    """Asks the manager for advice, and adds and drains nodes."""

    def __init__(self, bounds: Autoscale, supervisor: Supervisor) -> None:
        self._bounds = bounds
        self._supervisor = supervisor
        self._autoscaler = Autoscaler(bounds)

    def schedule_poll(self) -> None:
        """Ask the manager after one interval. Each answer calls this again."""
        self._supervisor.call_later(self._autoscaler.interval_s, self._poll)

    def _poll(self) -> None:
        self._supervisor.manager_link.request(
            lambda link: link.advise(), self._on_advice, lambda _: self.schedule_poll()
        )

    def _on_advice(self, reply: Mapping[str, Any]) -> None:
        change = self._autoscaler.decide(reply, time.monotonic())
        if change is not None:
            self._apply(change)
        self.schedule_poll()

    def _apply(self, change: Change) -> None:
        supervisor, name = self._supervisor, change.drain
        if name is None:
            try:
                (name,) = supervisor.nodes.add(1)
            except LaunchError as error:
                supervisor.announce(f"autoscale cannot add a node: {error}")
                return
            supervisor.announce(f"autoscale adds {name}: {change.reason} (at most {self._bounds.high} nodes)")
        else:
            supervisor.announce(f"autoscale drains {name}: {change.reason} (at least {self._bounds.low} nodes)")
            supervisor.manager_link.request(
                lambda link: link.drain(name),
                lambda _: None,
                lambda why: supervisor.announce(f"no drain of {name}: {why}"),
            )
