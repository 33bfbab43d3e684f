"""Check the calls on the work queue of a chaos test. The queue must have been emptied at the end.

Each transaction on the queue also adds a receipt to a container. If its outcome is unknown, it has committed exactly if
another call has seen the receipt. A job whose state contradicts that shows a part of a transaction.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

from tests.chaos.datatypes.history import DEAD, DONE, HIDE_S, PUT, QUEUE, RELEASE, TAKE, TRIES, RecordedCall
from tests.chaos.datatypes.item_check import with_calls
from tests.checkers.linearizability import CLOCK_SKEW_MS, MAX_CLOCK_RATE
from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from tests.checkers.violations import Violation


class JobEvent(NamedTuple):
    """A call that concerns one attempt of a job."""

    tries: int
    call: RecordedCall
    effect: str = OK
    """Whether the call has changed the job: `OK`, `NOT_DONE` or `UNKNOWN`."""


@dataclass
class JobHistory:
    """All calls that concern one job."""

    put: JobEvent | None = None
    ids: set[str] = field(default_factory=set)
    deliveries: list[JobEvent] = field(default_factory=list)
    letters: list[JobEvent] = field(default_factory=list)
    """The calls that have returned it as a dead letter."""
    completions: list[JobEvent] = field(default_factory=list)
    releases: list[JobEvent] = field(default_factory=list)

    @property
    def sightings(self) -> list[JobEvent]:
        """The calls that have returned the job, in the order of its attempts."""
        return sorted([*self.deliveries, *self.letters], key=lambda event: event.tries)

    @property
    def completed(self) -> list[JobEvent]:
        """The completions that have certainly taken effect."""
        return [event for event in self.completions if event.effect == OK]


class FirstAttempt(NamedTuple):
    """The calls that have put a job and delivered it for the first time."""

    name: str
    put: RecordedCall
    take: RecordedCall


class JobChecker:
    """Call `add` for each generation, and then `check` and `figures`."""

    def __init__(self) -> None:
        self._jobs: dict[str, JobHistory] = defaultdict(JobHistory)
        self._empty_takes: list[RecordedCall] = []
        self._unknown_takes: list[tuple[float, int]] = []
        """(start, maximum number of jobs) of each `take` that may have used attempts without delivering the jobs."""

    def add(self, calls: Sequence[RecordedCall]) -> None:
        """Add the calls of one generation."""
        seen = {item for call in calls for item in call.seen()}
        for call in calls:
            effect = call.outcome
            if call.is_transaction and effect == UNKNOWN:
                effect = NOT_DONE if seen.isdisjoint(call.added()) else OK
            for place, (target, verb, argument) in enumerate(call.steps):
                result = None if call.results is None else call.results[place]
                if target != QUEUE:
                    continue
                if verb == PUT:
                    for name in argument:
                        self._jobs[name].put = JobEvent(0, call, effect)
                elif verb in (DONE, RELEASE):
                    name, tries = argument
                    events = self._jobs[name].completions if verb == DONE else self._jobs[name].releases
                    events.append(JobEvent(tries, call, NOT_DONE if result and not result[0] else effect))
                elif result:
                    for name, job_id, tries in result:
                        job = self._jobs[name]
                        job.ids.add(job_id)
                        (job.letters if verb == DEAD else job.deliveries).append(JobEvent(tries, call))
                elif verb == TAKE and effect == OK:
                    self._empty_takes.append(call)
                elif verb == TAKE and effect == UNKNOWN:
                    self._unknown_takes.append((call.start_ms, argument[0]))

    def check(self) -> list[Violation]:
        """Return the first violation of each job, and the first in the order of jobs and in their attempt counts."""
        found = [next(_check_job(name, job), None) for name, job in self._jobs.items()]
        found += [next(self._check_skipped_attempts(), None), next(self._check_order(), None)]
        return [violation for violation in found if violation is not None]

    def figures(self) -> dict[str, int]:
        """Return the numbers of jobs and deliveries that were checked."""
        jobs = self._jobs.values()
        return {
            "completed": sum(bool(job.completed) for job in jobs),
            "completed_in_transactions": sum(any(event.call.is_transaction for event in job.completed) for job in jobs),
            "completions_refused": sum(_was_refused(event) for job in jobs for event in job.completions),
            "deliveries": sum(len(job.deliveries) for job in jobs),
            "redeliveries": sum(event.tries > 1 for job in jobs for event in job.deliveries),
            "dead_letters": sum(bool(job.letters) for job in jobs),
        }

    def _check_skipped_attempts(self) -> Iterator[Violation]:
        """Check that the takes with an unknown outcome can account for the attempts that no clerk has received."""
        skipped = []
        for name, job in self._jobs.items():
            delivered = {event.tries for event in job.deliveries}
            sightings = job.sightings
            attempts = min(sightings[-1].tries, TRIES) if sightings else 0
            skipped += [
                (name, tries, next(event.call for event in sightings if event.tries >= tries))
                for tries in range(1, attempts + 1)
                if tries not in delivered
            ]
        takes = sorted(self._unknown_takes)
        capacities = [0, *accumulate(most for _, most in takes)]
        for count, (name, tries, call) in enumerate(sorted(skipped, key=lambda skip: skip[2].end_ms), 1):
            if count > capacities[bisect.bisect_right(takes, call.end_ms, key=lambda take: take[0])]:
                yield Violation(
                    "wrong-result", with_calls(f"no call can have used attempt {tries} of job {name}", call)
                )

    def _check_order(self) -> Iterator[Violation]:
        """Check that no `take` has passed over a job that was waiting for its first attempt."""
        firsts = [
            FirstAttempt(name, job.put.call, event.call)
            for name, job in self._jobs.items()
            for event in job.deliveries
            if job.put is not None and event.tries == 1
        ]
        waiting = sorted((first for first in firsts if first.put.outcome == OK), key=lambda first: first.put.end_ms)
        # For each prefix of `waiting`, the job that was delivered last.
        latest = list(accumulate(waiting, _delivered_later))

        def passed_over(put_before_ms: float, take: RecordedCall) -> Iterator[FirstAttempt]:
            count = bisect.bisect_left(waiting, put_before_ms, key=lambda first: first.put.end_ms)
            if count and latest[count - 1].take.start_ms > take.end_ms:
                yield latest[count - 1]

        for name, put, take in firsts:
            for older, *calls in passed_over(put.start_ms, take):
                problem = f"job {name} was delivered before the older job {older}"
                yield Violation("out-of-order", with_calls(problem, *calls, put, take))
        for take in self._empty_takes:
            for older, *calls in passed_over(take.start_ms, take):
                yield Violation(
                    "stale-read", with_calls(f"a take found nothing while job {older} was ready", *calls, take)
                )


def _delivered_later(first: FirstAttempt, second: FirstAttempt) -> FirstAttempt:
    return second if second.take.start_ms > first.take.start_ms else first


def _check_job(name: str, job: JobHistory) -> Iterator[Violation]:
    calls = [event.call for event in (*job.sightings, *job.releases, *job.completions)]
    if job.put is None:
        yield Violation("phantom-read", with_calls(f"job {name} was never put", *calls))
        return
    calls = sorted([job.put.call, *calls], key=lambda call: call.start_ms)
    for check in (_check_existence, _check_attempts, _check_completions):
        for violation in check(job, job.put):
            yield Violation(violation.kind, with_calls(f"job {name} {violation.message}", *calls))


def _check_existence(job: JobHistory, put: JobEvent) -> Iterator[Violation]:
    if job.sightings and put.call.outcome == NOT_DONE:
        yield Violation("failed-write-applied", "exists, although the call that puts it has failed")
    if job.sightings and put.effect == NOT_DONE:
        yield Violation("partial-transaction", "exists without the other write of its transaction")
    if len(job.ids) > 1:
        yield Violation("duplicate-write", "exists under several ids")
    if (job.sightings or put.effect == OK) and all(event.effect == NOT_DONE for event in job.completions):
        yield Violation("lost-write", "has left the queue without being completed")


def _check_attempts(job: JobHistory, _: JobEvent) -> Iterator[Violation]:
    if any(not 1 <= event.tries <= TRIES for event in job.deliveries):
        yield Violation("wrong-result", f"was delivered with an attempt count that is not from 1 to {TRIES}")
    if any(event.tries != TRIES for event in job.letters):
        yield Violation("wrong-result", f"is a dead letter with an attempt count other than {TRIES}")
    for earlier, later in pairwise(sorted(job.deliveries, key=lambda event: event.tries)):
        if earlier.tries == later.tries:
            yield Violation("duplicate-write", "was delivered twice with the same attempt count")
        if later.call.end_ms < earlier.call.start_ms:
            yield Violation("wrong-result", "has an attempt count that has decreased")
    for delivery in job.deliveries:
        due_ms = delivery.call.start_ms + 1000 * HIDE_S / MAX_CLOCK_RATE - CLOCK_SKEW_MS
        releases = (event for event in job.releases if event.tries == delivery.tries and event.effect != NOT_DONE)
        free_ms = min([due_ms, *(event.call.start_ms for event in releases)])
        successors = [*job.letters, *(event for event in job.deliveries if event.tries > delivery.tries)]
        if any(event.call.end_ms < free_ms for event in successors):
            yield Violation("wrong-lock", "was handed out while another worker held it")


def _check_completions(job: JobHistory, _: JobEvent) -> Iterator[Violation]:
    attempts = max((event.tries for event in job.sightings), default=0)
    if len(job.completed) > 1:
        yield Violation("duplicate-write", "was completed twice")
    if any(event.tries < attempts for event in job.completed):
        yield Violation("duplicate-write", "was completed in one attempt, but also has a later attempt")
    changes = [*job.completions, *job.releases]
    for refusal in filter(_was_refused, changes):
        if refusal.tries >= attempts and not any(
            event.tries == refusal.tries and event.effect != NOT_DONE and event.call.start_ms <= refusal.call.end_ms
            for event in changes
        ):
            yield Violation("wrong-result", "was reported as no longer held, although nothing had changed it")


def _was_refused(event: JobEvent) -> bool:
    """Return whether a completion or a release has reported that the job is no longer held."""
    call = event.call
    return event.effect == NOT_DONE and (call.outcome == OK or (call.outcome, call.error) == (NOT_DONE, "LockLost"))
