"""Renew the locks that have no `ttl_s`, for as long as their holders live.

One thread serves all locks of a connection, and renews those that are due in one batch. Most locks are released before
they are due, and then cost only an entry in a dict. The thread ends when it finds no locks.

The thread uses a blocking connection on which the program makes no calls. A holder is still at work if it blocks its
event loop, or if a long signal handler has interrupted one of its calls, and either stops the holder's connection.

A renewal is an ordinary conditional write, so exclusion does not depend on this module. If renewals fail, they continue
even after the lease has run out, until the holder learns of that or another client has taken the lock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from zkv.client.background.forks import this_process
from zkv.client.locks.record import LOCK_PREFIX, Lease
from zkv.client.locks.stamp import STAMP_PREFIX, STAMP_TTL_MS
from zkv.client.namespaces import stored_key
from zkv.client.operations.raw_ops import raw_plan
from zkv.client.plans import FullClient, Step
from zkv.client.transactions.contention.shared import SharedState
from zkv.core import operations
from zkv.core.client.results import OpResult
from zkv.core.protocol import wire
from zkv.errors import ZkvError
from zkv.runtime.client.shared_connections import ClientHandle
from zkv.runtime.clock import now_s
from zkv.runtime.workers import is_uwsgi_master

KEPT_TTL_S: Final = 10.0
"""The lifetime that each renewal gives a lock, and therefore the time by which a lock outlives its holder."""
RENEW_AFTER_S: Final = 2.0
TICK_S: Final = 0.5
"""How often the thread looks for locks that are due."""
WRITE_S: Final = 2.0
REQUEST_S: Final = 1.0
"""The timeouts of a renewal, and of the other requests of a round. They are so short that a shard that does not answer
cannot let the locks in other shards expire. Slow replies extend them to at most twice these times.
"""


class KeptLock(NamedTuple):
    """A lock that is renewed."""

    name: str
    lease: Lease
    client: FullClient
    """This reference keeps a client open that the program has dropped."""
    handle: ClientHandle
    """The client's handle at the acquisition. It stays closed if the client is opened again."""
    has_live_holder: Callable[[], bool]


class LockKeeper:
    """Renews the locks of one connection."""

    def __init__(self) -> None:
        self._locks: dict[Lease, KeptLock] = {}
        self._process = this_process()
        self._mutex = threading.RLock()
        """Keeps the thread from ending while a lock is added. A signal handler may acquire a lock too."""
        self._is_running = False
        self._thread: threading.Thread | None = None
        self._is_in_uwsgi_master = is_uwsgi_master()

    def add(self, lock: KeptLock) -> None:
        """Renew a lock from now on. Raises RuntimeError if no thread can be started."""
        with self._mutex:
            self._locks[lock.lease] = lock
            if not self._is_running:
                self._start()
                self._is_running = True

    def discard(self, lease: Lease) -> None:
        """Stop renewing a lock. One renewal may still be in flight."""
        self._locks.pop(lease, None)
        if self._is_in_uwsgi_master and self._thread is not None and not self._locks:
            self._thread.join(KEPT_TTL_S)  # a thread that runs when uWSGI forks can make the worker hang

    def _start(self) -> None:
        thread = threading.Thread(target=self._run, name="zkv locks", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            error.add_note("A lock without ttl_s needs a thread that renews it. Pass ttl_s to do without one.")
            raise
        self._thread = thread

    def _run(self) -> None:
        stand_in = None
        try:
            while True:
                time.sleep(TICK_S)
                if self._ends():
                    return
                due = self._due_locks()
                if due:
                    with suppress(ZkvError):  # the next round tries again
                        stand_in = stand_in or due[0].client._blocking_stand_in()
                        stand_in._run(self._renew_steps(stand_in, due))
        except BaseException:
            self._is_running = False  # so that the next acquisition starts another thread
            raise
        finally:
            if stand_in is not None:
                stand_in._disconnect()

    def _ends(self) -> bool:
        """Return whether the thread has no more work. If so, the next lock starts another."""
        if self._process != this_process():  # a greenlet survives a fork
            return True
        with self._mutex:
            if self._locks:
                return False
            self._is_running = False
            return True

    def _due_locks(self) -> list[KeptLock]:
        """Return the locks to renew now, and forget those that need no more renewals."""
        due = []
        due_until_s = now_s() + KEPT_TTL_S - RENEW_AFTER_S
        for lock in self._locks.copy().values():
            if lock.handle.closed:
                self._locks.pop(lock.lease, None)
            elif lock.lease.until_s > due_until_s:
                continue
            elif lock.has_live_holder():
                due.append(lock)
            elif not lock.lease.is_valid:  # until then, it can be handed to another holder
                self._locks.pop(lock.lease, None)
        return due

    def _renew_steps(self, client: FullClient, locks: Sequence[KeptLock]) -> Generator[Step, Any, None]:
        until_s = now_s() + KEPT_TTL_S
        replies = yield raw_plan(
            client,
            operations.PUT_IF_VERSION,
            _stored_keys(LOCK_PREFIX, locks),
            values=[lock.lease.key.value(KEPT_TTL_S) for lock in locks],
            operands=[lock.lease.version for lock in locks],
            timeout_s=_timeout_s(client, WRITE_S),
            stored=True,
        )
        renewed = []
        mismatched = []
        for lock, reply in zip(locks, replies, strict=True):
            if _has_succeeded(reply):
                lock.lease.extend(reply.version, until_s)
                renewed.append(lock)
            elif isinstance(reply, OpResult):
                mismatched.append(lock)
        if renewed:
            yield from self._stamp_steps(client, renewed)
        if mismatched:
            yield from self._refresh_steps(client, mismatched)

    def _stamp_steps(self, client: FullClient, locks: Sequence[KeptLock]) -> Generator[Step, Any, None]:
        """Stamp the locks that have been renewed. Delete the stamps that a concurrent release may have missed."""
        replies = yield raw_plan(
            client,
            operations.PUT,
            _stored_keys(STAMP_PREFIX, locks),
            values=[lock.lease.key.state(lock.lease.version) for lock in locks],
            ttls=[STAMP_TTL_MS] * len(locks),
            timeout_s=_timeout_s(client, REQUEST_S),
            stored=True,
        )
        released = []
        for lock, reply in zip(locks, replies, strict=True):
            if _has_succeeded(reply):
                lock.lease.stamp_version = reply.version
                if lock.lease not in self._locks:
                    released.append(lock)
        if released:
            yield raw_plan(
                client,
                operations.DELETE_IF_VERSION,
                _stored_keys(STAMP_PREFIX, released),
                operands=[lock.lease.stamp_version for lock in released],
                timeout_s=_timeout_s(client, REQUEST_S),
                stored=True,
            )

    def _refresh_steps(self, client: FullClient, locks: Sequence[KeptLock]) -> Generator[Step, Any, None]:
        """Read the locks whose versions have changed, to tell a lost lock from a write whose reply was lost."""
        keys = _stored_keys(LOCK_PREFIX, locks)
        replies = yield raw_plan(client, operations.GET, keys, timeout_s=_timeout_s(client, REQUEST_S), stored=True)
        for lock, reply in zip(locks, replies, strict=True):
            if isinstance(reply, ZkvError) or lock.lease not in self._locks:
                continue
            if operations.is_same_value(reply.value, lock.lease.key.value(KEPT_TTL_S)):
                lock.lease.version = reply.version
            else:
                lock.lease.until_s = 0.0  # the holder gets LockLost from its next call
                self._locks.pop(lock.lease, None)


def _timeout_s(client: FullClient, usual_s: float) -> float:
    return usual_s + min(client._shared_state().allowance_ms() / 1000, usual_s)


def _stored_keys(prefix: str, locks: Sequence[KeptLock]) -> list[str | bytes]:
    """Return a key for each lock. The clients of one connection can have different namespaces."""
    return [stored_key(lock.client.namespace, prefix + lock.name) for lock in locks]


def _has_succeeded(reply: OpResult | ZkvError) -> bool:
    return isinstance(reply, OpResult) and reply.status == wire.OK


_KEEPERS: Final[WeakKeyDictionary[SharedState, LockKeeper]] = WeakKeyDictionary()


def keeper_of(shared: SharedState) -> LockKeeper:
    """Return the keeper of the connection that has this state. A forked child has connections of its own."""
    return _KEEPERS.get(shared) or _KEEPERS.setdefault(shared, LockKeeper())
