"""The host of a storage node: runs `zkv.core.node.node.Node` with sockets and a clock. The core makes all decisions.

One thread, one loop: poll, receive from every socket, *then* read the clock, step the core, send what it returned. A
turn takes all frames that wait. So batches form under load, and never by waiting for more.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import zmq

from zkv.core import features
from zkv.core.client.pending_peers import Denial
from zkv.core.limits import TURN_FRAMES
from zkv.core.manager.admin.status import DURABILITIES
from zkv.core.node.node import Node
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address
from zkv.core.protocol.messages import encode
from zkv.core.protocol.wire import Malformed
from zkv.core.settings import NodeConfig, is_loopback
from zkv.errors import AccessDenied, SettingError, ZkvError
from zkv.runtime.clock import now_ms
from zkv.runtime.descriptors import occupy_standard_streams, raise_limit
from zkv.runtime.node import gc_tuning
from zkv.runtime.node.bind_address import Place, find_place
from zkv.runtime.node.cgroup import Cgroup
from zkv.runtime.node.host_and_zone import host_of, zone_of
from zkv.runtime.node.link_diagnosis import Lookout
from zkv.runtime.node.load_meter import Usage
from zkv.runtime.node.partition_filter import Partition
from zkv.runtime.node.resident_memory import CgroupWarning, Reclaimer
from zkv.runtime.parent_process import (
    DRAINED,
    INCOMPLETE_DATA,
    NOT_SAVED,
    SAVE_S,
    WITHOUT_DATA,
    new_boot_id,
    parent_is_gone,
)
from zkv.runtime.signals import Terminated, Termination
from zkv.runtime.transport import sockets
from zkv.runtime.transport.addresses import stack_id
from zkv.runtime.transport.auth import Gate
from zkv.runtime.transport.links import Context, Links, Socket
from zkv.runtime.transport.poller import READABLE
from zkv.runtime.wal import node_options
from zkv.runtime.wal.maintenance import Maintenance
from zkv.runtime.wal.overflow_reader import Reader
from zkv.runtime.wal.segments import Damaged
from zkv.runtime.wal.writer import Log

logger = logging.getLogger("zkv.node")

TELL_MS: Final = 300.0
"""How often the manager is told how much of its data a node has read."""
SCARCE_MS: Final = 1000.0
"""Pause before another attempt to make a socket that could not be made."""
SAVE_ATTEMPTS: Final = 3
"""How many rewrites a stopping node begins."""
CONFIRM_MS: Final = 1000.0
"""How long it then waits for a map that shows its WAL as usable again."""


class NodeHost:
    """Sockets of one node process."""

    def __init__(
        self, config: NodeConfig, place: Place, context: Context, termination: Termination | None = None
    ) -> None:
        """Raises Terminated if `termination` gets a signal during WAL replay. The WAL is then unchanged."""
        self.context = context
        self._termination = termination
        self._gate = Gate(context, config)
        self.router = sockets.node_router(context)
        try:
            self._open(config, place)
        except BaseException:
            self._gate.close()
            raise

    def _open(self, config: NodeConfig, place: Place) -> None:
        try:
            bound = self._gate.bind(self.router, place.bind)
        except zmq.ZMQError as error:
            raise SettingError(f"cannot listen on {place.bind}: {sockets.why_unbound(place.bind, error)}") from error
        self.endpoint = place.endpoint(bound)
        self.log = None
        if config.data_dir is not None:
            self.log = Log(config.data_dir, durability=config.durability, options=node_options.recorded(config))
        self.reader = None if self.log is None else Reader(self.log.open_segment)
        new_core = partial(
            Node,
            config.name,
            new_boot_id(),
            self.endpoint,
            zone=config.zone or zone_of(os.environ),
            host=host_of(os.environ) if config.host is None else config.host,
            weight=config.weight,
            bound=place.is_own(bound),
            stack=stack_id(),
            memory_limit_bytes=config.memory_limit_bytes,
            disk=self.log is not None,
        )
        self.core = new_core()
        self.links = Links(self.context, config.manager, self._gate.keyring)
        if self.log is not None:
            try:
                self._recall(self.log, new_core)
            except Terminated:
                self.log.close()
                raise
            except OSError as error:
                raise ZkvError(f"the disk of the data directory {self.log.path} has failed: {error}") from error
        self.maintenance = None if self.log is None else Maintenance(self.log, self.core)
        self.links.poller.register(self.router)
        if self.reader is not None:
            self.links.poller.register(self.reader.fd)
        self.publisher: Socket | None = None
        self._heartbeats_to = ""
        self._listening_to: tuple[str, int] = ("", 0)
        self._map_version = 0
        self.links.poller.register(self._gate.asking)
        self._lookout = Lookout(self.links)
        self._absences: dict[int, str | None] = {}
        """Address -> why nobody answers there, as it was logged last."""
        self._scarce_until_ms = float("-inf")
        """No further socket is made until this time, because the last one could not be made."""
        self._trouble: str | None = None
        """The core's trouble with its manager that was logged last."""
        self._usage = Usage(now_ms())
        if self.log is not None:
            self._usage = Usage(now_ms(), DURABILITIES.index(config.durability), self.log.size)
        self._partition = Partition.inherited(config.name)
        if self._partition is not None:
            self.links.poller.register(self._partition.fd)

    def _recall(self, log: Log, new_core: Callable[[], Node]) -> None:
        """Take up what earlier starts have left, and begin to write."""
        began_ms = now_ms()
        try:
            self.core.recall(
                self._telling(log),
                began_ms,
                newest=log.newest(),
                is_copy=log.is_copy,
                whole=log.whole,
                is_incomplete=log.is_incomplete,
            )
        except (Damaged, Malformed, ValueError, TypeError, LookupError) as error:
            aside = log.set_aside()
            logger.error(
                "%s. The WAL is in %s now, and %s. If no other node has that data, stop the node and run "
                "`zkv-admin recover %s`",
                *(error, aside, WITHOUT_DATA, log.path),
            )
            self.core = new_core()
        if self.core.memoir.kept:
            keys, shards = self.core.local.store.count(), len(self.core.memoir.kept)
            logger.info("has %d keys of %d shards from %s, read in %d ms", keys, shards, log.path, now_ms() - began_ms)
        if log.is_copy:
            logger.warning(
                "%s is a copy of another node's directory, so %s. If the original is gone for good, "
                "stop this node and run `zkv-admin recover %s`",
                *(log.path, WITHOUT_DATA, log.path),
            )
        if log.is_incomplete and self.core.memoir.kept:
            logger.warning("%s: it is used only for shards of which no node has a complete copy", INCOMPLETE_DATA)
        log.begin(self.core.summary())

    def _telling(self, log: Log) -> Iterator[tuple[int, int, bytes]]:
        """The records of the log. While they are read, the manager is told how far this is."""
        whole, done, told_ms = max(1, log.size()), 0, now_ms()
        for record in log.records():
            if self._termination is not None:
                self._termination.check()
            yield record
            done += len(record[2])
            if now_ms() - told_ms >= TELL_MS:
                told_ms = now_ms()
                asked = self.core.contact.about._replace(reading=min(1.0, done / whole))
                self.links.drain(self.links.poller.poll(0), [])
                self.links.send(MANAGER, encode(asked, 0, self.core.boot, 0, 0))

    def turn(self, timeout_ms: float) -> None:
        """Wait for frames, at most `timeout_ms`, and take one step."""
        began_ms = now_ms()
        self.core.local.usage = self._usage.measured(began_ms)
        if (self.reader is not None and self.reader.has_some) or (self.maintenance and self.maintenance.is_busy):
            timeout_ms = 0
        timeout_ms = min(timeout_ms, self._lookout.due_ms - began_ms, self._gate.connections.due_ms - began_ms)
        events = self.links.poller.poll(int(timeout_ms) + 1 if timeout_ms > 0 else 0)
        woke_ms = now_ms()
        self._usage.woke(woke_ms)
        frames: list[tuple[Address, bytes]] = []
        partition = self._partition
        for socket, event in events:
            if socket is self.router and event & READABLE:
                self._gate.intake.routed(self.router, frames, 1 if self.links.poller.slept else TURN_FRAMES)
            elif socket is self._gate.asking:
                self._gate.admit()
            elif self.reader is not None and socket == self.reader.fd:
                self.core.found(self.reader.take())
            elif partition is not None and socket == partition.fd:
                partition.renew(self.links.poller)
                self.links.drop_waiting(partition.is_cut)
        self.links.drain(events, frames)
        if self.links.moved:
            self.links.moved, self._heartbeats_to, self._listening_to = False, "", ("", 0)
            self.core.contact.moved(self.core.local)
            logger.info("turns to the manager at %s", self.links.leaders.current)
        if partition is not None and partition.active:
            frames = partition.arriving(frames)
        # The clock is read after the sockets: no frame is newer than the time that the core gets (SAFETY 11).
        if self.maintenance is not None:
            self.maintenance.report(woke_ms)
            if self.reader is not None and self.reader.has_some:
                self.core.found(self.reader.take())
        out = self.core.step(frames, now_ms(), now_ms)
        notes = self.core.take_notes()
        if self.log is not None and self.maintenance is not None:
            if notes:
                # Before anything of this turn leaves (SAFETY 34).
                self.core.noted(place := self.log.append(notes, self.core.summary))
                if place is None:
                    self.maintenance.report(woke_ms)
                if self.core.local.must_sync:
                    self.core.local.must_sync = False
                    self.log.hurry()
            out = self.core.disk.sendable(out)
            self._read_values(self.log)
            if features.WAL_3 in self.core.contact.features:
                self.log.upgrade_format()
        self._follow_core(woke_ms)
        if partition is not None and partition.active:
            out = partition.leaving(out)
        for address, frame in out:
            if isinstance(address, bytes):
                self._answer(address, frame)
            elif address == PUBLISH:
                self.links.seek(frame)
                if self.publisher is not None:
                    sockets.send(self.publisher, frame, sockets.NOW)
            else:
                if address != MANAGER and not self.links.is_open(address):
                    self._connect(address)
                self.links.send(address, frame)
        if self.core.local.timings.answered:
            self.core.local.timings.sent(now_ms())
        if self.maintenance is not None:
            self.maintenance.step(len(notes) if notes else 0, woke_ms)
        if self._gate.tend(self.core.local.rejections, woke_ms):
            self.links.poller.used(self.router)
        self.core.local.secrets = self._gate.fingerprint
        if woke_ms >= self._lookout.due_ms:
            self._look_out(woke_ms)

    def _look_out(self, time_ms: float) -> None:
        """Mend links that have no connection, or say why that cannot be done. Raises AccessDenied."""
        for address, finding in self._lookout.findings(time_ms):
            try:
                if self.links.found(address, finding) and address == MANAGER:
                    self._heartbeats_to, self._listening_to = "", ("", 0)
            except zmq.ZMQError as error:
                self._put_off("connect anew", error)
            why = finding.why
            if why == self._absences.get(address):
                continue
            if isinstance(why, Denial):
                if not self.core.contact.manager_boot and address == MANAGER:
                    raise AccessDenied(f"{self.core.name} is not let in: {why}")
                logger.error("%s", why)
            elif why is not None and address == MANAGER:  # the node waits without end, perhaps by mistake
                where = "; others reach it if it is started with --bind tcp://ADDRESS:PORT" * (
                    not is_loopback(self.links.leaders.current)
                )
                logger.warning("no manager at %s (%s): waiting for it%s", self.links.managers, why, where)
            self._absences = {one: was for one, was in self._absences.items() if self.links.is_open(one)} | {
                address: why
            }

    def _read_values(self, log: Log) -> None:
        """Read what the core wants of values that are on the disk only."""
        overflow = self.core.local.overflow
        if (wanted := overflow.take_wanted()) and self.reader is not None:
            self.reader.ask(wanted)
        if overflow.damage is not None:
            raise ZkvError(f"the data directory {log.path} has lost a value that this node had: {overflow.damage}")

    def _answer(self, route: bytes, frame: bytes) -> None:
        self.links.poller.used(self.router)
        try:
            sockets.answer(self.router, route, frame)
        except zmq.ZMQError as error:
            # The peer is gone or its queue full: it asks again.
            if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                raise

    def _connect(self, boot: int) -> None:
        endpoint = self.core.endpoint_of(boot)
        if endpoint is not None and now_ms() >= self._scarce_until_ms:
            try:
                self.links.open(boot, endpoint)
            except zmq.ZMQError as error:
                self._put_off(f"connect to {self.core.map.name_of(boot)} at {endpoint}", error)

    def _follow_core(self, time_ms: float) -> None:
        """Open and close sockets according to what the core has learned."""
        core, contact = self.core, self.core.contact
        if contact.trouble != self._trouble:
            self._trouble = contact.trouble
            logger.warning("%s", contact.trouble or "the manager is ours again")
        if time_ms >= self._scarce_until_ms:
            try:
                self._listen_to_manager()
            except zmq.ZMQError as error:
                self._put_off("listen to the manager", error)
        if core.map.version != self._map_version:
            self._map_version = core.map.version
            self.links.keep_only(core.map.living)
            owned = sum(shard.primary == core.boot for shard in core.map.shards)
            logger.info("map version %d: primary of %d shards", self._map_version, owned)

    def _listen_to_manager(self) -> None:
        """Connect to the endpoints at which the manager receives heartbeats and publishes the map."""
        contact = self.core.contact
        if contact.heartbeat_endpoint != self._heartbeats_to:
            publisher = sockets.publisher(self.context)
            self.links.connect_beside_manager(publisher, contact.heartbeat_endpoint)
            if self.publisher is not None:
                self.publisher.close()
            self.publisher, self._heartbeats_to = publisher, contact.heartbeat_endpoint
        if contact.map_endpoint and (contact.map_endpoint, contact.subscription) != self._listening_to:
            self.links.subscribe(contact.map_endpoint)
            self._listening_to = (contact.map_endpoint, contact.subscription)

    def _put_off(self, what: str, error: zmq.ZMQError) -> None:
        """Log that a socket could not be made or connected, and delay the next attempt."""
        self._scarce_until_ms = now_ms() + SCARCE_MS
        logger.warning("cannot %s: %s", what, error)

    def save(self) -> None:
        """Before a stop, rewrite the WAL if it has failed or was deleted. Raises ZkvError if that does not succeed."""
        log, maintenance = self.log, self.maintenance
        if log is None or maintenance is None:
            return
        log.check()
        if not maintenance.is_up_to_date:
            self._rewrite(log, maintenance)

    def _rewrite(self, log: Log, maintenance: Maintenance) -> None:
        core = self.core
        until_ms = now_ms() + 1000 * SAVE_S
        for _ in range(SAVE_ATTEMPTS):
            if not maintenance.is_up_to_date and maintenance.retry_now(now_ms()):
                while not maintenance.is_up_to_date and log.failure is None and now_ms() < until_ms:
                    self.turn(10)
        if not maintenance.is_up_to_date:
            why = log.failure or f"the rewrite took more than {SAVE_S:g} s"
            raise ZkvError(f"{core.name} {NOT_SAVED} in {log.path}: {why}")
        # A WAL counts as incomplete while the map says that its node has no disk (SAFETY 35).
        until_ms = now_ms() + CONFIRM_MS
        while now_ms() < until_ms and (member := core.map.members.get(core.boot)) is not None:
            if member.disk and core.contact.about.disk:
                break
            self.turn(10)

    def close(self) -> None:
        """Close every socket."""
        if self.log is not None:
            self.log.close(remove=self.core.contact.released)
        if self.reader is not None:
            self.links.poller.unregister(self.reader.fd)
            self.reader.close()
        self.links.poller.unregister(self.router)
        self._gate.close()
        if self.publisher is not None:
            self.publisher.close()
        if self._partition is not None:
            self._partition.close()
        self.links.close()


def run(config: NodeConfig) -> None:
    """Run one storage node until SIGTERM or SIGINT. Raises `ZkvError` if it cannot start or is not let in."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    raise_limit()
    occupy_standard_streams()
    with Termination() as termination:
        try:
            _serve(config, termination)
        except Terminated:
            logger.info("%s stops before it has joined", config.name)


def _serve(config: NodeConfig, termination: Termination) -> None:
    place = termination.call(partial(find_place, config))
    context: Context = zmq.Context()
    gc_tuning.begin()
    reclaimer, warning = Reclaimer(), CgroupWarning(Cgroup())
    try:
        host = NodeHost(config, place, context, termination)
        try:
            logger.info("%s (boot %016x) listens on %s", config.name, host.core.boot, host.endpoint)
            if config.ready_fd is not None:
                with os.fdopen(config.ready_fd, "w") as ready:
                    ready.write(host.endpoint + "\n")
            host.links.poller.register(termination.fd)
            while not termination.asked and not parent_is_gone():
                host.turn(0 if reclaimer.is_busy else host.core.next_wake_ms - now_ms())
                gc_tuning.rest()
                time_ms = now_ms()
                reclaimer.step(host.core.local, time_ms)
                warning.check(host.core.local, time_ms)
                if host.core.contact.released:
                    logger.info("%s %s", config.name, DRAINED)
                    return
                if host.core.contact.rejected is not None:
                    raise ZkvError(f"{config.name} is not let in: {host.core.contact.rejected}")
            host.links.poller.unregister(termination.fd)
            host.save()
            logger.info("%s stops", config.name)
        finally:
            host.close()
    finally:
        context.destroy(linger=0)
