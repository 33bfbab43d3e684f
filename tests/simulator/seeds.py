"""Run seeds, in one process or several, and turn their failures into outcomes."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, wait
from contextlib import nullcontext
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

from tests.checkers.violations import Violation, kind_of
from tests.mutations.catalog import REQUIRED_VARIANT, mutated
from tests.simulator.composition import compose, selected_parts, with_added_parts
from tests.simulator.variants import pause_run, slow_run
from zkv.runtime.system import die_with

POLL_S: Final = 0.2
"""How often to check whether the run should stop."""
SEED_LIMIT_S: Final = 120
"""Processor time limit of a seed. A seed that exceeds it is reported as a livelock."""


class SeedOutcome(NamedTuple):
    """The result of one seed."""

    seed: int
    counters: Counter[str]
    operations: int
    virtual_ms: float
    """The simulated time that passed."""
    options: str
    """The command-line options that select exactly this seed's parts, or ""."""
    failure: str | None
    """A description of the failure, with the end of its traceback; None if the seed passed."""
    kind: str | None = None
    """The kind of the failure, which is a key of `tests.checkers.violations.KINDS`; None if the seed passed."""


def run_seed(
    seed: int, mutation: str | None = None, variant: str = "", parts: Sequence[str] | None = None
) -> SeedOutcome:
    """Run one seed, with the named mutation if one is given.

    `variant` has the names of the selected parts, separated by spaces, and the seed adds others. By default it is what
    the mutation requires. If `parts` is given, the run has exactly those instead.
    """
    if parts is None:
        variant = variant or REQUIRED_VARIANT.get(mutation or "", "")
        parts = with_added_parts(seed, variant.split())
    options = f" --parts {','.join(parts)}" if parts else ""
    gc.disable()  # collecting is wasted time: all objects of a run become garbage when it finishes
    try:
        with mutated(mutation) if mutation else nullcontext():
            sim = compose(seed, parts).run()
            if not parts and seed % pause_run.SEED_INTERVAL == 1:
                sim.counters.update(pause_run.PauseRun(seed).check())
            if not parts and seed % slow_run.SEED_INTERVAL == 2:
                sim.counters.update(slow_run.SlowRun(seed).check())
    except Exception as error:  # report the seed, whatever a core raises
        if mutation and not isinstance(error, AssertionError):
            raise RuntimeError(f"the mutation {mutation} is broken: seed {seed} raised an unexpected error") from error
        frames = "".join(traceback.format_tb(error.__traceback__)[-3:])
        kind = kind_of(error)
        return SeedOutcome(
            seed, Counter(), 0, 0.0, options, f"{type(error).__name__} ({kind}): {error}\n{frames}", kind
        )
    finally:
        gc.enable()
    return SeedOutcome(seed, sim.counters, sim.history.count(), sim.clock.now_ms, options, None)


def run_with_time_limit(
    seed: int, mutation: str | None, mix: Mapping[str, int], parts: Sequence[str] | None
) -> SeedOutcome:
    """Run one seed with exactly `parts`, or else with those that `mix` selects, for at most `SEED_LIMIT_S`."""

    def too_long(number: int, frame: Any) -> None:
        raise Violation("livelock", f"the seed did not finish within {SEED_LIMIT_S} s of processor time")

    signal.signal(signal.SIGPROF, too_long)
    signal.setitimer(signal.ITIMER_PROF, SEED_LIMIT_S)
    try:
        return run_seed(seed, mutation, " ".join(selected_parts(seed, mix)), parts)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def run_seeds(
    numbers: Iterable[int],
    jobs: int,
    mutation: str | None = None,
    over: Callable[[], bool] = bool,
    parts: Sequence[str] | None = None,
    /,
    **mix: int,
) -> Iterator[SeedOutcome]:
    """Run seeds in `jobs` processes, and yield their outcomes in the order of the seeds.

    Once `over()` is true, unfinished seeds are abandoned. See `selected_parts` for `mix`.
    """
    each = ((seed, mutation, mix, parts) for seed in numbers)
    if jobs == 1:
        yield from (run_with_time_limit(*arguments) for arguments in takewhile(lambda _: not over(), each))
        return
    waiting: deque[Future[SeedOutcome]] = deque()
    pool = ProcessPoolExecutor(jobs, initializer=_init_worker)
    try:
        while not over():
            waiting += (
                pool.submit(run_with_time_limit, *arguments) for arguments in islice(each, 2 * jobs + 1 - len(waiting))
            )
            if not waiting:
                break
            if wait([waiting[0]], POLL_S).done:
                yield waiting.popleft().result()
    finally:
        for worker in multiprocessing.active_children():
            worker.kill()
        # Wait for the pool's thread. If it closes its pipe while Python exits, Python prints a traceback.
        pool.shutdown(cancel_futures=True)


def _init_worker() -> None:
    """Make a worker process ignore Ctrl-C, which the parent handles, and exit when the parent does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    arm = die_with(os.getppid())
    if arm:
        arm()
