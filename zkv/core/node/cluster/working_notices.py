"""Tell the manager that a node is still working, while a long step keeps it from sending heartbeats (SAFETY 31).

A request is executed in one step, however large it is, and a step cannot send anything before it ends. The runtime
therefore interrupts the node whenever it has used some processor time, and sends the WORKING that is due. A node that
is paused or blocked uses no processor time, so it falls silent at once. One that computes without end falls silent when
it has used `CPU_LIMIT_FACTOR * dead_ms`. That limit is in processor time, so that it does not depend on the machine's
load.
"""

from __future__ import annotations

from math import inf
from typing import Final

from zkv.core.protocol import wire
from zkv.core.protocol.messages import Working, encode
from zkv.core.settings import ClusterSettings

WORKING_VERSION: Final = 9
"""The cluster version from which the manager accepts WORKING."""
CPU_LIMIT_FACTOR: Final = 10
"""A node sends WORKING for at most this multiple of `dead_ms` in processor time after its last heartbeat."""
OVERDUE_FACTOR: Final = 1.5
"""A WORKING is due this multiple of `heartbeat_ms` after the last heartbeat or WORKING."""


class WorkingNotices:
    """Decides when a WORKING is due. `take` may interrupt a step, so it uses nothing that a step changes."""

    def __init__(self) -> None:
        self._heartbeat = b""
        self._interval_ms = inf
        self._due_ms = inf
        self._cpu_limit_ms = 0.0

    def on_heartbeat(
        self,
        frame: bytes,
        settings: ClusterSettings,
        cluster_version: int,
        now_ms: float,
        cpu_ms: float,
        slowdown: int = 1,
    ) -> None:
        """Record that the runtime is sending a heartbeat. `cpu_ms` is the processor time that the process has used."""
        self._due_ms = inf
        if cluster_version < WORKING_VERSION:
            return
        self._heartbeat = frame
        self._interval_ms = OVERDUE_FACTOR * slowdown * settings.heartbeat_ms
        self._cpu_limit_ms = cpu_ms + CPU_LIMIT_FACTOR * settings.dead_ms
        self._due_ms = now_ms + self._interval_ms

    def is_due(self, now_ms: float) -> bool:
        """Return whether a heartbeat is overdue."""
        return now_ms >= self._due_ms

    def take(self, now_ms: float, cpu_ms: float) -> bytes | None:
        """Return the WORKING to send now, if any."""
        if not self.is_due(now_ms) or self._is_stuck(cpu_ms):
            return None
        self._due_ms = now_ms + self._interval_ms
        header = wire.decode_header(self._heartbeat)
        return encode(Working(), header.cluster, header.sender, header.target, header.map_version)

    def _is_stuck(self, cpu_ms: float) -> bool:
        return cpu_ms > self._cpu_limit_ms
