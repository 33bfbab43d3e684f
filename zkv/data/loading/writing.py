"""Writes a source into a cluster of any size: first its values, as concurrent calls, and then its collections."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import chain, compress
from typing import TYPE_CHECKING, Final, NamedTuple

from zkv.client.internal.plans import Many, error_of, fetch_map, rejection_of, result_of, run_plan
from zkv.client.internal.stored_keys import execute
from zkv.core import operations
from zkv.core.durations import Duration
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.data.loading.batches import LoadBatch, prepare_put, stored_size
from zkv.data.loading.rebuilding import Copy
from zkv.data.loading.replacing import Replacer
from zkv.data.loading.source import Reading, Source
from zkv.data.tally import Loaded, LoadTally, main_error
from zkv.errors import ProtocolError, ZkvError
from zkv.migrations.loaded_jobs import LoadedJobs

if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.core.client.calls import Call

CONCURRENT_CALLS: Final = 3
CONCURRENT_BYTES: Final = 8 * 2**20
"""Limit on the values of the calls in flight; a larger batch is sent alone.

A node holds several copies of a request until it is committed, and they do not count towards its memory limit.
"""


def load(
    kv: Client,
    source: Source,
    *,
    if_absent: bool = False,
    timeout_s: Duration | None = None,
    show: Callable[[int], object] = lambda _: None,
    tally: LoadTally | None = None,
) -> Loaded:
    """Write the keys of a source. With `if_absent`, existing keys are left unchanged.

    `timeout_s` applies to each call. `show` receives the number of the source's keys that have been dealt with.

    Raises ZkvError. `tally` then tells how many keys were written, and repeating the load writes the rest.
    """
    counted = tally or LoadTally()
    with source.read() as reading:

        def outcome() -> Loaded:
            return counted.loaded.plus(reading.skipped())

        counted.on_change = lambda: show(sum(outcome()))
        Writer(kv, source.now_ms, counted, if_absent=if_absent, timeout_s=timeout_s).write(reading)
        return outcome()


class Writer:
    """Writes one reading of a source. `now_ms` returns the origin time, and the other arguments are those of `load`."""

    def __init__(
        self,
        kv: Client,
        now_ms: Callable[[], int],
        tally: LoadTally,
        *,
        if_absent: bool = False,
        timeout_s: Duration | None = None,
    ) -> None:
        self._kv = kv
        self._now_ms = now_ms
        self._tally = tally
        self._if_absent = if_absent
        self._timeout_s = timeout_s
        self._in_flight: deque[_Sent] = deque()
        self._errors: list[ZkvError] = []

    def write(self, reading: Reading) -> None:
        """Write all keys, or stop at the first error and raise it."""
        jobs = reading.old_jobs
        self._write_batches(reading.batches if jobs is None else _without_jobs(reading.batches, jobs))
        if not self._errors:
            try:
                self._write_collections(reading.collections)
                if jobs is not None:  # last, because a collection of the source replaces its whole queue
                    self._write_jobs(jobs)
            except ZkvError as error:
                self._errors.append(error)
        failure = main_error(self._errors)
        if failure:
            counts = self._tally.counts
            failure.outcome_unknown = bool(counts.done or counts.unknown)  # as for any call with many writes
            raise failure

    def _write_batches(self, batches: Iterable[LoadBatch]) -> None:
        op = operations.PUT_IF_ABSENT if self._if_absent else operations.PUT
        put = _BatchWriter(self._kv, self._now_ms, op, self._timeout_s)
        pool = ThreadPoolExecutor(CONCURRENT_CALLS, thread_name_prefix="zkv-load")
        try:
            try:
                for batch in batches:
                    value_bytes = sum(map(stored_size, batch.values))
                    self._collect_outcomes(CONCURRENT_CALLS - 1, max(0, CONCURRENT_BYTES - value_bytes))
                    if self._errors:
                        break
                    self._tally.begin(len(batch.keys))
                    self._in_flight.append(_Sent(len(batch.keys), value_bytes, pool.submit(put, batch)))
            except (ZkvError, OSError):  # the file has changed or has become unreadable
                self._collect_outcomes()
                raise
            self._collect_outcomes()  # also after an error, to learn the outcome of the calls in flight
        finally:
            # After Ctrl-C, do not wait for calls in flight. They finish when the client closes, or at their deadline.
            pool.shutdown(wait=False, cancel_futures=True)

    def _collect_outcomes(self, max_calls: int = 0, max_bytes: int = 0) -> None:
        """Wait for the oldest calls, until at most `max_calls` with at most `max_bytes` are in flight."""
        in_flight = self._in_flight
        while len(in_flight) > max_calls or sum(sent.value_bytes for sent in in_flight) > max_bytes:
            oldest = in_flight.popleft()
            outcome = oldest.outcome.result()
            self._tally.settle(oldest.keys, outcome.loaded, outcome.unknown)
            if outcome.error:
                self._errors.append(outcome.error)

    def _write_collections(self, collections: Iterable[Copy]) -> None:
        copies = self._unexpired(collections)
        first = next(copies, None)
        if first is None:
            return
        replacer = Replacer(
            self._kv.manager, self._now_ms, self._tally, if_absent=self._if_absent, timeout_s=self._timeout_s
        )
        run_plan(self._kv, replacer.write(chain([first], copies)))

    def _unexpired(self, collections: Iterable[Copy]) -> Iterator[Copy]:
        for copy in collections:
            if copy.has_expired(self._now_ms()):
                self._tally.settle(0, Loaded(expired=1))
            else:
                yield copy

    def _write_jobs(self, jobs: LoadedJobs) -> None:
        """Add the converted jobs to their queues, and count the keys that they replace as written."""
        kv = self._kv
        timeout_s = self._timeout_s
        for collection, call, keys in jobs.calls():
            with self._tally.sending(keys):
                (reply,) = execute(kv, operations.COLLECTION, [collection], values=[call], timeout_s=timeout_s)
                result_of(reply, collection, fetch_map(kv, timeout_s))
            self._tally.settle(keys, Loaded(keys=keys))
        if jobs.clocks:
            self._tally.settle(0, Loaded(keys=jobs.clocks))


def _without_jobs(batches: Iterable[LoadBatch], jobs: LoadedJobs) -> Iterator[LoadBatch]:
    """Yield the batches without the entries that `jobs` converts."""
    for batch in batches:
        is_withheld = list(map(jobs.withhold, batch.keys, batch.values, batch.expiries))
        if not any(is_withheld):
            yield batch
        elif not all(is_withheld):
            is_plain = [not each for each in is_withheld]
            yield batch._replace(
                keys=list(compress(batch.keys, is_plain)),
                values=list(compress(batch.values, is_plain)),
                expiries=list(compress(batch.expiries, is_plain)),
            )
    for key, value, expires_ms in jobs.other_entries():
        yield LoadBatch([key], [value], [expires_ms])


class _Outcome(NamedTuple):
    """The outcome of one batch."""

    loaded: Loaded
    unknown: int = 0
    """Number of keys whose outcome is unknown."""
    error: ZkvError | None = None


class _Sent(NamedTuple):
    """A batch in flight."""

    keys: int
    value_bytes: int
    outcome: Future[_Outcome]


class _BatchWriter:
    """Writes one batch for each call. Thread-safe."""

    def __init__(self, kv: Client, now_ms: Callable[[], int], op: int, timeout_s: Duration | None) -> None:
        self._kv = kv
        self._now_ms = now_ms
        self._op = op
        self._timeout_s = timeout_s

    def __call__(self, batch: LoadBatch) -> _Outcome:
        put = prepare_put(batch, self._now_ms())
        outcome = _Outcome(Loaded())
        if put.keys:
            plan = Many(
                operations.PUT_IF_ABSENT if batch.if_absent else self._op,
                put.keys,
                self._finish,
                values=put.values,
                ttls=put.ttls,
                timeout_s=self._timeout_s,
                stored=True,
            )
            try:
                outcome = run_plan(self._kv, plan)
            except ZkvError as error:
                outcome = outcome._replace(unknown=len(put.keys), error=error)
        return outcome._replace(loaded=outcome.loaded._replace(expired=put.expired))

    def _finish(self, call: Call, shard_map: ShardMap) -> _Outcome:
        """Count the operations of a finished call by their outcome."""
        _, results, statuses, sources = call.columns()
        call.batches.clear()  # break the reference cycle, so that large batches are freed at once
        if not call.failures and not any(statuses):
            return _Outcome(Loaded(keys=call.count))
        errors: list[ZkvError] = []
        kept = 0
        for index, (key, result, status, source) in enumerate(zip(call.keys, results, statuses, sources, strict=True)):
            if index in call.failures:
                errors.append(error_of(call.failures[index], self._kv.manager))
            elif status == wire.UNMET:
                kept += 1
            elif status != wire.OK:
                text = f"{shard_map.name_of(source)} replied to a put with unexpected status {status}"
                refusal = rejection_of(status, result, source, key, shard_map)
                errors.append(refusal or ProtocolError(text, outcome_unknown=True))
        loaded = Loaded(keys=call.count - kept - len(errors), kept=kept)
        return _Outcome(loaded, sum(error.outcome_unknown for error in errors), main_error(errors))
