"""The outgoing connections of one process, by peer address.

A core names its peers by address: a member's boot id, the manager, or an opaque route. `Links` has one DEALER socket
for each member and one for the manager. ZeroMQ rejects frames for a socket that is still connecting (IMMEDIATE is set),
so they wait in a small, bounded outbox and are sent as soon as the connection is up. Each frame names the boot id of
its recipient, so a restarted node rejects frames that were meant for its predecessor.

A core knows only one manager. If there are several, temporary *candidate* links with negative addresses ask each of
them for the leader (`zkv.core.mapsync.leader_discovery`). The leader's candidate link then becomes the manager link.
Candidate links may also lead to nodes, whose introductions reach the core as frames from `MANAGER`.

A link to a host name connects to one IP address, its *target* (`zkv.runtime.transport.address_selection`), and has no
target until the lookup finishes. When the addresses of a name change, a pipe in the poller becomes readable, and
`drain` reconnects the affected links.

A link to a node may also have a direct connection (`zkv.runtime.transport.direct_links`).
"""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import zmq

from zkv.core.backoff import doubled
from zkv.core.client.pending_peers import Denial
from zkv.core.derived_timers import HANDSHAKE_MAX_MS, HANDSHAKE_MS
from zkv.core.limits import STEP_BYTES, STEP_FRAMES
from zkv.core.mapsync.leader_discovery import LeaderDiscovery
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address, DirectPeer
from zkv.core.settings import join_endpoint, managers_in, split_endpoint
from zkv.core.transport.direct import DIRECT_WAIT_MS
from zkv.errors import SettingError
from zkv.runtime.clock import now_ms
from zkv.runtime.transport import address_selection, resolver, sockets
from zkv.runtime.transport.direct_links import DirectLinks
from zkv.runtime.transport.poller import BROKEN, READABLE, WRITABLE, Poller, has_frames

if TYPE_CHECKING:
    from zkv.runtime.transport.diagnose import Diagnosis
    from zkv.runtime.transport.secret import CurveKeys, Keyring

Context = zmq.Context[zmq.Socket[bytes]]
Socket = zmq.Socket[bytes]

FAST_PATH_WAIT_MS: Final = int(DIRECT_WAIT_MS)
"""How long `send_and_wait` waits for the reply."""
STALLED_AFTER_PROBES: Final = 4
"""A link that is still unconnected after this many successful probe handshakes is stuck, and is replaced."""
SEARCH_MS: Final = 50.0
"""If a link to a host name has no connection after this time, the name is resolved again and its addresses probed."""
SEARCH_AGAIN_MS: Final = 500.0
OUTBOX_FRAMES: Final = 256
OUTBOX_BYTES: Final = 16 * 1024 * 1024
COALESCED_KINDS: Final = frozenset(
    (wire.HELLO, wire.LEASE, wire.CACHE_LEASE, wire.READ_LEASE, wire.MAP_PULL, wire.LEADER_PULL, wire.HEARTBEAT)
)
"""Requests that the core repeats until it gets a reply. Only the newest of each kind stays in an outbox, because older
ones would fill it and get their replies too late to be useful.
"""
_DIRECT_PORT: Final = bytes((wire.DIRECT_PORT,))


class _Link:
    """A DEALER socket, and the frames that are queued until it connects."""

    __slots__ = (
        "bytes",
        "endpoint",
        "keys",
        "outbox",
        "search_ms",
        "socket",
        "successful_probes",
        "target",
        "was_unreachable",
    )

    def __init__(self, socket: Socket, endpoint: str, target: str | None, keys: CurveKeys | None) -> None:
        self.keys = keys
        self.target = target
        """The endpoint, with an IP address, that the socket connects to. None while the host name is unresolved."""
        self.search_ms = None if target == endpoint else now_ms() + SEARCH_MS
        """When the next search for a working address may start. None if the endpoint's host is an IP address."""
        self.successful_probes = 0
        """Number of probe handshakes that have succeeded while this link had no connection."""
        self.was_unreachable = False
        """Whether the last probe found the peer unreachable."""
        self.socket = socket
        self.endpoint = endpoint
        self.outbox: deque[bytes] = deque()
        self.bytes = 0


class Links:
    """All DEALER sockets of one process, and its subscription to the shard map.

    With `detect_breaks`, broken connections are reported in `broken`. `is_member` is as for `LeaderDiscovery`.
    """

    def __init__(
        self,
        context: Context,
        manager: str,
        keyring: Keyring | None = None,
        *,
        detect_breaks: bool = False,
        is_member: bool = True,
    ) -> None:
        self.keyring = keyring
        self.context = context
        self.leaders = LeaderDiscovery(managers_in(manager), is_member=is_member)
        self.manager_changed = False
        """Whether the manager link now leads to a different manager. The event loop informs its core and resets
        this.
        """
        self._candidates: dict[str, int] = {}
        """The negative address of each candidate link, by endpoint."""
        self._candidates_until_ms = 0.0
        self._candidate_ms = HANDSHAKE_MS
        """An unconnected candidate link is replaced after this time, because ZeroMQ never retries a rejected handshake.
        The time doubles during a search, so that a slow handshake can finish.
        """
        self._detect_breaks = detect_breaks
        self.poller = Poller()
        self.direct = DirectLinks(self.poller, encrypted=keyring is not None)
        self._links: dict[int, _Link] = {}
        self._addresses: dict[Socket, int] = {}
        self._subscriber: Socket | None = None
        self.broadcast_ms = float("-inf")
        """When the current subscription last delivered a frame."""
        self.broken: list[int] = []
        """Peers whose connections the last `drain` found broken."""
        self.wakeup: resolver.Wakeup | None = None
        """A pipe that is readable when addresses have changed. It is created with the first link to a host name."""
        self._manager_host: str | None = None
        """The IP address that was used to connect to the manager's heartbeat and map ports."""
        self.has_local_nodes = False
        """Whether the nodes share the manager's addresses (`LOCAL_NODES`). The owner sets this before `open`."""
        self.open(MANAGER, self.leaders.current)

    def endpoint_for(self, advertised: str) -> str:
        """Return the endpoint at which this process reaches a node that advertises the given one."""
        if not self.has_local_nodes:
            return advertised
        try:
            return join_endpoint(split_endpoint(self.leaders.current)[0], split_endpoint(advertised)[1])
        except SettingError:
            return advertised  # `connect` rejects an invalid endpoint

    def open(self, address: int, endpoint: str) -> None:
        """Connect to a peer, given the endpoint that it advertises. Raises zmq.ZMQError for an invalid endpoint."""
        if address != MANAGER:
            endpoint = self.endpoint_for(endpoint)
        known = self._links.get(address)
        if known is None or known.endpoint != endpoint:
            keys = self.keyring.candidates()[0] if self.keyring else None
            self._open(address, endpoint, keys)

    def _open(self, address: int, endpoint: str, keys: CurveKeys | None, *, refresh: bool = True) -> None:
        name = address_selection.name_in(endpoint)
        if name is not None:
            self._watch_names()  # before the addresses are read, so that no change is missed
            if refresh:
                resolver.refresh(name)
        # The manager's first address decides which cluster a client uses, so wait briefly for a fresh lookup.
        is_first = address == MANAGER and (MANAGER not in self._links or self._links[MANAGER].target is None)
        if is_first and address_selection.is_pending(endpoint):
            target = None
        else:
            target = next(iter(address_selection.targets(endpoint)), None)
        socket = sockets.dealer(self.context)
        if target is not None:
            try:
                sockets.connect(socket, target, keys)
            except zmq.ZMQError:
                socket.close()
                raise
            if address == MANAGER and self._manager_host not in (None, split_endpoint(target)[0]):
                self.manager_changed = True
                self._manager_host = None
        self.close_link(address)
        self._links[address] = _Link(socket, endpoint, target, keys)
        self._addresses[socket] = address
        self.poller.register(socket, paired=self._detect_breaks)

    def _watch_names(self) -> None:
        if self.wakeup is None:
            try:
                wakeup = resolver.Wakeup()
            except OSError as error:
                raise zmq.ZMQError(error.errno) from error
            self.poller.register(wakeup.fd)
            self.wakeup = wakeup

    def apply_diagnosis(self, address: int, diagnosis: Diagnosis) -> bool:
        """Act on the result of a probe, and return whether the link was reconnected. Raises zmq.ZMQError.

        The link is reconnected if the peer is reachable again or accepts different CURVE keys. ZeroMQ would reconnect
        only after its backoff, and never after a rejected handshake.
        """
        link = self._links.get(address)
        if link is None:
            return False
        was_unreachable = link.was_unreachable
        link.was_unreachable = diagnosis.why is not None
        if self._is_connected(link):
            return False
        if link.was_unreachable:
            if isinstance(diagnosis.why, Denial) and link.target is not None:
                with suppress(zmq.ZMQError):
                    sockets.disconnect(link.socket, link.target)  # otherwise ZeroMQ retries ten times a second
            return False
        if diagnosis.keys is not None:
            link.successful_probes += 1
        is_outdated = diagnosis.keys not in (None, link.keys) or self._has_wrong_target(link)
        if not (was_unreachable or is_outdated or link.successful_probes >= STALLED_AFTER_PROBES):
            return False  # it may still be connecting, on a slow network
        self._reopen(address, link, diagnosis.keys or link.keys)
        return True

    def _reopen(self, address: int, link: _Link, keys: CurveKeys | None) -> None:
        """Replace a link, keeping its queued frames. Raises zmq.ZMQError."""
        self._open(address, link.endpoint, keys, refresh=False)
        for frame in link.outbox:
            self.send(address, frame)

    def refresh_addresses(self) -> None:
        """Search for a working address for each unconnected link to a host name.

        `send` does this for its own link, so only a caller that waits without sending needs to call it.
        """
        if self.wakeup is not None:
            for link in self._links.values():
                self._search(link)

    def _search(self, link: _Link) -> None:
        if link.search_ms is None:  # its endpoint has an IP address
            return
        time_ms = now_ms()
        if time_ms < link.search_ms or self._is_connected(link):
            return
        link.search_ms = time_ms + SEARCH_AGAIN_MS
        address_selection.search(link.endpoint)
        if self.wakeup is not None and self._has_wrong_target(link):
            self.wakeup.set()

    def _has_wrong_target(self, link: _Link) -> bool:
        """Return whether a link should switch to another address.

        A connected link switches only if its name no longer resolves to its target, which may now belong to another
        process.
        """
        if link.search_ms is None:  # its endpoint has an IP address
            return False
        targets = address_selection.targets(link.endpoint)
        if not targets or link.target == targets[0]:
            return False
        if link.target is None:
            return not address_selection.is_pending(link.endpoint)
        return link.target not in targets or not self._is_connected(link)

    def _retarget(self, wakeup: resolver.Wakeup) -> None:
        wakeup.clear()
        for address in list(self._links):
            link = self._links[address]
            if self._has_wrong_target(link):
                if self._is_connected(link) and address >= MANAGER and self._detect_breaks:
                    self.broken.append(address)
                with suppress(zmq.ZMQError):  # no descriptors are left: `_search` tries again
                    self._reopen(address, link, link.keys)

    def unconnected(self) -> list[tuple[int, str]]:
        """Return (address, endpoint) for each link that has no connection."""
        found = [
            (peer, link.endpoint) for peer, link in self._links.items() if peer > 0 and not self._is_connected(link)
        ]
        managers = self.leaders.managers
        links = [link for address, link in self._links.items() if address <= MANAGER and link.endpoint in managers]
        if not any(self._is_connected(link) for link in links):
            found.append((MANAGER, self.managers))
        return found

    @property
    def managers(self) -> str:
        """The endpoints of all known managers, separated by commas."""
        return ",".join(self.leaders.managers)

    def find_leader(self, sent: bytes | None = None) -> None:
        """Ask the managers for the leader, if a search is due. `sent` is a frame that is being sent to the manager."""
        time_ms = now_ms()
        requests = self.leaders.requests(time_ms, sent)
        if not requests:
            return
        keys = self.keyring.candidates()[0] if self.keyring else None
        renews = time_ms >= self._candidates_until_ms
        if renews:
            self._candidates_until_ms = time_ms + self._candidate_ms
            self._candidate_ms = doubled(self._candidate_ms, HANDSHAKE_MAX_MS)
        for endpoint, request in requests:
            is_current = endpoint == self.leaders.current
            if is_current:
                address = MANAGER
            else:
                address = self._candidates.setdefault(endpoint, -1 - len(self._candidates))
            link = self._links.get(address)
            if link is None:
                must_open = True
            else:
                is_expired = renews and not is_current
                is_outdated = link.keys != keys or is_expired
                must_open = link.endpoint != endpoint or (is_outdated and not self._is_connected(link))
            if must_open:
                with suppress(zmq.ZMQError):
                    self._open(address, endpoint, keys)
            self.send(address, request)

    def _receive_from_managers(self, arrived: list[tuple[Address, bytes]], frames: list[tuple[Address, bytes]]) -> None:
        """Pass the managers' frames through leader discovery, add those for the core to `frames`, and follow the
        leader.
        """
        leaders = self.leaders
        former = self.leaders.current
        time_ms = now_ms()
        endpoints: dict[Address, str] = {address: endpoint for endpoint, address in self._candidates.items()}
        if PUBLISH in dict(arrived):
            self.broadcast_ms = time_ms
        known = len(leaders.known)
        frames += [
            (PUBLISH if source == PUBLISH else MANAGER, frame)
            for source, frame in arrived
            if leaders.receive(endpoints.get(source, former), frame, time_ms)
        ]
        if len(leaders.known) > known:
            for name in filter(None, map(address_selection.name_in, leaders.known)):
                resolver.refresh(name)  # resolve now, because DNS may be down when the leader fails
        if leaders.current != former:
            self.unsubscribe()
            self._switch_manager_link()
            self.manager_changed = True
            self._manager_host = None
        if not leaders.is_searching(time_ms):
            self._candidates_until_ms = 0.0
            self._candidate_ms = HANDSHAKE_MS
            while self._candidates:
                self.close_link(self._candidates.popitem()[1])
        elif len(leaders.known) > known:
            self.find_leader()

    def _switch_manager_link(self) -> None:
        """Make the link to the current manager the manager link. It has none yet if a node has just named it."""
        current = self.leaders.current
        candidate = self._candidates.get(current)
        if candidate is None or candidate not in self._links:
            with suppress(zmq.ZMQError):  # the old link remains, and the search goes on
                self.open(MANAGER, current)
            return
        self.close_link(MANAGER)
        link = self._links.pop(candidate)
        self._links[MANAGER] = link
        self._addresses[link.socket] = MANAGER

    def _is_connected(self, link: _Link) -> bool:
        self.poller.mark_used(link.socket)
        return bool(zmq.zmq_poll([(link.socket, WRITABLE)], 0))

    def is_connected(self, address: int) -> bool:
        """Return whether the link to `address` has completed its handshake."""
        return address in self._links and self._is_connected(self._links[address])

    def is_open(self, address: int) -> bool:
        """Return whether there is a link to `address`."""
        return address in self._links

    def keep_only(self, members: set[int]) -> None:
        """Close the links to nodes that are not in `members`."""
        for address in [address for address in self._links if address > MANAGER and address not in members]:
            self.close_link(address)

    def drop_queued(self, chosen: Callable[[int], bool]) -> None:
        """Drop the queued frames of each link for whose address `chosen` returns True."""
        for address, link in self._links.items():
            if chosen(address):
                link.outbox.clear()
                link.bytes = 0

    def close_link(self, address: int) -> None:
        """Close one link. Its queued frames are lost, as on any broken connection."""
        self.direct.forget(address)
        link = self._links.pop(address, None)
        if link is not None:
            self.poller.unregister(link.socket)
            self._addresses.pop(link.socket, None)
            link.socket.close()

    def connect_to_manager_port(self, socket: Socket, endpoint: str) -> None:
        """Connect a socket to another port of the manager, using the IP address and CURVE keys of the manager link.

        Only the port of `endpoint` is used, because a manager that binds a wildcard or is behind port forwarding does
        not know the address at which this process reaches it. On failure, closes the socket and raises zmq.ZMQError.
        """
        link = self._links[MANAGER]
        try:
            if link.target is None:
                raise zmq.ZMQError(errno.EHOSTUNREACH)
            self._manager_host = split_endpoint(link.target)[0]
            with suppress(SettingError):  # `connect` rejects an invalid endpoint
                endpoint = join_endpoint(self._manager_host, split_endpoint(endpoint)[1])
            sockets.connect(socket, endpoint, link.keys)
        except zmq.ZMQError:
            socket.close()
            raise

    def subscribe(self, endpoint: str) -> None:
        """Subscribe to the manager's broadcasts at `endpoint`, on a new socket. Raises zmq.ZMQError."""
        subscriber = sockets.subscriber(self.context)
        self.connect_to_manager_port(subscriber, endpoint)
        self.unsubscribe()
        self._subscriber = subscriber
        self._addresses[self._subscriber] = PUBLISH
        self.poller.register(self._subscriber)

    def unsubscribe(self) -> None:
        """Close the subscription, if there is one."""
        if self._subscriber is not None:
            self.poller.unregister(self._subscriber)
            self._addresses.pop(self._subscriber, None)
            self._subscriber.close()
            self._subscriber = None
            self.broadcast_ms = float("-inf")

    def send(self, address: int, frame: bytes) -> None:
        """Send a frame, or queue it until the link is connected.

        The frame is silently dropped if there is no link to `address` or its outbox is full. So is a request whose
        direct connection is broken, because the core must repeat the earlier ones first (SAFETY 24).
        """
        if type(address) is DirectPeer:
            if self.direct.send(address, frame) or frame[wire.KIND_OFFSET] == wire.REQUEST:
                return
        elif address == MANAGER:
            self.find_leader(frame)
        elif self.direct.ready and frame[wire.KIND_OFFSET] in (wire.REQUEST, wire.BATCH):
            self.direct.close_if_stalled(address)
        link = self._links.get(address)
        if link is None:
            return
        self.poller.mark_used(link.socket)
        if not link.outbox:
            try:
                sockets.send(link.socket, frame, sockets.NOW)
                return
            except zmq.Again:
                self.poller.modify(link.socket, READABLE | WRITABLE)
        if frame[wire.KIND_OFFSET] in COALESCED_KINDS:
            self._drop_older(link, frame[wire.KIND_OFFSET])
        if len(link.outbox) < OUTBOX_FRAMES and link.bytes < OUTBOX_BYTES:
            link.outbox.append(frame)
            link.bytes += len(frame)
        self._search(link)

    def want_direct(self, address: int, frame: bytes) -> None:
        """Record that a frame for the DEALER was small enough for a direct connection, and start one if that is due."""
        link = self._links.get(address)
        is_possible = address > PUBLISH and link is not None and not link.outbox
        if not is_possible:
            return
        request = self.direct.port_request(address, frame)
        if request is not None:
            self.send(address, request)

    def _connect_direct(self, address: int, reply: bytes) -> None:
        target = self._links[address].target
        if target is not None:
            self.direct.connect(address, split_endpoint(target)[0], reply)

    def send_and_wait(self, address: int, frame: bytes) -> bytes | None:
        """Send a frame, and wait briefly for the next frame from that peer. Return that frame, or None if none
        arrives.
        """
        direct = self.direct.ready.get(address) if type(address) is DirectPeer else None
        if direct is not None:
            direct.owes_reply = True
            if direct.send(frame):
                if not direct.wait(FAST_PATH_WAIT_MS):
                    return None
                arrived = direct.read()
                if arrived is not None:
                    # Any earlier frame is the reply to a request that has been answered on the DEALER.
                    direct.owes_reply = not (arrived and arrived[-1].startswith(wire.MAGIC))
                    return arrived[-1] if arrived else None
            self.direct.close(address)
            return None  # the core repeats the request when it learns of this
        self.want_direct(address, frame)
        link = self._links.get(address)
        if link is None or link.outbox:
            self.send(address, frame)
            return None
        socket = link.socket
        try:
            sockets.send(socket, frame, sockets.NOW)
        except zmq.Again:
            self.send(address, frame)  # queues the frame
            return None
        if not self.poller.wait_for(socket, FAST_PATH_WAIT_MS):
            return None
        try:
            reply: bytes = socket.recv(sockets.NOW)
        except zmq.Again:
            return None  # the notification was not about a frame
        if reply[wire.KIND_SLICE] == _DIRECT_PORT:
            self._connect_direct(address, reply)
            return None
        return reply

    def _drop_older(self, link: _Link, kind: int) -> None:
        for index, frame in enumerate(link.outbox):
            if frame[wire.KIND_OFFSET] == kind:
                link.bytes -= len(frame)
                del link.outbox[index]
                return

    def _flush(self, link: _Link) -> None:
        while link.outbox:
            try:
                sockets.send(link.socket, link.outbox[0], sockets.NOW)
            except zmq.Again:
                return
            link.bytes -= len(link.outbox.popleft())
        self.poller.modify(link.socket, READABLE)

    def drain(self, events: list[tuple[Any, int]], frames: list[tuple[Address, bytes]]) -> None:
        """Handle the poll `events` of the links: flush outboxes, and append the received (address, frame) to
        `frames`.
        """
        self.broken.clear()
        from_managers: list[tuple[Address, bytes]] = []
        changed = None
        for socket, event in events:
            address = self._addresses.get(socket)
            if address is None:
                if self.wakeup is not None and socket == self.wakeup.fd:
                    changed = self.wakeup
                    continue
                direct = self.direct.by_fd.get(socket)
                if direct is not None:
                    self.direct.receive(direct, frames)
                continue
            if event & BROKEN and address >= MANAGER:
                self.broken.append(address)
            if event & WRITABLE:
                self._flush(self._links[address])
            if event & READABLE:
                receive = socket.recv
                left_bytes = STEP_BYTES
                into = frames if address > PUBLISH else from_managers
                try:
                    for taken in range(STEP_FRAMES):
                        frame = receive(sockets.NOW)
                        if frame[wire.KIND_SLICE] == _DIRECT_PORT and address > PUBLISH:
                            self._connect_direct(address, frame)
                        else:
                            into.append((address, frame))
                        left_bytes -= len(frame)
                        if left_bytes <= 0:
                            break
                        if taken == 0 and not has_frames(socket):  # cheaper than a failed receive
                            break
                except zmq.Again:
                    pass
        if from_managers:
            self._receive_from_managers(from_managers, frames)
        if changed is not None:
            self._retarget(changed)

    def close(self) -> None:
        """Close every socket."""
        self.unsubscribe()
        for address in list(self._links):
            self.close_link(address)
        wakeup = self.wakeup
        self.wakeup = None
        if wakeup is not None:
            self.poller.unregister(wakeup.fd)
