"""Simulation runs of each variant find no violation, and together cover every rare situation.

A failing seed prints the command that replays it. Seeds are chosen for coverage only, because any change to the
simulator changes what a seed does. Regression tests are in tests/scenario/schedules/test_regressions.py.
"""

from __future__ import annotations

import multiprocessing
import os
import threading
from collections import Counter
from collections.abc import Sequence
from itertools import chain, count

import pytest

from tests.process.support import eventually
from tests.simulator.checks.rule_coverage import RULE_COUNTERS, exercised_rules
from tests.simulator.composition import PARTS
from tests.simulator.required_counters import REQUIRED_COUNTERS, missing_counters
from tests.simulator.seeds import run_seed, run_seeds
from tests.simulator.variants.pause_run import PAUSE_COUNTERS
from tests.simulator.variants.slow_run import SLOW_COUNTERS

SEEDS = (*range(1, 18), 19, 21, 46, 47, 91, 98, 110, 1004, 1007, 1012, 1013)
"""Seeds that together cover `REQUIRED_COUNTERS`. If they no longer do, the test is slower because it runs extra seeds.
`python -m tests.simulator --seeds 110 --cover 22 --jobs 2` finds a new set."""
PART_SEEDS = {
    "dumps": (1, 4, 9, 11, 15, 16, 19, 24, 1002, 1003),
    "disks": (1, 2, 4, 31, 38, 48, 1002, 270102265),
    "standbys": (*range(1, 7), 1011),
    "limiters": range(1, 6),
    "transactions": (1, 2, 4, 10, 14, 23, 32, 41, 1007, 2612291099),
    "watched": (1, 2),
    "groups": (1, 14, 19, 20, 1002, 1004, 1006, 1009),
    "gateway": (*range(8, 14), 1001, 1002, 1004),
    "recipes": (*range(8, 12), 1000),
    "loads": (4, 9, 1002),
    "users": (120, 121, 128, 129),
    "quotas": (2, 9, 14, 1004),
    "joint": (1, 2, 4),
}
"""The seeds of each part cover its required counters. `--dumps --cover 5` finds such a set."""
CACHED_SEEDS = (1, 8)
"""These seeds also have transactions."""
PART_RULES = {
    "disks": (34, 35, 36, 37, 41, 67, 70, 71, 72),
    "standbys": (39, 40),
    "gateway": (69,),
    "transactions": (*range(42, 49), *range(50, 55), 58, 59, 68),
}
"""The safety rules that only the seeds of one part exercise fully."""
OTHER_RULES = (49, 56, 57, *range(60, 67), 73, 76)
"""The rules of dumps, users, quotas, groups, cached reads and joint shards."""
EXTRA_SEEDS = range(1000, 1200)
"""Seeds that are run while coverage is incomplete."""


def run_until_covered(seeds: Sequence[int], required: Sequence[str], **variant: int) -> Counter[str]:
    """Run `seeds`, then extra seeds until all `required` counters are nonzero, and return the totals."""
    counters: Counter[str] = Counter()

    def is_covered() -> bool:
        return not missing_counters(counters, required)

    jobs = os.cpu_count() or 1
    for outcome in chain(run_seeds(seeds, jobs, **variant), run_seeds(EXTRA_SEEDS, jobs, None, is_covered, **variant)):
        assert outcome.failure is None, (
            f"seed {outcome.seed}: {outcome.failure}\n"
            f"replay: python -m tests.simulator{outcome.options} --seed {outcome.seed}"
        )
        counters.update(outcome.counters)
    assert is_covered(), f"{missing_counters(counters, required)} never occurred: {counters}"
    return counters


def counters_of(rules: Sequence[int]) -> list[str]:
    return [name for rule in rules for name in RULE_COUNTERS[rule]]


def test_default_variant_passes_with_full_coverage() -> None:
    of_parts = set(OTHER_RULES).union(*PART_RULES.values())
    rules = [rule for rule in RULE_COUNTERS if rule not in of_parts]
    counters = run_until_covered(SEEDS, [*REQUIRED_COUNTERS, *PAUSE_COUNTERS, *SLOW_COUNTERS, *counters_of(rules)])
    assert counters["operations"] > 500 * len(SEEDS)
    assert exercised_rules(counters) == rules


@pytest.mark.filterwarnings("ignore:a cancelled pop could not put")  # the part decides whether a fault explains it
@pytest.mark.parametrize("part", PART_SEEDS)
def test_part_passes_with_full_coverage(part: str) -> None:
    required = [*PARTS[part].required_counters, *counters_of(PART_RULES.get(part, ()))]
    run_until_covered(PART_SEEDS[part], required, **{part: 1})


def test_cached_reads_pass_with_full_coverage() -> None:
    counters = run_until_covered(CACHED_SEEDS, PARTS["cached"].required_counters, cached=1, transactions=2)
    assert counters["transactions committed"]


@pytest.mark.parametrize(("variant", "seed"), [("", 2), ("transactions", 300)])
def test_same_seed_gives_same_run(variant: str, seed: int) -> None:
    first, second = run_seed(seed, variant=variant), run_seed(seed, variant=variant)
    assert (first.counters, first.operations) == (second.counters, second.operations)


def test_closing_run_seeds_leaves_no_worker_process_or_thread() -> None:
    """Closing the generator does not wait for the runs in progress."""
    threads = set(threading.enumerate())
    outcomes = run_seeds(count(1), 2)
    assert [next(outcomes).seed, next(outcomes).seed] == [1, 2]
    outcomes.close()  # type: ignore[attr-defined]  # a generator
    assert set(threading.enumerate()) <= threads
    eventually(lambda: not multiprocessing.active_children(), "the workers are reaped")  # the pool also reaps them


def test_transaction_variant_expects_no_delivery_of_entries_that_an_aborted_transaction_wrote_ahead() -> None:
    assert not run_seed(7500189, variant="transactions").failure


def test_watch_continues_from_its_pin_while_its_new_primary_is_backfilled_with_another_shard() -> None:
    assert not run_seed(179912465461, parts=["transactions", "watched", "recipes", "cached"]).failure


def test_watch_without_broadcasts_fails_over_if_its_primary_dies_in_the_middle_of_a_reply() -> None:
    assert not run_seed(179951347826).failure


def test_sole_replica_is_fenced_by_a_learner_after_its_full_disk_has_undone_a_commit() -> None:
    assert not run_seed(179913164745, parts=["disks", "transactions"]).failure


def test_full_new_primary_may_refuse_the_retry_of_a_loaded_entry_that_was_never_committed() -> None:
    assert not run_seed(179917797565, parts=["disks", "dumps", "transactions"]).failure


def test_failed_disk_does_not_count_again_because_of_a_late_join() -> None:
    assert not run_seed(179918128691, parts=["disks", "limiters", "transactions"]).failure


def test_policy_may_be_lost_if_all_disks_that_had_room_for_it_are_restored() -> None:
    assert not run_seed(179918128605, parts=["disks", "loads", "quotas", "cached"]).failure


def test_tokens_increase_if_a_lock_ends_early_because_clocks_have_drifted_apart_without_a_manager() -> None:
    assert not run_seed(179913768206, parts=["standbys", "recipes"]).failure


def test_waiting_follower_resumes_if_a_new_primary_cannot_rule_out_a_loss() -> None:
    assert not run_seed(179912147371, parts=["transactions"]).failure


@pytest.mark.filterwarnings("ignore:a cancelled pop could not put")
@pytest.mark.parametrize(
    ("seed", "parts"),
    [(179908549249, "standbys disks recipes"), (179912306943, "standbys disks dumps transactions gateway")],
)
def test_first_wait_after_a_change_of_the_leader_is_woken_in_time(seed: int, parts: str) -> None:
    assert not run_seed(seed, parts=parts.split()).failure
