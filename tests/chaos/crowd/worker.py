"""Let a crowd of callers share one client and one key, in bursts that alternate between tasks and threads.

The callers of a burst start together. They increment a new counter with transactions, atomic batches, `update` and
`incr`, or they take a lock. Some have short timeouts, and some tasks are cancelled while they wait. The last two bursts
run when the faults are over, and all their calls must succeed. Half of the bursts use a namespace in braces.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import Any, Final, NamedTuple

from tests.chaos.crowd.check import Draw, check_burst
from tests.chaos.load import SHORT_TIMEOUTS_S, RateLimiter
from tests.chaos.processes import TIMEOUT_S, Worker, WorkerJob
from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from zkv.client import AsyncClient, Client
from zkv.errors import ZkvError

CALLERS: Final = 96
"""Many times the number of requests that a client keeps in flight to one node."""
TRANSACT = "transact"
BATCH = "batch"
UPDATE = "update"
INCR = "incr"
LOCK = "lock"
KINDS: Final = (*(TRANSACT, BATCH) * 6, UPDATE, INCR, LOCK)
"""Repeated kinds are chosen more often."""
HURRIED_SHARE: Final = 0.1
"""The fraction of calls that have a short timeout, and also of the tasks that are cancelled."""
NAMESPACE: Final = "{crowd}"
LOCK_NAME: Final = "crowd"
LOCK_TTL_S: Final = 3.0
CALM_TIMEOUT_S: Final = 3 * TIMEOUT_S
"""The timeout of the last bursts, and of reading the results of a burst after the faults."""
SUCCEEDED: Final = "crowd calls that succeeded"
FAILED: Final = "crowd calls that failed"


class Call(NamedTuple):
    """What one caller does."""

    kind: str
    counter: str
    receipt: str | None
    timeout_s: float
    cancel_s: float | None
    """When a task is cancelled, if ever."""


class CrowdWorker(Worker):
    """Runs one burst after another, and checks each before it starts the next."""

    def __init__(self, job: WorkerJob) -> None:
        super().__init__(job)
        self._bursts = count()
        self._draws: list[Draw] = []
        """The calls of the current burst that have ended, except those of the lock."""

    def run(self) -> None:
        """Work until `stopped` is set, and record the violations."""
        manager = self.job.manager
        pace = RateLimiter(self.job.per_s / CALLERS)
        namespaces = (None, NAMESPACE)
        async_clients = [AsyncClient(manager, timeout_s=TIMEOUT_S, namespace=name) for name in namespaces]
        with ExitStack() as stack, asyncio.Runner() as runner:
            clients = [stack.enter_context(Client(manager, timeout_s=TIMEOUT_S, namespace=name)) for name in namespaces]

            def burst(*, is_calm: bool) -> None:
                number = next(self._bursts)
                turn = (number + 1) // 2 % 2
                kv = clients[turn]
                async_kv = async_clients[turn]
                calls = self._plan(f"crowd:{number}", is_calm=is_calm)
                if number % 2:
                    with ThreadPoolExecutor(CALLERS) as threads:
                        list(threads.map(lambda call: self._call(kv, call), calls))
                else:
                    runner.run(self._call_in_tasks(async_kv, calls))
                self._audit(kv, calls)

            try:
                while not self.stopped.is_set():
                    burst(is_calm=False)
                    self.stopped.wait(pace.delay_s())
                failed = self.report.counts[FAILED]
                for _ in range(2):
                    burst(is_calm=True)
                late = self.report.counts[FAILED] - failed
                if late:
                    self.recorder.violation("unavailable", f"{late} of {2 * CALLERS} calls failed after the faults")
            finally:
                for client in async_clients:
                    runner.run(client.close())

    def _plan(self, counter: str, *, is_calm: bool) -> list[Call]:
        """Choose the calls of a burst. Half of the bursts during the faults have only one kind of call."""
        rng = self.rng
        kinds = KINDS if is_calm or rng.random() < 0.5 else [rng.choice((TRANSACT, BATCH, UPDATE, LOCK))]
        calls = []
        for number, kind in enumerate(rng.choices(kinds, k=CALLERS)):
            receipt = f"{counter}:{number}" if kind in (TRANSACT, BATCH) else None
            timeout_s = rng.choice(SHORT_TIMEOUTS_S) if rng.random() < HURRIED_SHARE else TIMEOUT_S
            cancel_s = rng.uniform(0, max(SHORT_TIMEOUTS_S)) if rng.random() < HURRIED_SHARE else None
            calls.append(Call(kind, counter, receipt, *((CALM_TIMEOUT_S, None) if is_calm else (timeout_s, cancel_s))))
        return calls

    # --- Calls --------------------------------------------------------------------------------------------------------

    def _call(self, kv: Client, call: Call) -> None:
        with self._recording(call) as results:
            if call.kind == LOCK:
                lock = kv.lock(LOCK_NAME, LOCK_TTL_S)
                asked_ms = self.recorder.now_ms()
                token = lock.acquire(call.timeout_s)
                try:
                    with self._holding(kv.namespace, lock, token, asked_ms):
                        kv.get(call.counter)
                finally:
                    lock.release()
            else:
                results.append(_start_draw(kv, call, _draw))

    async def _call_in_tasks(self, kv: AsyncClient, calls: Sequence[Call]) -> None:
        await asyncio.gather(*(self._call_in_task(kv, call) for call in calls))

    async def _call_in_task(self, kv: AsyncClient, call: Call) -> None:
        with self._recording(call) as results:
            async with asyncio.timeout(call.cancel_s):
                if call.kind == LOCK:
                    lock = kv.lock(LOCK_NAME, LOCK_TTL_S)
                    asked_ms = self.recorder.now_ms()
                    token = await lock.acquire(call.timeout_s)
                    try:
                        with self._holding(kv.namespace, lock, token, asked_ms):
                            await kv.get(call.counter)
                    finally:
                        await lock.release()
                else:
                    results.append(await _start_draw(kv, call, _draw_async))

    @contextmanager
    def _recording(self, call: Call) -> Iterator[list[Any]]:
        """Record how the block ends, and suppress its error. The block adds the call's result to the yielded list."""
        start_ms = self.recorder.now_ms()
        outcome = OK
        results = list[Any]()
        try:
            yield results
        except ZkvError as error:
            self.record_error(f"{call.kind} in a crowd", error)
            outcome = UNKNOWN if error.outcome_unknown else NOT_DONE
        except TimeoutError:  # the task was cancelled
            outcome = UNKNOWN
        with self._lock:
            self.report.counts[SUCCEEDED if outcome == OK else FAILED] += 1
            if call.kind != LOCK:
                ticket = 0
                if outcome == OK:
                    ticket = results[0][0] if call.kind == BATCH else results[0]
                self._draws.append(Draw(call.kind, call.receipt, start_ms, self.recorder.now_ms(), outcome, ticket))

    @contextmanager
    def _holding(self, namespace: str | None, lock: Any, token: int, asked_ms: float) -> Iterator[None]:
        """Record that the lock is held during the block, for `check_locks`."""
        got_ms = self.recorder.now_ms()
        yield
        now_ms = self.recorder.now_ms()
        held_ms = now_ms if lock.held else got_ms
        name = LOCK_NAME if namespace is None else f"{LOCK_NAME} in {namespace}"
        self.recorder.note("lock", name=name, asked_ms=asked_ms, got_ms=got_ms, held_ms=held_ms, token=token)

    # --- Checks -------------------------------------------------------------------------------------------------------

    def _audit(self, kv: Client, calls: Sequence[Call]) -> None:
        """Read the keys of a burst as soon as the faults allow it, check its calls, and delete the keys."""
        keys = [calls[0].counter, *(call.receipt for call in calls if call.receipt is not None)]
        draws = self._draws
        self._draws = []
        while True:
            is_calm = self.stopped.is_set()
            try:
                total, *values = kv.mget(keys, atomic=True, timeout_s=CALM_TIMEOUT_S if is_calm else TIMEOUT_S)
                break
            except ZkvError as error:
                self.record_error("audit of a crowd", error)
                if is_calm:
                    self.recorder.violation("unavailable", f"{keys[0]} cannot be read after the faults: {error!r}")
                    return
                self.stopped.wait(0.5)
        receipts = {key for key, value in zip(keys[1:], values, strict=True) if value is not None}
        for violation in check_burst(draws, total or 0, receipts):
            self.recorder.violation(violation.kind, f"in {keys[0]}, {violation}")
        try:
            kv.mdelete(keys)
        except ZkvError as error:
            self.record_error("mdelete", error)


def _start_draw(kv: Any, call: Call, transaction: Any) -> Any:
    """Draw a ticket, and return what the blocking or asyncio client returns. For a batch, the ticket comes first."""
    if call.kind == TRANSACT:
        return kv.transact(transaction, call, timeout_s=call.timeout_s)
    if call.kind == UPDATE:
        return kv.update(call.counter, lambda total: total + 1, 0, timeout_s=call.timeout_s)
    if call.kind == INCR:
        return kv.incr(call.counter, timeout_s=call.timeout_s)
    batch = kv.pipeline(atomic=True, timeout_s=call.timeout_s)
    batch.incr(call.counter)
    batch.put(call.receipt, True)
    return batch.execute()


def _draw(tx: Any, call: Call) -> Any:
    tx.put(call.receipt, True)
    return tx.incr(call.counter)


async def _draw_async(tx: Any, call: Call) -> Any:
    await tx.put(call.receipt, True)
    return await tx.incr(call.counter)
