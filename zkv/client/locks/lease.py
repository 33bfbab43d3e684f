"""Take, renew and release a lock in the cluster.

A lock is a key without an expiry, which its holder rewrites at each renewal. The holder counts `ttl_s` from just before
it sends that write.

Invariant: a client replaces another holder only by a compare-and-swap on a version that was written at least the
holder's `ttl_s` ago. By then the holder's own count has run out, so `held` is never true for two holders at once (the
leases of Gray & Cheriton, SOSP 1989). A client learns the age of a version in one of two ways:

- It has observed the version for that long by its own clock.
- It reads the age from the lock's stamp (`zkv.client.locks.stamp`). It subtracts the largest jump of cluster
  time that nodes accept (`clock_accuracy.max_jump_ms`), so a client that arrives late takes over that much later.

Either clock may run faster than the holder's, so the client that takes over adds the cluster's `drift_margin` to
`ttl_s` (SAFETY 29). The holder subtracts nothing, and so has all of a short `ttl_s` for its work and its renewal.

The holder writes the stamp after each write of the lock. If it does not, because it crashed in between, the first
client that times out waiting writes it. Waiting clients never change the lock's own key, so they do not interfere with
renewals. Fencing tokens are versions of that key and do not depend on the clients' clocks. They are derived from the
shard's epoch and its primary's counter, so they keep increasing even after the key and its tombstone have been removed.
"""

from __future__ import annotations

import weakref
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zkv.client.background.callers import Caller
from zkv.client.background.forks import PerProcess
from zkv.client.locks.keeper import KEPT_TTL_S, KeptLock, keeper_of
from zkv.client.locks.line import LockLine
from zkv.client.locks.record import Lease, LockRecord
from zkv.client.locks.stamp import LockStamp
from zkv.client.locks.state import LockState
from zkv.client.plans import FullClient, Pause, Step
from zkv.client.results import Entry
from zkv.client.waits.existence import name_whole_wait
from zkv.core.durations import Duration, seconds
from zkv.errors import LockLost, TimedOut, Unavailable, UsageError, ZkvError
from zkv.runtime.clock import now_s
from zkv.runtime.randomness import SYSTEM_RANDOM

MAX_POLL_S: Final = 0.1
"""The longest delay between two attempts to acquire a lock."""
MIN_POLL_S: Final = 0.001
POLL_SHARE: Final = 0.2
"""The delay is this share of the time for which the lock has not changed, so a lock is idle for little of its time."""
MIN_STEP_S: Final = 0.2
"""The shortest timeout of a request in `acquire`, so that it makes one attempt however little time is left."""
MIN_STEP_TRIPS: Final = 3
"""Over slow links, that timeout is this many round trips. A write needs one to the primary and one to its backups."""
CLEANUP_S: Final = 1.0
"""The timeout of each request that releases a lock after an interrupt. It is long enough for a shard takeover."""


class LockLease:
    """The requests of a lock object. `LockOperations` adds its public methods, and the order of its callers."""

    def __init__(self, client: FullClient, name: str, ttl_s: Duration | None) -> None:
        if not isinstance(name, str):
            raise UsageError(f"the name of a lock must be a str, not {name!r}")
        self._client = client
        self.name = name
        self.ttl_s = KEPT_TTL_S if ttl_s is None else ttl_s
        self._is_kept = ttl_s is None
        self._stamp = LockStamp(client, name)
        self._states = PerProcess(partial(LockState, name, self.ttl_s))

    @property
    def ttl_s(self) -> float:
        """The lifetime that the next acquisition or renewal gives the lock, in seconds.

        If you assign it, the lock is no longer renewed in the background after that acquisition or renewal.

        >>> kv.lock("report", ttl_s=5).ttl_s
        5
        """
        return self._ttl_s

    @ttl_s.setter
    def ttl_s(self, ttl_s: Duration) -> None:
        ttl_s = seconds(ttl_s)
        if not isinstance(ttl_s, int | float) or not ttl_s > 0:
            raise UsageError(f"ttl_s of a lock must be a positive number of seconds, not {ttl_s!r}")
        self._ttl_s = ttl_s
        self._is_kept = False

    @property
    def _state(self) -> LockState:
        return self._states.get()

    def _take_steps(self, line: LockLine, deadline: float, limit_s: float) -> Generator[Step, Any, Lease]:
        """Acquire the lock in the cluster. Wait in its line, and then poll until it is free or has expired."""
        last_version = 0
        changed_s = now_s()
        timeout_error: TimedOut | None = None
        failure = f"could not acquire the lock {self.name!r}"
        has_read = False
        read_first = self._state.in_doubt or changed_s >= deadline  # otherwise write first: most locks are free
        shared = self._client._shared_state()
        shortest_s = max(MIN_STEP_S, MIN_STEP_TRIPS * shared.round_trip_bound_ms() / 1000)
        shortest_s += shared.allowance_ms() / 1000
        if not read_first and line.expects_others():
            yield from line.wait()
        while True:
            began_s = now_s()
            step_s = min(max(deadline - began_s, shortest_s), self._client.timeout_s)
            try:
                version = 0
                is_free = True
                if read_first:
                    entry = yield self._state.key.read(step_s)
                    version = 0 if entry is None else entry.version
                    has_read = True
                    if version != last_version:
                        last_version = version
                        changed_s = now_s()
                    if entry is not None and not self._state.has_written(entry):
                        is_free = yield from self._has_expired(entry, step_s)
                if is_free:
                    lease = yield from self._try_write(version, began_s, step_s)
                    if lease is not None:
                        return lease
                timeout_error = None
            except TimedOut as error:
                timeout_error = error  # if the write took effect anyway, the next read finds this owner
            except Unavailable as error:
                if now_s() >= deadline:
                    name_whole_wait(error, failure, limit_s)
                raise
            left_s = deadline - now_s()
            if left_s <= 0 and timeout_error is not None:
                name_whole_wait(timeout_error, failure, limit_s)
                raise timeout_error  # it is unknown whether another client holds the lock
            if left_s <= 0 and has_read:
                yield from self._stamp_for_holder()
                raise TimedOut(f"{failure} within {limit_s:g} s", outcome_unknown=False)
            if timeout_error is None and left_s > 0:
                line.has_waited = True
                if (yield from line.wait()):
                    read_first = False
                    continue
            if read_first and left_s > 0:
                pause_s = min(max(MIN_POLL_S, POLL_SHARE * (now_s() - changed_s)), MAX_POLL_S)
                yield Pause(max(0.0, min(pause_s * SYSTEM_RANDOM.uniform(0.5, 1.0), deadline - now_s())))
            # Alternate, because a client that always reads first loses the race against clients that write at once.
            read_first = not read_first or self._state.in_doubt

    def _try_write(self, version: int, began_s: float, step_s: float) -> Generator[Step, Any, Lease | None]:
        """Acquire the lock if its key still has `version`."""
        state = self._state
        key = state.key
        key.ttl_s = ttl_s = self.ttl_s
        state.in_doubt = True
        taken: int | None = yield key.write(version, step_s)
        if taken is None:
            state.in_doubt = False
            return None
        lease = state.lease = Lease(key, token=taken, version=taken, until_s=began_s + ttl_s)
        state.in_doubt = False
        yield from self._write_stamp(lease)
        return lease

    def _keep(self, lease: Lease) -> None:
        """Have a lock without a `ttl_s` renewed in the background."""
        state = self._state
        if not self._is_kept or state.lease is not lease:
            return
        client = self._client
        reference = weakref.ref(self)

        def has_live_holder() -> bool:
            return state.lease is lease and state.has_live_holder(is_referenced=reference() is not None)

        keeper = state.keeper = state.keeper or keeper_of(client._shared_state())
        keeper.add(KeptLock(self.name, lease, client, client._handle, has_live_holder))

    def _has_expired(self, entry: Entry, step_s: float) -> Generator[Step, Any, bool]:
        """Return whether another holder wrote this version of the lock at least its `ttl_s` ago, by its own clock."""
        state = self._state
        seen = self._state.key.state(entry.version, entry.value)
        if seen != state.seen:
            # Use the time of the reply, not of the request: the holder may have renewed the lock in between.
            state.seen, state.seen_s, state.stamp_reading = seen, now_s(), None
        lifetime_s = state.key.lifetime_s(entry.value) * (1 + self._client._shared_state().drift_margin)
        if state.stamp_reading is None and now_s() - state.seen_s < lifetime_s:
            state.stamp_reading = reading = yield from self._stamp.read(seen, min(step_s, self._stamp_timeout_s))
            if reading is not None and reading.age_s is not None:
                state.seen_s = min(state.seen_s, now_s() - reading.age_s)
        return now_s() - state.seen_s >= lifetime_s

    @property
    def _stamp_timeout_s(self) -> float:
        """The timeout of a stamp operation. It is short, so that an unavailable stamp shard does not use up `ttl_s`."""
        return float(min(max(self.ttl_s / 10, MIN_STEP_S), CLEANUP_S, self._client.timeout_s))

    def _write_stamp(self, lease: Lease) -> Generator[Step, Any, None]:
        """Stamp the version of the lock that this holder has just written."""
        written = yield from self._stamp.write(lease.key.state(lease.version), self._stamp_timeout_s)
        lease.stamp_version = written or lease.stamp_version

    def _stamp_for_holder(self) -> Generator[Step, Any, None]:
        """Before timing out, stamp a lock that has no stamp, so that later attempts count the time observed."""
        state = self._state
        if state.stamp_reading is None or state.stamp_reading.age_s is not None:
            return
        version = state.stamp_reading.version
        state.stamp_reading = None
        timeout_s = min(MIN_STEP_S, self._client.timeout_s)
        age_s = now_s() - state.seen_s
        written = yield from self._stamp.write(state.seen, timeout_s, age_s=age_s, if_version=version)
        with suppress(ZkvError):
            if written and (yield self._state.key.read(timeout_s)) is None:  # it was released meanwhile
                yield from self._stamp.delete(written, timeout_s)

    def _renew_steps(self, caller: Caller) -> Generator[Step, Any, None]:
        state = self._state
        lease = self._lease_for(caller)
        if not self._is_kept:
            state.stop_keeping()  # the program may have assigned `ttl_s`
        while True:
            lease.key.ttl_s = ttl_s = self.ttl_s
            until_s = now_s() + ttl_s
            lease.until_s = min(lease.until_s, until_s)  # a shorter lifetime can take effect without a reply
            renewed = yield lease.key.write(lease.version)
            if renewed is not None:
                break
            yield from self._refresh_version(caller, lease)
        lease.extend(renewed, until_s)
        claim = state.claim_of(caller)
        if claim is not None:
            claim.knows_expiry = False
            self._keep(lease)  # the keeper has given up if the holder had seen the lock expire
        yield from self._write_stamp(lease)

    def _release_steps(self, caller: Caller) -> Generator[Step, Any, None]:
        state = self._state
        lease = self._lease_for(caller)
        owner = state.claim_of(caller)
        if owner is None:
            raise self._not_holder_error()
        in_doubt = False
        try:
            state.stop_keeping()  # first, so that the lock expires if the release fails
            while True:
                try:
                    if (yield lease.key.delete(lease.version)) is not None:
                        break
                except Unavailable as error:
                    # An interrupt in another thread may have closed the shared connection.
                    if in_doubt or type(error) is not Unavailable:
                        raise
                    in_doubt = True
                    continue
                if not in_doubt:
                    yield from self._refresh_version(caller, lease)
                    continue
                entry = yield lease.key.read()
                if not lease.key.is_ours(entry) or state.lease is not lease:
                    break
                lease.version = entry.version
            if state.lease is lease:  # otherwise the lock had expired, and the next caller has it already
                state.lease = None
            yield from self._stamp.delete(lease.stamp_version, self._stamp_timeout_s)
            if state.local_owner is owner:
                state.release_locally()
        except ZkvError as error:
            if in_doubt or error.outcome_unknown:
                lease.until_s = 0.0  # another client may have the lock by now
            owner.knows_expiry = True
            raise
        except BaseException:
            if state.local_owner is owner:
                self._abandon()
                state.release_locally()
            raise

    def _lease_for(self, caller: Caller) -> Lease:
        """Return the lease that the caller wants to renew or release. Raises UsageError and LockLost."""
        state = self._state
        lease = state.lease_for(caller)
        if lease is not None:
            return lease
        if state.contenders.get(caller):
            state.contenders[caller] = False
            reason = "another caller that shares this object took it over"
            raise LockLost(f"the lock {self.name!r} is no longer held: {reason}")
        if state.lease is not None:
            raise self._not_holder_error()
        raise UsageError(f"the lock {self.name!r} is not held through this object: acquire() it first")

    def _not_holder_error(self) -> UsageError:
        return UsageError(
            f"the lock {self.name!r} is held by another thread or task: acquire() it first. If the holder has handed "
            "it over, first assign the holder's token to `lock.token`"
        )

    # --- recovery from interrupts and lost replies --------------------------------------------------------------------

    def _abandon(self) -> None:
        """Release the lock after an interrupt, if it is held or may be held."""
        if self._state.in_doubt or self._state.lease is not None:
            # Switch to a new owner id, so that the cleanup cannot delete a lock that is acquired later.
            left = self._state.key
            self._state.key = LockRecord(self.name, self.ttl_s)
            self._state.end_lease()
            self._state.in_doubt = False
            self._state.abandoned.append(left)
            self._run_cleanup(_cleanup_steps(left, self._stamp))

    def _run_cleanup(self, steps: Generator[Step, Any, None]) -> None:
        """Run the cleanup steps, either immediately or in a separate task."""
        raise NotImplementedError

    def _refresh_version(self, caller: Caller, lease: Lease) -> Generator[Step, Any, None]:
        """Read the lock after a version mismatch, and adopt its version. Raise LockLost if the lease has ended.

        The lock is still held if the mismatch comes from the keeper's renewal, or from a write whose reply was lost.
        """
        state = self._state
        entry = yield lease.key.read()
        if state.lease is lease and lease.key.is_ours(entry):
            lease.version = entry.version
            return
        lease.until_s = 0.0
        # Only the holder frees the object. A rival must not acquire it while the holder knows nothing of the loss.
        if state.lease is lease and state.claim_of(caller) is not None:
            state.end_lease()
            state.release_locally()
        reason = "it was released, or the cluster was restarted without its data or from a backup"
        if entry is not None:
            reason = f"another client acquired it after its ttl_s of {self.ttl_s:g} s, or its key was deleted"
        raise LockLost(f"the lock {self.name!r} is no longer held: {reason}")


def _cleanup_steps(key: LockRecord, stamp: LockStamp) -> Generator[Step, Any, None]:
    """Delete the lock and its stamp if this owner holds it.

    A write of this owner that is still in flight takes effect before the read or never, because the client has
    cancelled it (SAFETY 24).
    """
    try:
        entry = yield key.read(CLEANUP_S)
        if key.is_ours(entry):
            yield key.delete(entry.version, CLEANUP_S)
            reading = yield from stamp.read(key.state(entry.version), MIN_STEP_S)
            if reading is not None and reading.age_s is not None:
                yield from stamp.delete(reading.version, MIN_STEP_S)
    except ZkvError:
        pass  # the lock becomes free when its time to live has passed
