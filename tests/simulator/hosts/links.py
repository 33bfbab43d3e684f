"""Put the frames of a real `AsyncConnection` on the simulated network."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from tests.simulator.checks.in_step import CheckedClient
from tests.simulator.hosts.host import Host, current_host
from tests.simulator.processes import ClientProcess
from zkv.runtime.client.async_connection import AsyncConnection
from zkv.runtime.transport.diagnose import Diagnosis


class Endpoint(ClientProcess):
    """One connection of a host, as the network, the faults and the checks see it. It has the clock of its host."""

    def __init__(self, host: Host, connection: HostConnection) -> None:
        super().__init__(host.sim, f"{host.pid}.{len(host.link_pids)}", subscribed=False)
        self._host = host
        self._connection = connection
        self.rate = host.rate
        self.offset_ms = host.offset_ms
        self.born_ms = host.born_ms
        self.alive = host.alive
        host.sim.processes[self.pid] = self
        host.link_pids.append(self.pid)
        host.on_kill.append(self.kill)

    def step(self) -> None:
        """Tell the connection that something has arrived."""
        connection = self._connection
        for peer, why in self.probe_results:
            self._host.loop.call_soon(connection._on_probe_result, peer, Diagnosis(why))
        self.probe_results.clear()
        if self.inbox or self.broken or connection.links.direct.changes:
            self._host.loop.call_soon(connection._on_ready)

    def on_direct_changed(self, peer: int, is_up: bool) -> None:
        self._connection.links.direct.changes[peer] = is_up
        self.wake_in(0.0)

    def pause(self) -> None:
        self._host.pause()

    def resume(self) -> None:
        self._host.resume()


class SimLinks:
    """Takes the place of `Links`. The simulated cluster opens the connections and finds the leading manager."""

    manager_changed = False
    has_local_nodes = False
    wakeup = None

    def __init__(self, endpoint: Endpoint, managers: str) -> None:
        self._endpoint = endpoint
        self.managers = managers
        self.broken = endpoint.broken
        self.close = endpoint.kill
        self.direct = SimpleNamespace(changes={}, by_fd={}, leave_to_parent=self._ignore)
        self.poller = SimpleNamespace(
            poll=lambda _: endpoint.inbox or self.broken, has_unchecked=True, zmq_sockets=(), is_inherited=False
        )

    def _ignore(self, *_: object, **__: object) -> tuple[()]:
        return ()

    keep_only = unconnected = want_direct = apply_diagnosis = _ignore

    def is_open(self, address: int) -> bool:
        return True

    def is_connected(self, address: int) -> bool:
        return False  # this is asked only after a failed probe, and simulated probes fail only at dead processes

    def subscribe(self, endpoint: str) -> None:
        self._endpoint.subscribed = True

    def drain(self, events: object, frames: list[tuple[Any, bytes]]) -> None:
        frames += self._endpoint.drain()

    def send(self, address: int, frame: bytes) -> None:
        if self._endpoint.alive:
            current_host().sent += frame
            self._endpoint.sim.from_client(self._endpoint, address, frame)


class HostConnection(AsyncConnection):
    """The connection that an `AsyncClient` opens on a host."""

    core_class = CheckedClient

    def __init__(self, manager: str, **options: Any) -> None:
        self._endpoint = Endpoint(current_host(), self)
        super().__init__(manager, links=SimLinks(self._endpoint, manager), **options)
        self._endpoint.core = self._endpoint.stepped_core = self.core
        current_host().on_dispose.append(self._close_clients)

    def _map_sources(self) -> str:
        return self.links.managers

    def _start_probe(self, peer: int, endpoint: str) -> None:
        self._endpoint.sim.ports.probe_for_client(self._endpoint, peer)

    def _release_session(self, wait_ms: float) -> None:
        super()._release_session(0.0)  # no time passes within a step

    def _close_clients(self) -> None:
        for handle in list(self.handles):
            handle.leave()
