"""Simulates many seeds: none may fail, and together they must meet every rare situation.

A failing seed prints its replay line: `python -m zkv.sim --seed N`.
"""

from __future__ import annotations

import multiprocessing
import os
from collections import Counter
from collections.abc import Sequence
from itertools import count

from tests.process.support import eventually
from zkv.sim.__main__ import (
    DISK_COUNTERS,
    DUMP_COUNTERS,
    LIMITER_COUNTERS,
    REQUIRED_COUNTERS,
    STANDBY_COUNTERS,
    missing_counters,
    run_seed,
    run_seeds,
)
from zkv.sim.checks.rule_coverage import RULE_COUNTERS, exercised_rules

SEEDS = (*range(1, 20), 33, 58, 99)
"""Together they meet every rare situation. If a change of the simulator ends that, more seeds are run until nothing is
missing, which takes time; `python -m zkv.sim --seeds 110 --cover 22 --jobs 2` finds a new set."""
DUMPS_SEEDS = (1, 2, 3, 4, 14, 15)
"""The same for runs with dumps and loads, found with `--dumps --cover 6`."""
DISKS_SEEDS = (1, 2, 3, 4, 5)
"""The same for runs in which all nodes end and come back."""
OF_DISKS = (34, 35, 36, 37)
"""The rules that only matter there."""
OF_STANDBYS = (39, 40)
MORE = range(1000, 1200)
"""Further seeds, run only as long as something is missing."""
AT_ONCE = 8


def fired_in(seeds: Sequence[int], kinds: Sequence[str], **mix: int) -> Counter[str]:
    """Run these seeds, and more until each of `kinds` has happened; none may fail."""
    fired: Counter[str] = Counter()
    for some in (seeds, *(MORE[first : first + AT_ONCE] for first in range(0, len(MORE), AT_ONCE))):
        for outcome in run_seeds(some, os.cpu_count() or 1, **mix):
            assert outcome.failure is None, (
                f"seed {outcome.seed}: {outcome.failure}\n"
                f"replay: python -m zkv.sim{outcome.options} --seed {outcome.seed}"
            )
            fired.update(outcome.counters)
        if not missing_counters(fired, kinds):
            return fired
    raise AssertionError(f"{missing_counters(fired, kinds)} never fired: {fired}")


def test_many_seeds() -> None:
    fired = fired_in(SEEDS, REQUIRED_COUNTERS)
    assert fired["operations"] > 500 * len(SEEDS)
    assert exercised_rules(fired) == [rule for rule in RULE_COUNTERS if rule not in (*OF_DISKS, *OF_STANDBYS)]


def test_many_seeds_with_dumps_and_loads() -> None:
    fired_in(DUMPS_SEEDS, DUMP_COUNTERS, dumps=True)


def test_many_seeds_in_which_everything_ends_and_comes_back() -> None:
    fired = fired_in(DISKS_SEEDS, DISK_COUNTERS, disks=1)
    assert set(OF_DISKS) <= set(exercised_rules(fired))


def test_many_seeds_with_several_managers() -> None:
    assert set(OF_STANDBYS) <= set(exercised_rules(fired_in(range(1, 7), STANDBY_COUNTERS, standbys=1)))


def test_many_seeds_with_counters_that_expire() -> None:
    fired_in(range(1, 5), LIMITER_COUNTERS, limiters=1)


def test_a_seed_is_one_run() -> None:
    """The same seed gives the same run, to the last event."""
    one, other = run_seed(2), run_seed(2)
    assert (one.counters, one.operations) == (other.counters, other.operations)


def test_a_run_that_is_stopped_ends_at_once_and_leaves_no_process() -> None:
    """However long the seeds take that are under way."""
    outcomes = run_seeds(count(1), 2)
    assert [next(outcomes).seed, next(outcomes).seed] == [1, 2]
    outcomes.close()  # type: ignore[attr-defined]  # a generator
    eventually(lambda: not multiprocessing.active_children(), "all are reaped")  # the pool's thread does so, too


def test_a_patient_watch_leaves_a_dead_node_at_its_deadline() -> None:
    assert not run_seed(1679, variant="standbys").failure
