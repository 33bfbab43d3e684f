"""The two ways in which a manager gets exclusive access to its state: by a file lock, or by election.

In both cases `step` returns only effects that are safe to apply, because the changes that they reveal are already
durable (SAFETY 1).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from zkv.core.manager.effects import Effect, OperatorEvent, Persist, StoredState
from zkv.core.manager.event_log import OBSERVATIONS
from zkv.core.manager.manager import Manager
from zkv.core.manager.state.election import StoreRead
from zkv.core.manager.state.leadership import Leadership
from zkv.core.manager.state.pages import DamagedState, Pages, StatePages
from zkv.core.settings import ClusterSettings
from zkv.errors import ZkvError
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.manager.state_writer import StateWriter
from zkv.runtime.manager.stores.interface import StoreUnavailable
from zkv.runtime.manager.stores.shared import open_shared_store
from zkv.runtime.manager.stores.sqlite import Sqlite
from zkv.runtime.parent_process import random_id

logger = logging.getLogger("zkv.manager")

ManagerFactory = Callable[[StatePages, float], Manager]
WARN_INTERVAL_MS: Final = 10_000.0
"""Interval between warnings that the state store is unreachable."""


class StepInput(NamedTuple):
    """The arguments of `Manager.step`."""

    frames: Sequence[tuple[bytes, bytes]]
    now_ms: float
    probes: Sequence[tuple[int, bool]]
    """(boot id, whether its exit is proven) for each probe that has finished."""
    wall_ms: int
    """Milliseconds since the Unix epoch."""
    layout: str | None
    """The text of the placement file if it is new or has changed, and None otherwise."""


class StateUnwritable(ZkvError):
    """The state of an existing cluster cannot be written, most likely because the disk is full."""


def _must_be_stored_first(effect: Effect) -> bool:
    """Return whether later effects must wait for this one. No message depends on the anchor or on an observation."""
    if isinstance(effect, Persist):
        return effect != Persist(None, anchor=effect.anchor)
    return isinstance(effect, OperatorEvent) and effect.kind not in OBSERVATIONS


class SoleOwnership:
    """State ownership of a single manager, which holds the lock on an SQLite file. Raises the same errors as
    `Sqlite`.
    """

    def __init__(self, directory: str | None) -> None:
        self._store = Sqlite.sound(directory)
        _, pages = self._store.read()
        self._pages = StatePages(pages)
        self.ports = [int(port) for port in pages.get("ports", b"0 0").split()]
        """The heartbeat and map ports of the previous run. If they are reused, the nodes' sockets reconnect by
        themselves.
        """
        self._recorded_file_id = pages.get("file")
        consequence = "nodes keep serving, but the manager stops answering if it has a change to store"
        self._watchdog = DiskWatchdog(logger, f"the manager's state in {directory}", consequence)
        self._watchdog.start()
        self._writer = StateWriter(self._store, self._watchdog)
        self.fd = self._writer.fd
        """The descriptor that the event loop polls for the end of a write."""
        stored = self._pages.stored
        self._inherited_event = stored.events[-1].number if stored and stored.events else 0

    def begin(self, create_manager: ManagerFactory, ports: list[int], now_ms: float) -> None:
        if ports != self.ports:
            self._write({"ports": b"%d %d" % tuple(ports)})
        self._detect_copy()
        self.core = self.manager = create_manager(self._pages, now_ms)

    def _detect_copy(self) -> None:
        """Record which file holds the state. If that was another one, the state may have been restored (SAFETY 30)."""
        file_id = self._store.file_id()
        if file_id != self._recorded_file_id:
            pages = self._pages.mark_doubtful() if self._recorded_file_id else {}
            self._write(pages | {"file": file_id})

    @property
    def durable(self) -> StoredState | None:
        return self._pages.stored

    def step(self, inputs: StepInput, ready: Container[int]) -> list[Effect]:
        """Step the core, store its changes, and return its effects. Raises StateUnwritable.

        It waits for the disk only if the effects depend on the changes, so a stalled disk alone locks no client out.
        """
        writer = self._writer
        with self._explaining_failure():
            if self.fd in ready:
                writer.finish()
            self.core.slow_disk_ms = self._watchdog.slow_ms
            self.core.log.last_stored = writer.stored_event or self._inherited_event
            effects = self.core.step(*inputs)
            events = (effect.number for effect in effects if isinstance(effect, OperatorEvent))
            writer.add(self._pages.write(effects), max(events, default=0))
            if any(map(_must_be_stored_first, effects)):
                writer.flush()
            else:
                writer.start()
        return effects

    def _write(self, pages: Pages) -> None:
        self._writer.add(pages)
        with self._explaining_failure():
            self._writer.flush()

    @contextmanager
    def _explaining_failure(self) -> Iterator[None]:
        try:
            yield
        except StoreUnavailable as error:
            if self._pages.stored is None:
                raise
            raise StateUnwritable(str(error)) from error

    def close(self) -> None:
        self._writer.close()
        self._watchdog.close()
        self._store.close()


class ElectedOwnership:
    """State ownership by election among several managers. Others reach this one at `endpoint`. Raises SettingError."""

    ports = (0, 0)
    """The heartbeat and map ports to bind. 0 selects any free port."""

    def __init__(self, url: str, endpoint: str, settings: ClusterSettings) -> None:
        from zkv.runtime.manager.stores.worker_thread import StoreWorker

        self._url = url
        self.endpoint = endpoint
        self._settings = settings
        self._worker = StoreWorker(open_shared_store(url))
        self.fd = self._worker.fd
        self._leader = 0
        self._knows_format = False
        """Until this is true, every read fetches all pages, so that no swap modifies state of an unknown format."""
        self._warned_ms: float | None = None

    def begin(self, create_manager: ManagerFactory, ports: list[int], now_ms: float) -> None:
        self.core = Leadership(random_id(), self.endpoint, self._settings, create_manager)

    @property
    def manager(self) -> Manager | None:
        return self.core.manager

    @property
    def durable(self) -> StoredState | None:
        return self.core.durable

    def step(self, inputs: StepInput, ready: Container[int]) -> list[Effect]:
        """Step the election and the core, submit the next store request, and return the effects that are safe to apply.

        Raises DamagedState, NameConflict, or UsageError if the state has an unknown format.
        """
        answer = self._worker.take_result() if self.fd in ready else None
        try:
            if answer is not None and not self._knows_format:
                self._knows_format = StatePages(answer.pages).stored is not None
            effects, request = self.core.step(*inputs, answer)
        except DamagedState as error:
            advice = (
                "start all managers with a different NAME in --state, and they will recover the state from the nodes"
            )
            raise DamagedState(f"{self._url} does not hold valid manager state: {error}; {advice}") from error
        if isinstance(request, StoreRead) and not self._knows_format:
            request = StoreRead(whole=True)
        if request is not None:
            self._worker.submit(request)
        self._log_changes(inputs.now_ms)
        return effects

    def _log_changes(self, now_ms: float) -> None:
        election = self.core.election
        if election.head.leader != self._leader:
            self._leader = election.head.leader
            if not election.leads:
                logger.info("standby: another manager is the leader")
        if self._warned_ms is None or now_ms - self._warned_ms >= WARN_INTERVAL_MS:
            if election.trouble:
                logger.warning(
                    "%s. Nodes keep serving, but the shard map cannot change until the state store is reachable",
                    election.trouble,
                )
            elif self._warned_ms is not None:
                logger.info("the state store is reachable again")
            self._warned_ms = now_ms if election.trouble else None

    def close(self) -> None:
        self._worker.close()
