"""The runtime of the manager: a single-threaded event loop that runs the `Manager` core with a state store.

Each iteration receives all waiting frames, *then* reads the clock, steps the core, and applies its effects in order. A
change is on disk before any frame that reveals it is sent (SAFETY 1, 11, 31). If a write fails, the manager suspends
its work at once, without revealing the unstored change. It restarts from the stored state when it can write again.
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import zmq

from zkv.core.backoff import doubled
from zkv.core.limits import HEARTBEAT_BYTES, MANAGER_FRAMES
from zkv.core.manager.effects import Effect, OperatorEvent, Probe, Publish, Send, StoredState
from zkv.core.manager.manager import Manager
from zkv.core.manager.state.given_settings import GivenSettings
from zkv.core.manager.state.pages import StatePages
from zkv.core.settings import RESET_WARNING, WILDCARDS, ManagerConfig, join_endpoint, split_endpoint
from zkv.core.shardmap import UP
from zkv.core.users import UserTable
from zkv.errors import SettingError
from zkv.runtime.clock import now_ms
from zkv.runtime.descriptors import occupy_standard_streams, raise_limit
from zkv.runtime.health.check import HEALTHY
from zkv.runtime.health.report import HealthReporter
from zkv.runtime.logs.process import lifecycle
from zkv.runtime.manager.conversion import Conversion
from zkv.runtime.manager.disk_full_responder import refuse_requests
from zkv.runtime.manager.event_levels import level_of
from zkv.runtime.manager.placement_file import PlacementFile
from zkv.runtime.manager.probes import ProbeSockets
from zkv.runtime.manager.state_ownership import ElectedOwnership, SoleOwnership, StateUnwritable, StepInput
from zkv.runtime.node.background_log import logging_in_background
from zkv.runtime.own_address import own_host
from zkv.runtime.parent_process import parent_is_gone, random_id
from zkv.runtime.signals import Termination
from zkv.runtime.system import clock_id
from zkv.runtime.transport import sockets
from zkv.runtime.transport.addresses import stack_id
from zkv.runtime.transport.auth import Listeners
from zkv.runtime.transport.poller import READABLE, WRITABLE

logger = logging.getLogger("zkv.manager")

WRITE_RETRY_S: Final = 1.0
WRITE_RETRY_MAX_S: Final = 8.0
"""Initial and maximum backoff of a manager that cannot write its state. The wait doubles with each attempt."""
DRAIN_LIMIT: Final = 20_000
"""Maximum number of frames read from one socket per step. It should cover the backlog after a long pause."""
_NO_USERS: Final = UserTable()


def run(config: ManagerConfig) -> None:
    """Run a manager until SIGTERM or SIGINT.

    Raises SettingError if the port or the state directory is in use, and ZkvError if the state cannot be written and no
    cluster depends on it yet.
    """
    raise_limit()
    occupy_standard_streams()
    with Termination() as termination, HealthReporter() as health:
        pause_s = WRITE_RETRY_S
        given = GivenSettings(config)
        is_started_by_hand = config.ready_fd is None  # a launcher passes it to every child
        while not termination.requested and not parent_is_gone():
            server: _ManagerServer | None = None
            try:
                server = _ManagerServer(config, given, is_started_by_hand=is_started_by_hand)
                config = replace(config, bind=server.endpoint, ready_fd=None)
                with logging_in_background():
                    server.serve(termination, health)
            except StateUnwritable as error:
                trouble = str(error)
            else:
                return
            finally:
                if server is not None:
                    server.close()
            logger.error("%s: the shard map cannot change until disk space is freed", trouble)
            why = f"{trouble}: free disk space there; nodes keep serving in the meantime"
            health.report(trouble)
            refuse_requests(config, why, termination, pause_s)
            pause_s = doubled(pause_s, WRITE_RETRY_MAX_S)


class _ManagerServer:
    """The sockets, state store and core of one manager process."""

    def __init__(self, config: ManagerConfig, given: GivenSettings, *, is_started_by_hand: bool) -> None:
        self._given = given
        self._checked: StoredState | None = None
        self._explained: list[str] = []
        """The warnings about settings that applied to `_checked`, which are not repeated."""
        self._is_started_by_hand = is_started_by_hand
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._listeners = Listeners(self._context, config)
        self._config = config
        self._ownership: SoleOwnership | ElectedOwnership | None = None
        self._placement_file: PlacementFile | None = None
        self._conversion: Conversion | None = None
        self._probes = ProbeSockets()
        self._slowdown = 1
        try:
            self._open(config)
        except BaseException:
            self.close()
            raise

    def _open(self, config: ManagerConfig) -> None:
        self._router = sockets.manager_router(self._context)
        self._heartbeats = sockets.subscriber(self._context, HEARTBEAT_BYTES)
        self._maps = sockets.publisher(self._context, zmq.XPUB)
        # Bind the port first: that gives the clearest error to an operator who starts a second manager by mistake.
        self.endpoint = endpoint = _bind_router(self._listeners, self._router, config.bind, config.listen_fd)
        self._ownership = ownership = _open_ownership(config, endpoint)
        if isinstance(ownership, SoleOwnership):
            _check_sole_manager(config, ownership.durable)
        self._pubsub_endpoints = (
            self._bind_side_port(self._heartbeats, "--heartbeat-port", config.heartbeat_port, ownership.ports[0]),
            self._bind_side_port(self._maps, "--map-port", config.map_port, ownership.ports[1]),
        )
        ownership.begin(self._create_manager, [split_endpoint(bound)[1] for bound in self._pubsub_endpoints], now_ms())
        self._conversion = Conversion(endpoint, config.secret)
        lifecycle.info("manager listening on %s", endpoint)
        if config.ready_fd is not None:
            with os.fdopen(config.ready_fd, "w") as ready:
                ready.write(endpoint + "\n")

    def _bind_side_port(self, socket: zmq.Socket[bytes], flag: str, given: int, former: int) -> str:
        """Bind the `given` port, or without one the `former` port or any free one. Return the endpoint."""
        bind = partial(self._listeners.bind, socket, for_clients=socket is self._maps)
        host = split_endpoint(self.endpoint)[0]
        config = self._config
        if not given and former not in (config.heartbeat_port, config.map_port):
            with suppress(zmq.ZMQError):
                return bind(join_endpoint(host, former))
        endpoint = join_endpoint(host, given)
        try:
            return bind(endpoint)
        except zmq.ZMQError as error:
            why = sockets.explain_bind_error(endpoint, error)
            raise SettingError(f"cannot listen on {endpoint} ({flag}): {why}") from error

    def _create_manager(self, pages: StatePages, now: float) -> Manager:
        config = self._config
        settings = self._config.cluster
        self._placement_file = PlacementFile(config.shard_map) if config.shard_map else None
        if self._placement_file is not None and pages.stored is None:
            settings = self._placement_file.settings(settings)
        elif self._placement_file is not None and self._placement_file.trouble:
            trouble = self._placement_file.trouble
            logger.warning("--shard-map has no effect until %s can be read: %s", config.shard_map, trouble)
        elected = self._ownership if isinstance(self._ownership, ElectedOwnership) else None
        manager = Manager(
            settings,
            random_id(),
            *self._pubsub_endpoints,
            pages.stored,
            random_id(),
            now,
            config.shard_map,
            founding=config.founding and not (elected and elected.core.has_seen_a_cluster),
            elected=elected.endpoint if elected else "",
            clock_id=clock_id(),
            amend=self._given.amendment(),
            local_stack=stack_id() if config.local_nodes else None,
        )
        if manager.settings.on_loss == "reset" and settings.on_loss != "reset":
            logger.warning("%s; a manager also needs --amend for that", RESET_WARNING)
        manager.is_started_by_hand = self._is_started_by_hand
        return manager

    def serve(self, termination: Termination, health: HealthReporter) -> None:
        """Run the event loop until a signal arrives or the launcher exits."""
        ownership = self._ownership
        listeners = self._listeners
        assert ownership is not None
        assert self._conversion is not None
        now = now_ms()
        while not termination.requested and not parent_is_gone():
            if self._probes.has_results:
                timeout_ms = 0.0
            else:
                due_ms = min(ownership.core.next_wake_ms, listeners.connections.due_ms, health.due_ms)
                timeout_ms = max(0.0, due_ms - now)
            ready = self._wait(ownership, termination.fd, timeout_ms)
            frames: list[tuple[bytes, bytes]] = []
            if listeners.zap_socket in ready:
                listeners.authenticate()
            if self._router in ready:
                listeners.receiver.read_router(self._router, frames, DRAIN_LIMIT, MANAGER_FRAMES)
            listeners.receiver.read_subscriber(self._heartbeats, frames, DRAIN_LIMIT)
            if self._maps in ready:
                listeners.receiver.read_subscriptions(self._maps)
            now = now_ms()
            manager = ownership.manager
            layout = None
            is_idle = manager is not None and manager.idle_mode.is_idle
            if not is_idle or listeners.needs_tick(ownership.core.rejections, now):
                listeners.tick(ownership.core.rejections, now)
            if manager is not None:
                manager.secrets = listeners.fingerprint
                if self._placement_file is not None:
                    layout = self._placement_file.read_if_changed(now)
                    manager.placement.read_error = self._placement_file.trouble
            self._conversion.advance(manager, now)
            probes = self._probes.collect(now, ready)
            for effect in ownership.step(StepInput(frames, now, probes, time.time_ns() // 1_000_000, layout), ready):
                self._apply_effect(effect, now)
            self._admit_users(ownership.manager)
            self._check_settings(ownership.durable)
            self._log_slowdown(ownership.manager)
            if now >= health.due_ms:
                health.report(_health_of(ownership))
        logger.info("manager stopping")

    def _log_slowdown(self, manager: Manager | None) -> None:
        """Log when a slowdown begins or ends, because it explains late failovers."""
        slowdown = 1 if manager is None else manager.slowdown
        if slowdown > self._slowdown:
            logger.info("this machine is overloaded: heartbeats and failovers take %d times as long", slowdown)
        elif slowdown < self._slowdown:
            logger.info("heartbeats and failovers have their usual speed again")
        self._slowdown = slowdown

    def _check_settings(self, durable: StoredState | None) -> None:
        """Apply the cluster's timers, and warn about the given settings that it lacks. A launcher checks its own."""
        if durable is None or durable is self._checked:
            return
        self._listeners.handshakes.use_timers(durable.settings)
        self._given.observe(durable)
        lines = self._given.explain(durable) if self._is_started_by_hand else []
        for line in lines:
            if line not in self._explained:
                logger.warning("%s", line)
        self._checked = durable
        self._explained = lines

    def _admit_users(self, manager: Manager | None) -> None:
        """Have the listeners admit the users that the manager knows. A standby knows none."""
        if manager is None:
            self._listeners.use_users(_NO_USERS, is_complete=False)
        else:
            is_complete = manager.users.is_decided and manager.map.version > 0
            self._listeners.use_users(manager.users.table, is_complete=is_complete)

    def _wait(self, ownership: SoleOwnership | ElectedOwnership, signal_fd: int, timeout_ms: float) -> set[Any]:
        """Wait until a socket or descriptor is ready, and return those that are."""
        sources: list[Any] = [self._router, self._listeners.zap_socket, self._maps, signal_fd, ownership.fd]
        if not (ownership.manager and ownership.manager.defers_heartbeats):
            sources.append(self._heartbeats)
        polled = [(source, READABLE) for source in sources]
        polled += [(attempt.fileno(), WRITABLE) for attempt in self._probes.sockets()]
        # Round up, because waking slightly early would make the loop spin.
        whole_ms = int(timeout_ms) + 1 if timeout_ms else 0
        return {ready for ready, _ in zmq.zmq_poll(polled, whole_ms)}

    def _apply_effect(self, effect: Effect, now: float) -> None:
        match effect:
            case Send(route, frame) if self._listeners.may_reply(route):
                try:
                    sockets.send_reply(self._router, route, frame)
                except zmq.ZMQError as error:
                    # The peer has disconnected or its queue is full. It will retry.
                    if error.errno not in (zmq.EHOSTUNREACH, zmq.EAGAIN):
                        raise
            case Publish(frame):
                sockets.send(self._maps, frame, sockets.NOW)
            case OperatorEvent():
                logger.log(level_of(effect), "%s", effect.text)
            case Probe(boot, endpoint, stack):
                self._probes.start(boot, endpoint, stack, now)

    def close(self) -> None:
        """Stop listening, then release the state."""
        if self._conversion is not None:
            self._conversion.close()
        self._probes.close()
        self._listeners.close()
        self._context.destroy(linger=0)
        if self._ownership is not None:
            self._ownership.close()


def _health_of(ownership: SoleOwnership | ElectedOwnership) -> str:
    """Return the health of a manager. Programs wait for it, so a leader is healthy only if every key can be written."""
    if isinstance(ownership, ElectedOwnership) and ownership.core.election.trouble:
        return ownership.core.election.trouble
    manager = ownership.manager
    if manager is None:
        return HEALTHY  # a standby
    if not manager.serves_all_shards:
        return "not every shard is served: see `zkv status`"
    up = {boot for boot, member in manager.map.members.items() if member.state == UP}
    in_sync = min(len(up.intersection(replicas)) for replicas in {shard.replicas for shard in manager.map.shards})
    if in_sync < manager.settings.min_in_sync:
        return "some shards have too few replicas for writes: see `zkv status`"
    return HEALTHY


def _check_sole_manager(config: ManagerConfig, stored: StoredState | None) -> None:
    """Raise SettingError if the flag --amend cannot be obeyed. Its variable and elected managers only warn."""
    if stored is not None and not config.amends_changes_only:
        stored.intended.amended(config.amendments)
    if config.advertise is not None:
        logger.warning("--advertise (ZKV_MANAGER_ADVERTISE) has no effect, because --state names no shared store")


def _open_ownership(config: ManagerConfig, bound: str) -> SoleOwnership | ElectedOwnership:
    if config.state is None:
        return SoleOwnership(config.state_dir)
    if config.state.startswith("sqlite:"):
        directory = config.state.removeprefix("sqlite:")
        if directory:
            return SoleOwnership(directory)
    host, port = split_endpoint(bound)
    own = join_endpoint(own_host(ipv6=host == "::"), port) if host in WILDCARDS else bound
    return ElectedOwnership(config.state, config.advertise or own, config.cluster)


def _bind_router(listeners: Listeners, socket: zmq.Socket[bytes], endpoint: str, listen_fd: int | None) -> str:
    try:
        return listeners.bind(socket, endpoint, listen_fd)
    except zmq.ZMQError as error:
        _, port = split_endpoint(endpoint)
        if error.errno == zmq.EADDRINUSE:
            raise SettingError(
                f"port {port} is in use, possibly by the manager of another cluster: choose another port (--bind, or "
                "--port for zkv start; 0 picks a free one), or stop that process (`zkv stop` stops a cluster)"
            ) from error
        raise SettingError(f"cannot listen on {endpoint}: {sockets.explain_bind_error(endpoint, error)}") from error
