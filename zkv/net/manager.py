"""The manager's host: runs the core, `Manager`, with sockets, a clock and a file. One thread, one loop.

Each turn receives all frames, *then* reads the clock, steps the core, and carries out the effects in their order: a
change is on disk before a frame that shows it is sent (SAFETY 1, 11, 31). If the disk fails, the manager stops managing
at once, before it tells anyone of a change that is not stored. It starts again from the state on disk once it can
write.
"""

from __future__ import annotations

import logging
import os
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import zmq

from zkv.core.limits import HEARTBEAT_BYTES, MANAGER_FRAMES
from zkv.core.manager.effects import Effect, Event, Persist, Probe, Publish, Send
from zkv.core.manager.manager import Manager
from zkv.core.settings import BOOT_ID_HIGH, BOOT_ID_LOW, ManagerConfig, split_endpoint
from zkv.errors import SettingError
from zkv.net import sockets
from zkv.net.clock import now_ms
from zkv.net.descriptors import raise_limit
from zkv.net.gate import Gate
from zkv.net.layoutfile import LayoutFile
from zkv.net.lifeline import parent_is_gone
from zkv.net.probes import Probes
from zkv.net.signals import Termination
from zkv.net.state import Damaged, FileState, MemoryState, State, Unwritable
from zkv.net.stranded import explain

logger = logging.getLogger("zkv.manager")

STRANDED_S: Final = 1.0
STRANDED_MAX_S: Final = 8.0
"""How long a manager that cannot write waits before it tries again; doubled each time."""
DRAIN_LIMIT: Final = 20_000
"""Most frames taken from one socket in a turn. All that wait after a long pause should fit in."""


def run(config: ManagerConfig) -> None:
    """Run a manager until SIGTERM or SIGINT.

    Raises SettingError if the port is taken, or the state directory in use; ZkvError if the state cannot be
    written, and no cluster depends on it yet.
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    raise_limit()
    with Termination() as termination:
        pause_s = STRANDED_S
        while not termination.asked and not parent_is_gone():
            host: _Host | None = None
            try:
                host = _Host(config)
                config = replace(config, bind=host.endpoint, ready_fd=None)
                host.serve(termination)
            except Unwritable as error:
                if not error.known:
                    raise
                trouble = str(error)
            else:
                return
            finally:
                if host is not None:
                    host.close()
            logger.error("%s: nothing of the cluster changes until there is room", trouble)
            why = f"{trouble}: make room there; until then nodes serve without it"
            explain(config, why, termination, pause_s)
            pause_s = min(2 * pause_s, STRANDED_MAX_S)


class _Host:
    """Sockets and state of one manager process."""

    def __init__(self, config: ManagerConfig) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._gate = Gate(self._context, config)
        self._state: State | None = None
        self._probes = Probes()
        try:
            self._open(config)
        except BaseException:
            self.close()
            raise

    def _open(self, config: ManagerConfig) -> None:
        self._router = sockets.manager_router(self._context)
        self._heartbeats = sockets.subscriber(self._context, HEARTBEAT_BYTES)
        self._maps = sockets.publisher(self._context, zmq.XPUB)
        # The port comes first: it gives the clearest error to an operator who starts a second manager by mistake.
        self.endpoint = endpoint = _bind_router(self._gate, self._router, config.bind, config.listen_fd)
        self._state = _file_state(config.state_dir) if config.state_dir else MemoryState()
        host = endpoint[: endpoint.rindex(":")]
        # The ports of the last start, if they are free: then the nodes' sockets reconnect by themselves.
        heartbeat_port, map_port = self._state.ports() or (0, 0)
        heartbeat_endpoint = _bind(partial(self._gate.bind, self._heartbeats, for_clients=False), host, heartbeat_port)
        map_endpoint = _bind(partial(self._gate.bind, self._maps), host, map_port)
        ports = split_endpoint(heartbeat_endpoint)[1], split_endpoint(map_endpoint)[1]
        self._state.keep_ports(*ports)
        stored = self._state.load()
        if stored is not None and config.amend:
            self._state.amend(stored.settings.amended(config.cluster))
            stored = self._state.load()
        self._file = LayoutFile(config.shard_map) if config.shard_map else None
        settings = config.cluster
        if self._file is not None and stored is None:
            settings = self._file.settings(settings)
        boot, cluster = _random_id(), _random_id()
        self._manager = Manager(
            settings,
            boot,
            heartbeat_endpoint,
            map_endpoint,
            stored,
            cluster,
            now_ms(),
            config.shard_map,
            founding=config.founding,
        )
        known = f"map {stored.map.version} of cluster {stored.cluster:016x}" if stored else "no cluster yet"
        logger.info("the manager (boot %016x) listens on %s, with %s", boot, endpoint, known)
        if config.ready_fd is not None:
            with os.fdopen(config.ready_fd, "w") as ready:
                ready.write(endpoint + "\n")

    def serve(self, termination: Termination) -> None:
        """Take turns until a signal comes."""
        manager, gate = self._manager, self._gate
        now = now_ms()
        while not termination.asked and not parent_is_gone():
            timeout_ms = (
                0.0 if self._probes.waiting else max(0.0, min(manager.next_wake_ms, gate.connections.due_ms) - now)
            )
            ready = self._wait(termination.fd, timeout_ms)
            frames: list[tuple[bytes, bytes]] = []
            gate.admit()
            gate.intake.routed(self._router, frames, DRAIN_LIMIT, MANAGER_FRAMES)
            gate.intake.published(self._heartbeats, frames, DRAIN_LIMIT)
            gate.intake.subscriptions(self._maps)
            now = now_ms()
            gate.tend(manager.rejections, now)
            manager.secrets = gate.fingerprint
            layout = self._file.changed(now) if self._file is not None else None
            if self._file is not None:
                manager.placement.trouble = self._file.trouble
            probes = self._probes.collect(now, ready)
            self._execute(manager.step(frames, now, probes, time.time_ns() // 1_000_000, layout), now)
        logger.info("the manager stops")

    def _wait(self, signal_fd: int, timeout_ms: float) -> set[int]:
        """Wait until anything is ready; returns the plain descriptors that are."""
        poller = zmq.Poller()
        poller.register(self._router, zmq.POLLIN)
        poller.register(self._gate.asking, zmq.POLLIN)
        poller.register(self._maps, zmq.POLLIN)
        if not self._manager.rest.resting:  # at rest, heartbeats can wait until the next beacon is due
            poller.register(self._heartbeats, zmq.POLLIN)
        poller.register(signal_fd, zmq.POLLIN)
        for attempt in self._probes.sockets():
            poller.register(attempt.fileno(), zmq.POLLOUT)
        # Rounded up: waking a fraction early would spin.
        return {ready for ready, _ in poller.poll(int(timeout_ms) + 1 if timeout_ms else 0) if isinstance(ready, int)}

    def _execute(self, effects: Sequence[Effect], now: float) -> None:
        """Carry out the effects in order; consecutive events are stored in one transaction."""
        events: list[Event] = []
        for effect in effects:
            if isinstance(effect, Event):
                logger.info("%s", effect.text)
                events.append(effect)
                continue
            self._record(events)
            self._carry_out(effect, now)
        self._record(events)

    def _record(self, events: list[Event]) -> None:
        if events:
            assert self._state is not None
            self._state.record(events)
            events.clear()

    def _carry_out(self, effect: Effect, now: float) -> None:
        match effect:
            case Send(route, frame):
                try:
                    sockets.answer(self._router, route, frame)
                except zmq.ZMQError as error:
                    # The peer is gone, or its queue full: it will ask again.
                    if error.errno not in (zmq.EHOSTUNREACH, zmq.EAGAIN):
                        raise
            case Publish(frame):
                sockets.send(self._maps, frame, sockets.NOW)
            case Persist():
                assert self._state is not None
                self._state.persist(effect)
            case Probe(boot, endpoint, stack):
                self._probes.start(boot, endpoint, stack, now)

    def close(self) -> None:
        """Stop listening, then release the state."""
        self._probes.close()
        self._gate.close()
        self._context.destroy(linger=0)
        if self._state is not None:
            self._state.close()


def _file_state(directory: str) -> FileState:
    try:
        return FileState(directory)
    except Damaged as error:
        aside = FileState.set_aside(directory)
        logger.error("%s", error)
        logger.error("it is kept as %s; what the members of the cluster know is taken in its place", aside)
        return FileState(directory)


def _bind_router(gate: Gate, socket: zmq.Socket[bytes], endpoint: str, listen_fd: int | None) -> str:
    try:
        return gate.bind(socket, endpoint, listen_fd)
    except zmq.ZMQError as error:
        _, port = split_endpoint(endpoint)
        if error.errno == zmq.EADDRINUSE:
            raise SettingError(
                f"port {port} is taken, perhaps by the manager of another cluster: choose another port (`--bind "
                "tcp://127.0.0.1:PORT`; 0 takes any free one), or end what has it (`zkv-launch stop` ends a cluster)"
            ) from error
        raise SettingError(f"cannot listen on {endpoint}: {sockets.why_unbound(endpoint, error)}") from error


def _bind(bind: Callable[[str], str], host: str, port: int) -> str:
    """Bind on `port` of `host` (tcp://HOST), or on any free one if it is taken."""
    try:
        return bind(f"{host}:{port}")
    except zmq.ZMQError:
        return bind(f"{host}:0")


def _random_id() -> int:
    return BOOT_ID_LOW + secrets.randbelow(BOOT_ID_HIGH - BOOT_ID_LOW)
