"""Simulation runs of each variant find no violation, and together cover every rare situation.

A failing seed prints the command that replays it. Seeds are chosen for coverage only, because any change to the
simulator changes what a seed does. Regression tests are in tests/scenario/schedules/test_regressions.py.
"""

from __future__ import annotations

import multiprocessing
import os
from collections import Counter
from collections.abc import Sequence
from itertools import count

import pytest

from tests.process.support import eventually
from zkv.sim.checks.rule_coverage import RULE_COUNTERS, exercised_rules
from zkv.sim.composition import PARTS
from zkv.sim.required_counters import REQUIRED_COUNTERS, missing_counters
from zkv.sim.seeds import run_seed, run_seeds

SEEDS = (*range(1, 18), 19, 21, 46, 47, 91, 98, 110, 1004, 1007, 1012)
"""Seeds that together cover `REQUIRED_COUNTERS`. If they no longer do, the test is slower because it runs extra seeds.
`python -m zkv.sim --seeds 110 --cover 22 --jobs 2` finds a new set."""
DUMP_SEEDS = (1, 4, 9, 11, 15, 16, 19, 24)
"""The seeds of each part cover its required counters. `--dumps --cover 5` finds such a set."""
DISK_SEEDS = (1, 2, 4, 31, 38, 48)
DISK_RULES = (34, 35, 36, 37, 41, 67)
"""The safety rules that are fully exercised only when nodes restart from disk."""
STANDBY_RULES = (39, 40)
TRANSACTION_SEEDS = (1, 2, 4, 10, 14, 23, 32, 41, 2612291099)
TRANSACTION_RULES = (*range(42, 49), *range(50, 55), 58, 59)
DUMP_RULES = (49,)
USER_SEEDS = (120, 121, 128, 129)
USER_RULES = (56, 57)
QUOTA_SEEDS = (1, 2, 4, 17, 91)
QUOTA_RULES = (60,)
GROUP_SEEDS = (1, 14, 17)
GROUP_RULES = (61, 62)
CACHED_SEEDS = (1, 8)
"""These seeds also have transactions."""
CACHED_RULES = (63, 64, 65, 66)
EXTRA_SEEDS = range(1000, 1200)
"""Seeds that are run, one batch at a time, while coverage is incomplete."""
BATCH_SIZE = 8


def run_until_covered(seeds: Sequence[int], required: Sequence[str], **variant: int) -> Counter[str]:
    """Run `seeds`, then extra seeds until all `required` counters are nonzero, and return the totals."""
    counters: Counter[str] = Counter()
    for batch in (
        seeds,
        *(EXTRA_SEEDS[first : first + BATCH_SIZE] for first in range(0, len(EXTRA_SEEDS), BATCH_SIZE)),
    ):
        for outcome in run_seeds(batch, os.cpu_count() or 1, **variant):
            assert outcome.failure is None, (
                f"seed {outcome.seed}: {outcome.failure}\n"
                f"replay: python -m zkv.sim{outcome.options} --seed {outcome.seed}"
            )
            counters.update(outcome.counters)
        if not missing_counters(counters, required):
            return counters
    raise AssertionError(f"{missing_counters(counters, required)} never occurred: {counters}")


def test_default_variant_passes_with_full_coverage() -> None:
    counters = run_until_covered(SEEDS, REQUIRED_COUNTERS)
    assert counters["operations"] > 500 * len(SEEDS)
    of_variants = DISK_RULES + STANDBY_RULES + TRANSACTION_RULES + DUMP_RULES + USER_RULES + QUOTA_RULES + GROUP_RULES
    assert exercised_rules(counters) == [rule for rule in RULE_COUNTERS if rule not in of_variants + CACHED_RULES]


def test_dump_variant_passes_with_full_coverage() -> None:
    run_until_covered(DUMP_SEEDS, PARTS["dumps"].required_counters, dumps=True)


def test_disk_variant_passes_with_full_coverage() -> None:
    counters = run_until_covered(DISK_SEEDS, PARTS["disks"].required_counters, disks=1)
    assert set(DISK_RULES) <= set(exercised_rules(counters))


def test_standby_variant_passes_with_full_coverage() -> None:
    assert set(STANDBY_RULES) <= set(
        exercised_rules(run_until_covered(range(1, 7), PARTS["standbys"].required_counters, standbys=1))
    )


def test_limiter_variant_passes_with_full_coverage() -> None:
    run_until_covered(range(1, 6), PARTS["limiters"].required_counters, limiters=1)


def test_transaction_variant_passes_with_full_coverage() -> None:
    counters = run_until_covered(TRANSACTION_SEEDS, PARTS["transactions"].required_counters, transactions=1)
    assert set(TRANSACTION_RULES) <= set(exercised_rules(counters))


def test_watched_variant_passes_with_full_coverage() -> None:
    run_until_covered((1, 2), PARTS["watched"].required_counters, watched=1)


def test_group_variant_passes_with_full_coverage() -> None:
    run_until_covered(GROUP_SEEDS, PARTS["groups"].required_counters, groups=1)


def test_gateway_part_passes_with_full_coverage() -> None:
    run_until_covered(range(8, 14), PARTS["gateway"].required_counters, gateway=1)


def test_recipe_part_passes_with_full_coverage() -> None:
    run_until_covered(range(8, 12), PARTS["recipes"].required_counters, recipes=1)


def test_load_variant_passes_with_full_coverage() -> None:
    run_until_covered((1, 2, 3), PARTS["loads"].required_counters, loads=1)


def test_user_variant_passes_with_full_coverage() -> None:
    run_until_covered(USER_SEEDS, PARTS["users"].required_counters, users=1)


def test_quota_variant_passes_with_full_coverage() -> None:
    run_until_covered(QUOTA_SEEDS, PARTS["quotas"].required_counters, quotas=1)


def test_cached_reads_pass_with_full_coverage() -> None:
    counters = run_until_covered(CACHED_SEEDS, PARTS["cached"].required_counters, cached=1, transactions=2)
    assert counters["transactions committed"]


@pytest.mark.parametrize(("variant", "seed"), [("", 2), ("transactions", 300)])
def test_same_seed_gives_same_run(variant: str, seed: int) -> None:
    first, second = run_seed(seed, variant=variant), run_seed(seed, variant=variant)
    assert (first.counters, first.operations) == (second.counters, second.operations)


def test_closing_run_seeds_leaves_no_worker_process() -> None:
    """Closing the generator does not wait for the runs in progress."""
    outcomes = run_seeds(count(1), 2)
    assert [next(outcomes).seed, next(outcomes).seed] == [1, 2]
    outcomes.close()  # type: ignore[attr-defined]  # a generator
    eventually(lambda: not multiprocessing.active_children(), "the workers are reaped")  # the pool also reaps them


def test_transaction_variant_expects_no_delivery_of_entries_that_an_aborted_transaction_wrote_ahead() -> None:
    assert not run_seed(7500189, variant="transactions").failure
