"""Planted bugs must be caught. If the simulator missed them, it would prove nothing when it finds no bug.

Each plant is tried with a seed that is known to catch it. A change of the simulator changes its random walks, so other
seeds are tried if that one fails to: the test then only takes longer.

All of them take two minutes of processor time. So `make test` tries one for each rule, and `make test FULL=1` all.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import pytest

from tests.scenario import test_retries
from zkv.sim.__main__ import run_seed
from zkv.sim.mutations.blind_catalog import MUTATIONS
from zkv.sim.mutations.catalog import Patch

CATCHES = {
    "batches-sent-under-the-next-map": 36,
    "dumps-of-several-moments": 7,
    "dumps-of-walks-that-thaw": 4,
    "epochs-worn-out": 17,
    "loads-drop-expiries": 1,
    "loads-of-void-attempts": 16,
    "loads-renew-lifetimes": 5,
    "members-kept-apart-for-changes-of-others": 141,
    "rule-01-named-learners-join": 4,
    "rule-01-wait-list-forgotten": 5,
    "rule-03-stale-epochs-accepted": 5,
    "rule-05-commit-on-one-ack": 4,
    "rule-06-entries-of-the-turn-not-stranded": 105,
    "rule-06-refusal-not-counted": 5,
    "rule-06-stale-reads-of-refused-entries": 26,
    "rule-07-alone-takes-gaps": 14,
    "rule-07-gaps-accepted": 5,
    "rule-07-streams-begin-anew": 21,
    "rule-08-alone-before-the-commit": 7,
    "rule-08-reads-before-commit": 1,
    "rule-08-surveys-before-commit": 22,
    "rule-09-conditions-looked-at-before-the-batch": 13,
    "rule-09-conditions-not-looked-at": 1,
    "rule-09-removals-not-replicated": 4,
    "rule-11-leases-from-their-arrival": 1,
    "rule-11-leases-never-expire": 1,
    "rule-11-old-questions-forgotten": 63,
    "rule-12-grants-count-for-all": 5,
    "rule-13-newer-epoch-keeps-lease": 1,
    "rule-13-read-leases-not-waited-for": 5,
    "rule-14-replica-shows-uncommitted": 1,
    "rule-15-last-grant-forgotten": 5,
    "rule-15-no-wait": 5,
    "rule-15-wait-too-short": 4,
    "rule-15-waits-from-its-last-grant-alone": 4,
    "rule-16-lacking-not-resent": 2,
    "rule-16-longest-tail-not-adopted": 2,
    "rule-18-demotion-says-not-done": 7,
    "rule-19-reigns-over-skipped-epochs": 10,
    "rule-20-fills-onto-what-is-there": 5,
    "rule-20-remnants-taken-for-newer-values": 1,
    "rule-20-sessions-kept": 4,
    "rule-20-shards-that-left-count-as-sent": 181,
    "rule-20-tails-kept": 23,
    "rule-20-tombstones-dropped-while-filling": 5,
    "rule-21-chunks-overwrite-newer": 12,
    "rule-22-filled-learners-not-required": 5,
    "rule-22-filled-only-when-nothing-is-under-way": 4,
    "rule-22-reported-before-it-has-all": 5,
    "rule-22-reported-before-the-commit-point": 28,
    "rule-22-stale-reports-count": 38,
    "rule-23-sessions-not-filled": 4,
    "rule-24-alone-once-more": 1,
    "rule-24-any-miss-counts": 17,
    "rule-24-batches-of-one-call-not-in-order": 28,
    "rule-24-looks-overtake-writes": 1,
    "rule-24-reads-overtaken-by-their-own-writes": 99,
    "rule-24-record-blanked": 17,
    "rule-24-results-lost-in-takeovers": 7,
    "rule-24-results-not-replicated": 1,
    "rule-24-sessions-not-replicated": 1,
    "rule-24-watermark-ignored": 1,
    "rule-25-duplicates-denied": 11,
    "rule-25-new-identity-for-retries": 1,
    "rule-25-timeouts-reported-as-not-done": 2,
    "rule-25-turned-away-and-done-later": 11,
    "rule-26-any-greeting-tells-the-time": 2,
    "rule-27-backups-read-beside-early-writes": 35,
    "rule-27-copies-not-counted-again": 44,
    "rule-27-early-writes-read": 10,
    "rule-28-alone-does-not-look": 29,
    "rule-28-due-entries-forgotten-in-takeovers": 5,
    "rule-28-expiries-lost-in-fills": 33,
    "rule-28-expiries-lost-in-takeovers": 22,
    "rule-28-operations-do-not-look": 5,
    "rule-28-own-clocks": 1,
    "rule-28-the-wall-clock-counts": 10,
    "rule-30-told-before-durable": 32,
    "rule-32-forwarders-taken-for-nodes": 6,
    "rule-33-former-life-kept": 8,
    "rule-33-reset-on-silence": 23,
    "rule-34-answers-before-notes": 14,
    "rule-35-whoever-comes-back-first": 3,
    "rule-36-a-successor-of-the-living": 5,
    "rule-37-not-the-furthest": 19,
    "rule-38-nodes-believe-clients": 1,
    "rule-38-the-manager-believes-clients": 1,
    "scans-by-place": 148,
    "rule-39-a-refused-swap-is-repeated": 6,
    "rule-39-claims-on-an-earlier-reading": 4,
    "rule-39-told-before-it-is-durable": 1,
    "rule-40-unanswered-counts-as-done": 1,
    "stranded-tails-forgotten": 22,
    "unseen-any-answer-is-that-of-the-only-call": 33,
    "unseen-chunks-commit-what-went-before": 38,
    "unseen-ended-operations-sent-again": 17,
    "unseen-expiry-slots-end-too-soon": 173,
    "unseen-filled-learners-save-no-shard": 37,
    "unseen-first-failure-speaks-for-all": 87,
    "unseen-histories-inherited-but-for-the-last-event": 4,
    "unseen-joined-groups-take-further-shards": 9,
    "unseen-map-changes-applied-over-a-gap": 10,
    "unseen-moves-wait-for-nobody": 26,
    "unseen-new-walks-skip-where-they-begin": 91,
    "unseen-postponed-change-forgotten": 29,
    "unseen-read-leases-outlast-the-primarys": 1,
    "unseen-reads-wait-for-their-first-version": 17,
    "unseen-refusals-end-the-doubt": 17,
    "unseen-restarted-managers-run-ahead": 2,
    "unseen-retries-looked-up-in-an-old-index": 10,
    "unseen-returned-leases-come-back": 81,
    "unseen-returned-members-never-trusted": 14,
    "unseen-second-changes-end-the-wait": 22,
    "unseen-shards-that-leave-take-the-batch-along": 4,
    "unseen-survey-keeps-what-it-read-of-lost-shards": 83,
    "unseen-surveys-silent-about-unserved-shards": 44,
    "unseen-takeovers-end-one-batch-early": 9,
    "watches-believe-in-any-history": 1,
    "watches-inherit-before-they-subscribe": 9,
    "watches-inherit-nothing": 4,
    "watches-not-told-of-adopted-tails": 7,
    "watches-tokens-run-ahead": 7,
    "watches-told-before-commit": 22,
    "watches-told-twice": 5,
}
"""plant -> a seed that catches it"""
SEEDS = range(1, 301)
DIRECTED = {
    "misses-of-former-reigns-count": (
        test_retries.test_a_condition_that_failed_before_the_rest_was_done_elsewhere_is_looked_at_afresh
    )
}
"""plant -> the scenario that catches it, where random walks need many hundreds of seeds"""


def by_rule() -> Iterator[Any]:
    """All plants for random walks. Those that are not the first of their rule are slow tests."""
    rules: set[str] = set()
    for name in sorted(MUTATIONS.keys() - DIRECTED.keys()):
        rule = name[: len("rule-00")] if name.startswith("rule-") else name.partition("-")[0]
        yield pytest.param(name, marks=[pytest.mark.slow] if rule in rules else [])
        rules.add(rule)


@pytest.fixture(scope="module")
def pinned(request: pytest.FixtureRequest) -> dict[str, bool]:
    """plant -> whether its seed still catches it; all that are to be tried at once, on all processors."""
    tried = [item.callspec.params.get("name") for item in request.session.items if hasattr(item, "callspec")]
    names = sorted(CATCHES.keys() & tried)
    with ProcessPoolExecutor(os.cpu_count()) as pool:
        outcomes = pool.map(run_seed, [CATCHES[name] for name in names], names)
        return {name: outcome.failure is not None for name, outcome in zip(names, outcomes, strict=True)}


@pytest.mark.parametrize("name", [*by_rule()])
def test_plant_is_caught_by_a_random_walk(pinned: dict[str, bool], name: str) -> None:
    caught = pinned.get(name) or any(run_seed(seed, name).failure is not None for seed in SEEDS)
    assert caught, f"{name} went unnoticed in all seeds"


@pytest.mark.parametrize("name", DIRECTED)
def test_plant_is_caught_by_its_scenario(name: str) -> None:
    patch = Patch()
    try:
        MUTATIONS[name](patch)
        with pytest.raises(AssertionError):
            DIRECTED[name]()
    finally:
        patch.undo()


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_plant_takes_the_arguments_of_what_it_replaces(name: str) -> None:
    """A plant that fails in some other way than its bug would be caught for the wrong reason, or break the run."""
    patch = Patch()
    try:
        MUTATIONS[name](patch)
        replaced = {(owner, method): former for owner, method, former in reversed(patch.replaced)}
        for (owner, method), former in replaced.items():
            if inspect.isfunction(former):
                arguments = inspect.signature(former).parameters.values()
                by_name = {one.name: None for one in arguments if one.kind is one.KEYWORD_ONLY}
                inspect.signature(vars(owner)[method]).bind(*(len(arguments) - len(by_name)) * (None,), **by_name)
    finally:
        patch.undo()
