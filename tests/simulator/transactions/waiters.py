"""Wait in every way that the client offers, and check that each waiter is woken promptly (SAFETY 55).

A *case* has a key, some waiters that run the production code, and a cause, which makes their condition true after
healing. Invariants: no waiter returns before its cause; each returns within `Waiters._prompt_ms` once its condition is
true and it can reach its node; and none with a timeout reports that nothing has happened after that.

Some waiters begin during the faults, some wait behind a client that dies, and in some runs an outage hides the causes.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from math import inf
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.processes import ClientProcess
from tests.simulator.transactions.followers import may_lack_note
from tests.simulator.transactions.functions import EXPECTED_ERRORS, Actions, RecordingTransaction
from tests.simulator.transactions.interpreter import Interpreter
from tests.simulator.transactions.namespace import InNamespace
from tests.simulator.waiting_client import WaitingOwner
from zkv.client.collections.deques import DequeOperations
from zkv.client.collections.sets import SetOperations
from zkv.client.collections.sorted_sets import SortedSetOperations
from zkv.client.plans import One, Pause, Procedure
from zkv.client.queues import several_queues
from zkv.client.queues.work_queue import QueueOperations
from zkv.client.streams.followers import FollowerOperations
from zkv.client.streams.ids import packed_id
from zkv.client.streams.stream import StreamOperations
from zkv.client.waits.first import FirstOperations
from zkv.client.waits.watch import WatchOperations
from zkv.core import operations
from zkv.core.client.liveness import HELLO_MS, MANAGER_MAX_MS
from zkv.core.client.replies import RESULT_LOST
from zkv.core.client.waits.subscription import ANSWER_MS
from zkv.core.node.storage import sessions
from zkv.core.protocol import wire
from zkv.core.protocol.streams import ZERO_ID
from zkv.core.protocol.waits import HOLD_MS
from zkv.errors import EntriesLost, WatchLost, ZkvError

PROMPT_MS: Final = 150.0
"""A waiter returns within this time after its cause."""
LOST_POLL_MS: Final = 1.2 * (HOLD_MS + ANSWER_MS)
"""The time in which a client with a slow clock notices that a poll or its reply is lost."""
OUTAGE_SHARE: Final = 0.25
CAUSE_MS: Final = 8000.0
"""Time limit for the causes to be written."""
CASES: Final = 10
DELAYS_S: Final = (0.0, 0.05, 0.2)
HIDE_S: Final = 0.1
NEVER_S: Final = 600.0
RETRY_S: Final = 0.02


def steps_of(handle: Any, method: str, *arguments: Any, **options: Any) -> Procedure[Any]:
    """Run an operation of a client, a collection or a queue."""
    plan = getattr(type(handle), method).plan(handle, *arguments, **options)
    return (yield plan) if isinstance(plan, One) else (yield from plan)


def _write(op: int, key: bytes, value: Any = None, ttl_ms: int = 0) -> One[int]:
    return One(op, key, lambda reply, _: reply.version, value=value, ttl_ms=ttl_ms)


class Owner(InNamespace, WaitingOwner, FirstOperations):
    """A client with all operations that wait."""


class _Queue(QueueOperations):
    """A queue under a bytes key. Its worker raises errors instead of warnings."""

    _has_connected = property(lambda self: False, lambda self, value: None)

    def __init__(self, owner: Any, key: bytes, hide_s: float = NEVER_S, tries: int | None = None) -> None:
        super().__init__(owner, key.decode(), hide_s, tries)
        self._keys.collection = key  # type: ignore[assignment]


class Case:
    """One way to wait, and one way to end that wait."""

    needs_preparation = False
    """Whether its waiters can begin only after `prepare`, and so after healing."""
    reports_silence = True
    """Whether the result of `wait` at its timeout says that the cause has not happened."""
    passes_on = False
    """Whether its waiters return one after the other, so that an outage delays the last by more than it lasts."""

    def __init__(self, key: bytes, rng: random.Random, actions: Actions) -> None:
        self.key = key
        self.rng = rng
        self.actions = actions
        self.waiters = rng.choice((1, 1, 2, 3))
        self.returned = 0
        self.has_begun = self.is_caused = False
        self.due_ms = inf
        """The true time from which the conditions of all its waiters hold."""
        self.variant = self.choose()

    def __repr__(self) -> str:
        return f"{self.waiters} × {type(self).__name__.strip('_')}{self.variant} of {self.key!r}"

    def choose(self) -> tuple[Any, ...]:
        """Return the random details of the case."""
        return ()

    def prepare(self, owner: Owner) -> Procedure[None]:
        """Write what must exist before the waiters begin."""
        yield from ()

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        """Wait, and return something true unless the timeout has passed."""
        raise NotImplementedError

    def cause(self, owner: Owner) -> Procedure[float]:
        """Make the conditions of the waiters true, and return after how many seconds they will be."""
        raise NotImplementedError

    def _add(self, owner: Owner, add: Callable[[Any], Procedure[Any]], shards: int) -> Procedure[float]:
        """Run `add` alone, or in a transaction on one key or, with further `shards`, on several."""

        def function(tx: RecordingTransaction) -> Procedure[None]:
            yield from add(tx.operations)
            for number in range(shards - 1):
                yield from steps_of(DequeOperations(tx.operations, b"beside%d" % number + self.key), "append", 0)

        if not shards:
            yield from add(owner)
        else:
            error = yield from self.actions.transact(owner.process, function, 3.9)
            if error:
                raise error
        return 0.0


class _Pop(Case):
    def choose(self) -> tuple[Any, ...]:
        return self.rng.choice(("popleft", "pop", "pop_min")), self.rng.choice((0, 0, 1, 3))

    def _handle(self, owner: Any) -> Any:
        return (SortedSetOperations if self.variant[0] == "pop_min" else DequeOperations)(owner, self.key)

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        try:
            return (yield from steps_of(self._handle(owner), self.variant[0], timeout_s=timeout_s))
        except LookupError:
            return None

    def cause(self, owner: Owner) -> Procedure[float]:
        def add(target: Any) -> Procedure[None]:
            for item in range(1, self.waiters + 1):
                yield from steps_of(self._handle(target), "add" if self.variant[0] == "pop_min" else "append", item)

        return self._add(owner, add, self.variant[1])


class _NewJob(Case):
    """Workers wait for jobs with a delay and a priority, perhaps behind one that is due much later."""

    def choose(self) -> tuple[Any, ...]:
        return self.rng.choice(DELAYS_S), self.rng.choice((-5, 0, 5)), self.rng.random() < 0.4

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        return _Queue(owner, self.key)._take_steps(1, timeout_s)

    def cause(self, owner: Owner) -> Procedure[float]:
        queue = _Queue(owner, self.key)
        (delay_s, priority, has_later_job) = self.variant
        if has_later_job:
            yield from steps_of(queue, "put", 0, delay_s=NEVER_S, priority=self.rng.choice((-9, 0, 9)), id="later")
        for number in range(self.waiters):
            yield from steps_of(queue, "put", 0, delay_s=delay_s, priority=priority, id=str(number))
        return float(delay_s)


class _AnyJob(_NewJob):
    """Celery's workers wait for several queues at once, and take nothing."""

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        queues: list[Any] = [_Queue(owner, b"empty" + self.key), _Queue(owner, self.key)]
        return queues[1:] == (
            yield from several_queues._wait_steps(queues, owner.process.now_ms() / 1000 + timeout_s, None)
        )


class _ExpiredLease(_NewJob):
    """One job passes from worker to worker, because none completes it."""

    reports_silence = False  # another worker may hold the job at that moment
    passes_on = True

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        return _Queue(owner, self.key, HIDE_S)._take_steps(1, timeout_s)

    def cause(self, owner: Owner) -> Procedure[float]:
        yield from steps_of(_Queue(owner, self.key), "put", 0, priority=self.variant[1], id="only")
        return (self.waiters - 1) * (HIDE_S + PROMPT_MS / 1000)


class _ReturnedJob(_NewJob):
    """A worker releases its jobs, shortens their leases, or revives them as dead letters."""

    needs_preparation = True

    def choose(self) -> tuple[Any, ...]:
        return *super().choose()[:2], self.rng.choice(("release", "extend", "revive"))

    def prepare(self, owner: Owner) -> Procedure[None]:
        queue = self._queue = _Queue(owner, self.key, tries=1 if self.variant[2] == "revive" else None)
        self._jobs = []
        for number in range(self.waiters):
            yield from steps_of(queue, "put", 0, priority=self.variant[1], id=str(number))
            self._jobs += yield from queue._claim_steps(1)

    def cause(self, owner: Owner) -> Procedure[float]:
        queue = self._queue
        (delay_s, _, method) = self.variant
        if method == "extend":
            yield from steps_of(queue, "extend", *self._jobs, hide_s=delay_s)
        else:
            yield from steps_of(queue, "release", *self._jobs, delay_s=delay_s)
        if method == "revive":
            yield from steps_of(queue, "revive", *(yield from steps_of(queue, "dead")))
        return float(delay_s)


class _Entry(Case):
    """A reader, a follower or `wait_any` waits for an entry of a stream."""

    def choose(self) -> tuple[Any, ...]:
        how = self.rng.choice(("read", "follow", "wait_any"))
        self.reports_silence = how != "follow"
        return how, self.rng.choice((0, 0, 1, 3))

    def wait(self, owner: Any, timeout_s: float) -> Procedure[Any]:
        stream = StreamOperations(owner, self.key)
        if self.variant[0] == "read":
            return steps_of(stream, "read", timeout_s=timeout_s)
        if self.variant[0] == "follow":
            return self._follow(owner, timeout_s)
        return _is_some(
            steps_of(owner, "wait_any", [SetOperations(owner, b"empty"), (stream, "0-0")], timeout_s=timeout_s)
        )

    def _follow(self, owner: Any, timeout_s: float) -> Procedure[Any]:
        """Poll, and resume after a loss that a new primary cannot rule out. Skipping the entry fails the case."""
        after = ZERO_ID
        while True:
            follower: FollowerOperations = FollowerOperations(owner, self.key, after, from_start=False)
            try:
                return (yield from steps_of(follower, "poll", timeout_s))
            except EntriesLost as error:
                is_first_page = follower._seen is None  # a follower at 0-0 asks for no forgotten stream
                if is_first_page or not may_lack_note(follower, owner.process, self.actions.shard_of(self.key)):
                    raise Violation("wrong-stream", f"a follower is lost without a failover: {self}") from error
                after = packed_id(error.resume_after)

    def cause(self, owner: Owner) -> Procedure[float]:
        return self._add(owner, lambda target: steps_of(StreamOperations(target, self.key), "add", 0), self.variant[1])


class _Keys(Case):
    """`wait` waits for keys, which may have no common prefix."""

    reports_silence = False

    def choose(self) -> tuple[Any, ...]:
        return tuple(start + self.key + end for start, end in self.rng.sample(_AFFIXES, self.rng.choice((1, 2, 4))))

    def wait(self, owner: Owner, timeout_s: float) -> Procedure[Any]:
        yield from owner._wait_steps(self.variant, timeout_s)
        return True

    def cause(self, owner: Owner) -> Procedure[float]:
        for key in self.rng.sample(self.variant, len(self.variant)):
            yield _write(operations.PUT, key, 0)
        return 0.0


class _Write(Case):
    """`wait_for_change` or a watch waits for a put, a delete or an expiry."""

    needs_preparation = True

    def choose(self) -> tuple[Any, ...]:
        self.reports_silence = self.rng.random() < 0.5 or self.actions.sim.settings.history_bytes < 2**20
        changes = ("put", "delete", "expire") if any(self.actions.ttls_ms) else ("put", "delete")
        return "wait_for_change" if self.reports_silence else "watch", self.rng.choice(changes)

    def prepare(self, owner: Any) -> Procedure[None]:
        self.is_caused = self.variant[1] == "expire"
        self._version = yield _write(operations.PUT, self.key, 0, 500 if self.is_caused else 0)
        self._expires_ms = self.actions.sim.clock.now_ms + 500
        watch = WatchOperations(owner, self.key, None)
        watch._random_bits = 1  # a run must not depend on the system's randomness
        yield from watch._begin_steps()
        self._position = watch.position
        self._has_expired = not (yield One(operations.EXISTS, self.key, lambda reply, _: reply.value))

    def wait(self, owner: Any, timeout_s: float) -> Procedure[Any]:
        if self.reports_silence:
            return (yield from steps_of(owner, "wait_for_change", self.key, self._version, timeout_s=timeout_s))
        watch = WatchOperations(owner, self.key, self._position)
        watch._random_bits = 2
        try:
            return self._has_expired or (yield from watch._poll_steps(timeout_s))
        except WatchLost as error:
            raise Violation(
                "wrong-watch", f"a watch is lost after healing, in spite of a long history: {self}"
            ) from error
        finally:
            watch._give_up_polls()

    def cause(self, owner: Owner) -> Procedure[float]:
        if self.variant[1] == "expire":
            return max(0.0, self._expires_ms - self.actions.sim.clock.now_ms) / 1000 + 0.1
        yield _write(operations.PUT, self.key, 1) if self.variant[1] == "put" else _write(operations.DELETE, self.key)
        return 0.0


def _is_some(steps: Procedure[Any]) -> Procedure[bool]:
    return (yield from steps) is not None


_AFFIXES: Final = list(product((b"a", b"b"), (b"", b"x", b"y")))
_KINDS: Final = (
    _Pop,
    _Pop,
    _NewJob,
    _NewJob,
    _NewJob,
    _AnyJob,
    _ExpiredLease,
    _ExpiredLease,
    _ReturnedJob,
    _Entry,
    _Keys,
    _Write,
)


class Waiters:
    """The cases of one run. There are none if a memory limit or a quota could evict or refuse their keys."""

    def __init__(self, actions: Actions, kinds: Sequence[type[Case]] = _KINDS, cases: int = CASES) -> None:
        self._sim = actions.sim
        rng = self._rng = random.Random(f"{self._sim.seed} waiters")
        kinds = () if self._sim.limits_memory else rng.choices(kinds, k=cases)
        keys = (b"awaited%d." % (number - 1) for number in self._sim.serials["awaited keys"])
        self._cases: list[Case] = [kind(next(keys), rng, actions) for kind in kinds]
        self._early = [case for case in self._cases if not case.needs_preparation and rng.random() < 0.3]
        self._has_outage = rng.random() < OUTAGE_SHARE
        self._numbers = self._sim.serials["waiting clients"]
        self._owners: list[Owner] = []

    def start(self) -> None:
        """Start the waiters that go through the faults."""
        if self._early:
            owner = self._new_owner()
            for case in self._early:
                self._sim.clock.after(self._rng.uniform(0.0, 1000.0), partial(self._begin, case, [owner]))

    def _new_owner(self) -> Owner:
        process = ClientProcess(self._sim, f"client-a{next(self._numbers)}", subscribed=self._rng.random() < 0.8)
        self._sim.processes[process.pid] = process
        self._owners.append(Owner(process))
        return self._owners[-1]

    def _run(self, owner: Owner, procedure: Procedure[None]) -> None:
        Interpreter(owner.process, procedure, lambda: None, lambda *_: None).start()

    # --- Waiters and causes -------------------------------------------------------------------------------------------

    def _begin(self, case: Case, owners: Sequence[Owner], timeout_s: float = inf) -> None:
        for owner in self._rng.choices(owners, k=case.waiters):
            self._run(owner, self._wait(case, owner, timeout_s))

    def _wait(self, case: Case, owner: Owner, timeout_s: float) -> Procedure[None]:
        while True:
            ends_ms = owner.process.true_ms(owner.process.now_ms() + 1000 * timeout_s)
            try:
                if (yield from case.wait(owner, timeout_s)):
                    break
            except EXPECTED_ERRORS as error:
                if error.outcome_unknown and case.is_caused:
                    break  # it may have taken its item
                yield Pause(RETRY_S)
                continue
            if ends_ms == inf or ends_ms > case.due_ms + PROMPT_MS:
                raise Violation("stale-read", f"a wait reports that nothing has happened, long after its cause: {case}")
        if not case.is_caused:
            raise Violation("wrong-watch", f"a wait has ended without a cause: {case}")
        self._sim.counters["waiters woken"] += 1
        case.returned += 1

    def _play(self, case: Case, writer: Owner, owners: Sequence[Owner], doomed: Owner) -> Procedure[None]:
        """Prepare a case, and start its waiters."""
        yield from case.prepare(writer)
        if case not in self._early:
            if not case.is_caused and self._rng.random() < 0.3:
                self._run(doomed, self._wait(case, doomed, inf))
                yield Pause(self._rng.uniform(0.0, 0.02))
            is_timed = case.reports_silence and self._rng.random() < (0.6 if self._has_outage else 0.1)
            self._begin(case, owners, 4 * PROMPT_MS / 1000 if is_timed else inf)
        case.has_begun = True

    def _cause(self, case: Case, writer: Owner) -> Procedure[None]:
        case.is_caused = True
        delay_s = yield from case.cause(writer)
        case.due_ms = self._sim.clock.now_ms + 1000 * delay_s / self._sim.clock_rates[0]

    def _surely(self, case: Case, procedure: Procedure[None]) -> Procedure[None]:
        try:
            yield from procedure
        except ZkvError as error:
            if sessions.RESULTS_BYTES >= 1024 or RESULT_LOST[wire.OVERTAKEN] not in str(error):
                raise Violation("unavailable", f"a write fails after healing, for {case}: {error!r}") from error
            self._cases.remove(case)  # this run keeps no results for retries

    # --- The check ----------------------------------------------------------------------------------------------------

    def check_healed(self, wait: Callable[[Callable[[], bool], float], bool]) -> None:
        """Make all conditions true, and check that every waiter returns in time. No shard may have been lost."""
        if not self._cases:
            return
        sim = self._sim
        began_ms = self._sim.clock.now_ms
        changes = self._sim.map_checker.changes
        writer, doomed, *owners = (self._new_owner() for _ in range(4))
        for case in self._cases:
            self._run(writer, self._surely(case, self._play(case, writer, owners, doomed)))
        wait(lambda: all(case.has_begun for case in self._cases), CAUSE_MS)
        sim.run(sim.clock.now_ms + self._rng.choice((0.0, PROMPT_MS)))
        calls = doomed.process.core.calls
        wait(lambda: all(call.op not in operations.WRITES for call in calls), CAUSE_MS)  # it must take no item
        doomed.process.kill()
        hidden = self._isolate(owners) if self._has_outage else []
        for case in self._cases:
            self._run(writer, self._surely(case, self._cause(case, writer)))
        if not wait(lambda: all(case.due_ms < inf for case in self._cases), CAUSE_MS):
            raise Violation("stuck-call", f"the causes of some waits are not written: {self._cases}")
        reachable_ms = self._end_outage(hidden, owners) if hidden else -inf
        for case in self._cases:
            limit_ms = max(case.due_ms, reachable_ms, began_ms + LOST_POLL_MS if case in self._early else -inf)
            if hidden and case.passes_on:
                limit_ms += case.due_ms - began_ms
            self._expect(case, limit_ms + PROMPT_MS, changes)
        for owner in self._owners:
            owner.process.kill()

    def _isolate(self, owners: Sequence[Owner]) -> list[tuple[str, str]]:
        """Drop the frames of these clients, without breaking their connections. Return the links concerned."""
        pairs = list(product((owner.process.pid for owner in owners), self._sim.processes))
        links = [*pairs, *((other, pid) for pid, other in pairs)]
        for link in links:
            self._sim.network.partition(link, hold=False)
        return links

    def _end_outage(self, links: list[tuple[str, str]], owners: Sequence[Owner]) -> float:
        """End an outage once the clients have noticed it. Return when they have asked their nodes again."""
        sim = self._sim
        sim.run(sim.clock.now_ms + LOST_POLL_MS + PROMPT_MS)
        sim.network.heal(links)
        sim.counters["outages of waiters"] += 1
        # A client that has never reached the manager knows no node, and backs off to a longer interval between HELLOs.
        needs_map = any(not owner.process.core.map.version for owner in owners)
        # A client that was cut off during a slowdown has given its lost requests as much more time.
        slowdown = max(owner.process.core.state.slowdown for owner in owners)
        return sim.clock.now_ms + 3 * slowdown * HELLO_MS + (MANAGER_MAX_MS if needs_map else 0.0)

    def _expect(self, case: Case, limit_ms: float, changes: int) -> None:
        """Run until all waiters of a case have returned. If shards have moved, they get the time of a lost poll too."""
        sim = self._sim
        while case.returned < case.waiters:
            grace_ms = LOST_POLL_MS if sim.map_checker.changes != changes else 0
            if sim.clock.now_ms >= limit_ms + grace_ms:
                late_ms = sim.clock.now_ms - case.due_ms
                raise Violation(
                    "no-convergence", f"only {case.returned} of {case} are woken {late_ms:.0f} ms after the cause"
                )
            sim.run(sim.clock.now_ms + 10.0)
