"""Adds and drains nodes on the manager's advice, for `zkv start --autoscale MIN:MAX`.

Three things prevent oscillation. The manager advises no change while the load is between its thresholds
(`zkv.core.manager.admin.scaling_advice`). Advice is followed only after it has persisted for a hold time. Each change
is followed by a cooldown, in which the cluster settles and its load figures become valid again.

Invariant: no decision is made while an added node is still starting. The manager does not count that node yet, so a
short cooldown would otherwise lead beyond the maximum.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from zkv.errors import LaunchError
from zkv.launcher.control.manager_link import ManagerRequests
from zkv.launcher.files.logfile import Announce
from zkv.launcher.nodes import Nodes
from zkv.launcher.spec import Autoscale

__all__ = ["Autoscaler", "ScalingDecision", "AutoscaleLoop"]

_MAX_POLL_S: Final = 2.0
_MIN_POLL_S: Final = 0.1
_POLLS_PER_HOLD: Final = 4
"""Number of polls during the hold time, unless the interval would be outside the two limits above."""


class ScalingDecision(NamedTuple):
    """A decision to add or drain a node."""

    drain: str | None
    """The node to drain, or None to add one."""
    reason: str


class Autoscaler:
    """Decides when to follow the manager's advice. Times are seconds of a monotonic clock."""

    def __init__(self, bounds: Autoscale) -> None:
        self._bounds = bounds
        self.interval_s = min(_MAX_POLL_S, max(_MIN_POLL_S, bounds.hold_s / _POLLS_PER_HOLD))
        """Interval between polls of the manager."""
        self._advice = "none"
        self._since_s = 0.0
        self._last_reply_s = float("-inf")
        self._cooldown_until_s = float("-inf")

    def decide(self, reply: Mapping[str, Any], now_s: float) -> ScalingDecision | None:
        """Process the manager's reply to "advise", and return the change to make now, if any."""
        bounds = self._bounds
        nodes = int(reply["figures"].get("nodes", 0))
        advice = str(reply["advice"])
        why = str(reply["reason"])
        would_exceed_maximum = advice == "add" and nodes >= bounds.high
        would_undercut_minimum = advice == "drain" and nodes <= bounds.low
        if 0 < nodes < bounds.low:
            advice = "add"
            why = f"there are fewer than {bounds.low} nodes"
        elif would_exceed_maximum or would_undercut_minimum:
            advice = "none"
        # A gap in the replies restarts the hold time, because the advice may have changed during the gap.
        is_continuous = now_s - self._last_reply_s <= 3 * self.interval_s
        self._last_reply_s = now_s
        if advice != self._advice or not is_continuous:
            self._advice = advice
            self._since_s = now_s
        if advice == "none":
            return None
        if now_s < self._cooldown_until_s:
            return None
        if now_s - self._since_s < bounds.hold_s:  # the advice has not persisted long enough
            return None
        self._cooldown_until_s = now_s + bounds.cooldown_s
        self._advice = "none"
        lasted = f"{why}, for {now_s - self._since_s:.3g} s"
        return ScalingDecision(str(reply["node"]) if advice == "drain" else None, lasted)


class AutoscaleLoop:
    """Polls the manager for advice, and applies the decisions of an `Autoscaler`."""

    def __init__(
        self,
        bounds: Autoscale,
        nodes: Nodes,
        manager_link: ManagerRequests,
        *,
        call_later: Callable[[float, Callable[[], None]], None],
        announce: Announce,
    ) -> None:
        self._bounds = bounds
        self._nodes = nodes
        self._manager_link = manager_link
        self._call_later = call_later
        self._announce = announce
        self._autoscaler = Autoscaler(bounds)
        self._starting: str | None = None
        """The node that was added last, until it has joined the cluster or exited for good."""

    def schedule_poll(self) -> None:
        """Poll the manager after one interval. Each reply schedules the next poll."""
        self._call_later(self._autoscaler.interval_s, self._poll)

    def _poll(self) -> None:
        if self._starting is None:
            self._manager_link.request(lambda link: link.advise(), self._on_advice, lambda _: self.schedule_poll())
        else:
            self._manager_link.request(lambda link: link.status(), self._on_status, lambda _: self.schedule_poll())

    def _on_status(self, status: Mapping[str, Any]) -> None:
        joined = {node["boot"] for node in status["nodes"]}
        unjoined = (row for row in self._nodes.rows() if row["name"] == self._starting and row["boot"] not in joined)
        if not any(row["state"] in ("up", "respawning") for row in unjoined):
            self._starting = None
        self.schedule_poll()

    def _on_advice(self, reply: Mapping[str, Any]) -> None:
        change = self._autoscaler.decide(reply, time.monotonic())
        if change is not None:
            self._apply(change)
        self.schedule_poll()

    def _apply(self, change: ScalingDecision) -> None:
        name = change.drain
        if name is None:
            try:
                (name,) = self._nodes.add(1)
            except LaunchError as error:
                self._announce(f"autoscale cannot add a node: {error}", logging.WARNING)
                return
            self._starting = name
            self._announce(f"autoscale adds {name}: {change.reason} (at most {self._bounds.high} nodes)", logging.INFO)
        else:
            self._announce(
                f"autoscale drains {name}: {change.reason} (at least {self._bounds.low} nodes)", logging.INFO
            )
            self._manager_link.request(
                lambda link: link.drain(name),
                lambda _: None,
                lambda why: self._announce(f"cannot drain {name}: {why}", logging.WARNING),
            )
