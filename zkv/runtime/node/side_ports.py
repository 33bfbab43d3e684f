"""A node's connections to the manager's heartbeat port and map port.

A firewall may block these ports, so the node does not depend on them (SAFETY 31). While the first has no connection,
heartbeats take the link to the main port. While the second delivers nothing, the node's announcements say so, and the
manager repeats its broadcasts on that link (`zkv.core.manager.membership.blocked_ports`).
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

import zmq

from zkv.core.derived_timers import handshake_ms, manager_silence_ms
from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.cluster.working_notices import WorkingNotices
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import HEARTBEAT_PORT, MAP_PORT
from zkv.core.settings import ClusterSettings
from zkv.runtime import clock
from zkv.runtime.transport import sockets
from zkv.runtime.transport.links import Links, Socket
from zkv.runtime.transport.poller import has_frames

_SUBSCRIBES: Final = b"\1"


def _cpu_ms() -> float:
    return 1000 * time.process_time()


class SidePorts:
    """Follows the endpoints in a `ManagerLink`, and tells it which of them have no connection."""

    def __init__(self, links: Links, manager_link: ManagerLink) -> None:
        self._links = links
        self._manager_link = manager_link
        self._publisher: Socket | None = None
        self._working_notices = WorkingNotices()
        self._has_subscriber = False
        """Whether the manager receives what `_publisher` sends."""
        self._connecting: dict[str, object] = {}
        """By the name of a port, the value in the `ManagerLink` for which its socket was created."""
        self._unconnected_ms: dict[str, float] = {}
        """By the name of a port, since when its socket has had no connection although the main port has one."""

    def reconnect(self) -> None:
        """Make the next `update` replace both sockets, because the manager or its keys have changed."""
        self.close()
        self._connecting.clear()
        self._unconnected_ms.clear()

    def update(self) -> None:
        """Connect to the endpoints that the manager has named, if they have changed. Raises zmq.ZMQError."""
        link = self._manager_link
        connecting = self._connecting
        if link.heartbeat_endpoint and link.heartbeat_endpoint != connecting.get(HEARTBEAT_PORT):
            publisher = sockets.heartbeat_publisher(self._links.context)
            self._links.connect_to_manager_port(publisher, link.heartbeat_endpoint)
            self.close()
            self._publisher = publisher
            connecting[HEARTBEAT_PORT] = link.heartbeat_endpoint
        if link.map_endpoint and (link.map_endpoint, link.subscription) != connecting.get(MAP_PORT):
            self._links.subscribe(link.map_endpoint)
            connecting[MAP_PORT] = link.map_endpoint, link.subscription

    def send_heartbeat(
        self, frame: bytes, settings: ClusterSettings, cluster_version: int, slowdown: int, now_ms: float
    ) -> None:
        """Send a heartbeat on a connection that works, if there is one, and report the ports that have none."""
        self._working_notices.on_heartbeat(frame, settings, cluster_version, now_ms, _cpu_ms(), slowdown)
        self._links.find_leader(frame)
        unconnected = self._find_unconnected(now_ms - slowdown * manager_silence_ms(settings))
        if HEARTBEAT_PORT in unconnected:
            self._links.send(MANAGER, frame)
        elif self._publisher is not None:
            sockets.send(self._publisher, frame, sockets.NOW)
        self._manager_link.announcer.record_unconnected(unconnected)
        self._unconnected_ms = {port: self._unconnected_ms.get(port, now_ms) for port in unconnected}
        for port in unconnected:
            if now_ms - self._unconnected_ms[port] > handshake_ms(settings):
                self._unconnected_ms[port] = now_ms
                self._connecting.pop(port, None)  # ZeroMQ never retries a rejected handshake

    def send_working(self) -> None:
        """Send a WORKING if one is due. A signal handler calls this, so it leaves the state of the `Links` alone."""
        now_ms = clock.now_ms()
        if not self._working_notices.is_due(now_ms):
            return
        frame = self._working_notices.take(now_ms, _cpu_ms())
        if frame is not None and self._publisher is not None:
            with suppress(zmq.ZMQError):  # the main thread may be replacing the socket
                sockets.send(self._publisher, frame, sockets.NOW)

    def _find_unconnected(self, recent_ms: float) -> tuple[str, ...]:
        """Return the ports that have no connection, unless the whole manager is unreachable."""
        while self._publisher is not None and has_frames(self._publisher):
            self._has_subscriber = self._publisher.recv(sockets.NOW) == _SUBSCRIBES
        works = {HEARTBEAT_PORT: self._has_subscriber, MAP_PORT: self._links.broadcast_ms >= recent_ms}
        if all(works.values()) or not self._links.is_connected(MANAGER):
            return ()
        return tuple(port for port in works if not works[port])

    def close(self) -> None:
        """Close the socket for heartbeats. The subscription belongs to the `Links`."""
        if self._publisher is not None:
            self._publisher.close()
        self._publisher = None
        self._has_subscriber = False
