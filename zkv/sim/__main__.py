"""Run the simulator on one or more seeds and report safety violations.

\b
    python -m zkv.sim --seed 7                                one seed, with details if it fails
    python -m zkv.sim --first-seed 1 --seeds 300 --jobs 2     many seeds, with a summary
    python -m zkv.sim --minutes 10 --jobs 2 --dumps 10        ten minutes; one seed in ten has dumps
    python -m zkv.sim --plant rule-15-no-wait --seeds 200     with a mutation (a deliberate bug)
    python -m zkv.sim --dumps --seeds 300 --jobs 2            with continuous dumps and loads
    python -m zkv.sim --disks --seeds 300 --jobs 2            all nodes crash and recover from disk
    python -m zkv.sim --standbys --seeds 300 --jobs 2         standby managers, unreliable state store
    python -m zkv.sim --limiters --seeds 300 --jobs 2         expiring counters, puts that keep a TTL
    python -m zkv.sim --transactions --seeds 300 --jobs 2     transactions, whose clients die and pause
    python -m zkv.sim --watched --seeds 300 --jobs 2          transactions with watched keys, or without locks
    python -m zkv.sim --groups --seeds 300 --jobs 2           consumer groups, whose workers die and pause
    python -m zkv.sim --users --seeds 300 --jobs 2            users are added, changed and removed
    python -m zkv.sim --quotas --seeds 300 --jobs 2           quotas are set, lowered and removed
    python -m zkv.sim --cached --disks --seeds 300            cached reads, alone or added to another variant
    python -m zkv.sim --bulk --seeds 20 --jobs 2              much data, to find steps with unbounded work
    python -m zkv.sim --list-mutations                        the mutations that --plant accepts
    python -m zkv.sim --hunt --seeds 300                      seeds needed to detect each mutation
    python -m zkv.sim --seeds 200 --cover 30                  30 seeds that cover every rare event

The summary lists simulated hours, operations, faults, and the safety rules (docs/internals/safety.md) that were
exercised. Ctrl-C stops the run and prints a summary of the seeds that have finished.

The exit status is 1 if there was a violation, or if a required event never occurred in a run of 100 seeds or more.
"""

from __future__ import annotations

import gc
import inspect
import json
import multiprocessing
import os
import random
import signal
import sys
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, wait
from contextlib import contextmanager, nullcontext
from itertools import count, islice, takewhile
from typing import Any, Final, NamedTuple

import click

from zkv.checkers.violations import Violation, kind_of
from zkv.cli.common.live import is_terminal, progress
from zkv.cli.common.signals import stop_on_signal
from zkv.cli.common.times import Time
from zkv.core import operations
from zkv.runtime.system import die_with
from zkv.sim.checks.in_step import FAST_CALL_COUNTERS, FAST_PATH_COUNTERS
from zkv.sim.checks.rule_coverage import RULE_COUNTERS, exercised_rules
from zkv.sim.direct import DIRECT_COUNTERS
from zkv.sim.faults.injector import FAULTS
from zkv.sim.mutations.blind_catalog import MUTATIONS
from zkv.sim.mutations.catalog import REQUIRED_VARIANT, mutated
from zkv.sim.mutations.old_names import current_name
from zkv.sim.mutations.search import covering_seeds, search_mutations
from zkv.sim.processes import op_counter
from zkv.sim.quotas import needs, step_checks, trial
from zkv.sim.quotas.cluster import SPREAD
from zkv.sim.run import SimRun
from zkv.sim.transactions import watched_reads
from zkv.sim.variants import (
    dump_transaction_run,
    group_run,
    limiter_run,
    load_run,
    quota_run,
    transaction_run,
    user_run,
)
from zkv.sim.variants.bulk_run import BulkRun
from zkv.sim.variants.cached_run import CachedRun
from zkv.sim.variants.disk_run import DiskRun
from zkv.sim.variants.standby_run import StandbyRun

REQUIRED_COUNTERS: Final = (
    "calls on the fast path",
    *FAST_PATH_COUNTERS.values(),
    *DIRECT_COUNTERS,
    "overtaken operations",
    "stale reads",
    "scans",
    "shards read by multi-shard scans",
    "hedges",
    "retries",
    "conditions that failed",
    "takeovers",
    "takeovers with a lagging replica",
    "tails adopted",
    "retransmissions",
    "lease expiries",
    "fenced entries",
    "fenced batches",
    "demotions",
    "held reads",
    "held replies demoted",
    "replica reads",
    "retries found",
    "late requests",
    "manager crashes",
    "node crashes",
    "node pauses",
    "node restarts",
    "network partitions",
    "node joins",
    "nodes drained",
    "backfills started",
    "backfills reported",
    "faults during a backfill",
    "chunks received",
    "shards reset",
    "requests deferred",
    "writes acknowledged early",
    "partitioned backups removed",
    "entries expired",
    "entries found expired on access",
    "entries evicted",
    "writes refused at the memory limit",
    "watch events delivered",
    "watches lost",
    *RULE_COUNTERS[55],
    "frozen scans restarted",
    "idle periods ended by clients",
    "expired leases dropped",
    "read leases returned",
    "epochs skipped",
    "duplicate requests",
    "old routes refused",
    "managers with an old state",
    "managers without a state",
    "faults between the commit and the publication of a map",
    "faults between the chunks and the report of a backfill",
    "faults during a takeover",
    "faults at the renewal or expiry of a lease",
    "takeovers that wait",
    "takeovers from a live primary",
    "second managers started",
    "frames refused by a full work queue",
    "nodes that stopped responding permanently",
    *(
        op_counter(op)
        for op in operations.TABLE
        if op not in (*limiter_run.OPS, *transaction_run.OPS, *operations.DUMP_CONTROL, operations.RENEW)
        and op != operations.REPLACE
        and operations.TABLE[op].kind not in ("usage", "queue list", "cached read")
    ),
)
"""Counters that must be nonzero after many seeds. Otherwise the run has not tested what it is meant to test."""
DUMP_COUNTERS: Final = (
    "dumps",
    "dumps killed",
    "node crashes during a dump or load",
    "dump snapshots restarted",
    "dumps required on slow links",
    "loads",
    "loads killed",
    "loads repeated",
    "entries loaded that expire",
    "entries that expired before they were loaded",
    "existing entries kept by loads",
    *RULE_COUNTERS[49],
)
"""Additional required counters for runs with dumps."""
DISK_COUNTERS: Final = (
    "crashes of all nodes",
    "nodes restarted with data",
    "power failures",
    "nodes started from a copied disk",
    "nodes restored from a backup",
    "managers restored from an abandoned timeline",
    "long outages",
    *RULE_COUNTERS[67],
    "segments dropped",
    "values read from disks",
    "chunks that reused recovered values",
    "appends sent whole for overflow",
    *RULE_COUNTERS[41],
)
"""Required counters for runs in which all nodes crash and recover from disk."""
STANDBY_COUNTERS: Final = (
    *RULE_COUNTERS[39],
    *RULE_COUNTERS[40],
    "leaders cut off",
    "managers stopped between effects",
)
LIMITER_COUNTERS: Final = tuple(map(op_counter, limiter_run.OPS))
TRANSACTION_COUNTERS: Final = (
    *FAST_CALL_COUNTERS.values(),
    *(name for rule in (*range(42, 49), *range(50, 55), 58, 59) for name in RULE_COUNTERS[rule]),
    *map(op_counter, transaction_run.OPS),
    "clients killed in a transaction",
    "clients paused in a transaction",
    "exceptions between steps",
    "exceptions while waiting for a step",
    "aborts at a random moment",
    "long transactions on collections",
    "stream entries added by transactions",
    "followers resumed",
    "shared waits for an item",
    "waiters woken",
    "plain pipelines on collections",
    "pipelines of several requests",
    "failed operations in series",
    "atomic pipelines on collections",
    "atomic pipelines with an unmet call",
    "transactions that only write",
    "transactions that used a key again",
    "bank totals checked",
    "watches beside transactions",
    "entries evicted",
    "crashes of all nodes",
    "values read from disks",
    "leaders elected",
)
GROUP_COUNTERS: Final = (
    *RULE_COUNTERS[61],
    *RULE_COUNTERS[62],
    "clients killed in a transaction",
    "dead letters of groups",
    "dead letters of groups revived",
    "causes delivered by groups",
    "entries claimed by consumers",
    "entries deleted from streams",
    "entries of streams expired",
    "replicas of groups checked",
    "waiters woken",
    "crashes of all nodes",
)
USER_COUNTERS: Final = (
    *RULE_COUNTERS[56],
    *RULE_COUNTERS[57],
    "shared-secrets commands confirmed",
    "runs that kept their users",
    "crashes of all nodes",
    "leaders elected",
)
QUOTA_COUNTERS: Final = (
    *RULE_COUNTERS[60],
    step_checks.EVICTED_BY_FULL_NODE,
    step_checks.SUMS_CHECKED,
    needs.NEEDS_CHECKED,
    trial.TRIALS,
    SPREAD,
    quota_run.SPLIT,
    "crashes of all nodes",
    "transactions committed",
)
CACHED_COUNTERS: Final = (
    *dict.fromkeys(name for rule in range(63, 67) for name in RULE_COUNTERS[rule]),
    *map(op_counter, operations.CACHED_READS),
)


class Variant(NamedTuple):
    """A type of simulation run."""

    run_class: Callable[[int], SimRun | BulkRun]
    required_counters: Sequence[str]
    remainder: int = 0
    """If one seed in N uses this variant, it is the seed with this remainder modulo N."""


VARIANTS: Final = {
    "": Variant(SimRun, REQUIRED_COUNTERS),
    "dumps": Variant(dump_transaction_run.choose_run, REQUIRED_COUNTERS + DUMP_COUNTERS),
    "disks": Variant(DiskRun, DISK_COUNTERS, 6),
    "standbys": Variant(StandbyRun, STANDBY_COUNTERS, 3),
    "limiters": Variant(limiter_run.LimiterRun, LIMITER_COUNTERS, 8),
    "transactions": Variant(transaction_run.choose_run, TRANSACTION_COUNTERS, 4),
    "watched": Variant(transaction_run.choose_watched_run, watched_reads.COUNTERS, 1),
    "groups": Variant(group_run.choose_run, GROUP_COUNTERS, 9),
    "loads": Variant(load_run.choose_run, load_run.COUNTERS, 19),
    "users": Variant(user_run.choose_run, USER_COUNTERS, 7),
    "quotas": Variant(quota_run.choose_run, QUOTA_COUNTERS, 5),
    "bulk": Variant(BulkRun, ("runs with much data",), 2),
}
CACHED: Final = "cached"
"""The option that adds cached reads to a variant. The name of such a run is that of its variant, a space and this."""
MANY_SEEDS: Final = 100
"""The default number of seeds, which is enough to raise every required counter."""
HOUR_MS: Final = 3_600_000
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
    """The command-line options that select this seed's variant, or ""."""
    failure: str | None
    """A description of the failure, with the end of its traceback; None if the seed passed."""
    kind: str | None = None
    """The kind of the failure, which is a key of `zkv.checkers.violations.KINDS`; None if the seed passed."""


def run_seed(seed: int, mutation: str | None = None, variant: str = "") -> SeedOutcome:
    """Run one seed, with the named mutation if one is given.

    `variant` is a key of `VARIANTS`, which `CACHED` may follow. By default it is what the mutation requires.
    """
    variant = variant or REQUIRED_VARIANT.get(current_name(mutation or ""), "")
    run_class = VARIANTS[variant.removesuffix(CACHED).strip()].run_class
    options = "".join(f" --{name}" for name in variant.split())
    gc.disable()  # collecting is wasted time: all objects of a run become garbage when it finishes
    try:
        with mutated(mutation) if mutation else nullcontext():
            run = run_class(seed)
            sim = (CachedRun(run) if variant.endswith(CACHED) and isinstance(run, SimRun) else run).run()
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


def _run_with_time_limit(seed: int, mutation: str | None, variant: str) -> SeedOutcome:
    def too_long(number: int, frame: Any) -> None:
        raise Violation("livelock", f"the seed did not finish within {SEED_LIMIT_S} s of processor time")

    signal.signal(signal.SIGPROF, too_long)
    signal.setitimer(signal.ITIMER_PROF, SEED_LIMIT_S)
    try:
        return run_seed(seed, mutation, variant)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def variant_of(seed: int, mix: Mapping[str, int]) -> str:
    """Return the variant of a seed. `mix` maps an option to N if one seed in N uses it, or to 0 if none does."""
    shares = sorted((name, n) for name, n in mix.items() if n and name != CACHED)
    variant = next((name for name, n in shares if (seed - VARIANTS[name].remainder) % n == 0), "")
    # The remainders of a seed select variants and overrides, and cached reads must meet all of them.
    is_cached = mix.get(CACHED) and variant != "bulk" and random.Random(f"{seed} {CACHED}").randrange(mix[CACHED]) == 0
    return f"{variant} {CACHED}".strip() if is_cached else variant


def run_seeds(
    numbers: Iterable[int], jobs: int, mutation: str | None = None, over: Callable[[], bool] = bool, /, **mix: int
) -> Iterator[SeedOutcome]:
    """Run seeds in `jobs` processes, and yield their outcomes in the order of the seeds.

    Once `over()` is true, unfinished seeds are abandoned. See `variant_of` for `mix`.
    """
    each = ((seed, mutation, variant_of(seed, mix)) for seed in numbers)
    if jobs == 1:
        yield from (_run_with_time_limit(*arguments) for arguments in takewhile(lambda _: not over(), each))
        return
    waiting: deque[Future[SeedOutcome]] = deque()
    pool = ProcessPoolExecutor(jobs, initializer=_init_worker)
    try:
        while not over():
            waiting += (
                pool.submit(_run_with_time_limit, *arguments) for arguments in islice(each, 2 * jobs + 1 - len(waiting))
            )
            if not waiting:
                break
            if wait([waiting[0]], POLL_S).done:
                yield waiting.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        for worker in multiprocessing.active_children():
            worker.kill()


def _init_worker() -> None:
    """Make a worker process ignore Ctrl-C, which the parent handles, and exit when the parent does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if arm := die_with(os.getppid()):
        arm()


def missing_counters(counters: Counter[str], kinds: Sequence[str] = REQUIRED_COUNTERS) -> list[str]:
    """Return the counters in `kinds` that stayed at zero."""
    return [kind for kind in kinds if not counters[kind]]


def summary(outcomes: Iterable[SeedOutcome]) -> dict[str, Any]:
    """Consume the outcomes and return the summary as a dict for JSON."""
    began_s = time.monotonic()
    counters: Counter[str] = Counter()
    failed: list[int] = []
    done = operations = 0
    virtual_ms = 0.0
    for outcome in outcomes:
        done += 1
        counters.update(outcome.counters)
        operations += outcome.operations
        virtual_ms += outcome.virtual_ms
        if outcome.failure is not None:
            failed.append(outcome.seed)
    rules = exercised_rules(counters)
    return {
        "seeds": done,
        "simulated_hours": round(virtual_ms / HOUR_MS, 2),
        "operations": operations,
        "violations": len(failed),
        "failed_seeds": failed,
        "seconds": round(time.monotonic() - began_s),
        "faults": {kind: counters[kind] for kind in FAULTS},
        "rules": rules,
        "rules_not_exercised": [rule for rule in RULE_COUNTERS if rule not in rules],
        "fired": dict(sorted(counters.items())),
    }


def _variant_option(name: str, what: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return an option that enables a variant for every seed, or for one seed in N."""
    number, text = click.IntRange(min=0), f"{what}. With N, only in one seed out of N."
    return click.option(name, is_flag=False, flag_value=1, default=0, type=number, metavar="[N]", help=text)


@click.command(help=__doc__)
@click.option("--seed", type=int, help="Run only this seed.")
@click.option("--first-seed", type=int, default=1, show_default=True, help="First seed to run.")
@click.option("--seeds", type=click.IntRange(min=1), help="Number of seeds to run.  [default: 100]")
@click.option(
    "--minutes",
    type=Time(min=0, min_open=True, unit="m", finite=True),
    help="Run for this long instead of using --seeds.",
)
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True, help="Number of processes.")
@click.option("--plant", metavar="NAME", help="Apply this mutation (a deliberate bug).")
@click.option("--list-mutations", is_flag=True, help="Print the name and description of each mutation, and exit.")
@_variant_option("--dumps", "Dump and load the cluster continuously")
@_variant_option("--disks", "Crash all nodes at once and recover them from their disks")
@_variant_option("--limiters", "Add expiring counters and conditional puts that keep the TTL")
@_variant_option("--standbys", "Run several managers on a state store that times out and replies late")
@_variant_option("--transactions", "Add transactions and ranges; some of these seeds have disks or standbys")
@_variant_option("--watched", "Add transactions, some of which watch keys or may not take locks")
@_variant_option("--groups", "Add consumer groups and their workers; some of these seeds have disks or standbys")
@_variant_option("--loads", "Load over live collections, and interrupt the loads; some of these seeds have disks")
@_variant_option("--users", "Add, change and remove users; some of these seeds have disks or standbys")
@_variant_option("--quotas", "Set, lower and remove quotas; some of these seeds have disks, standbys or transactions")
@_variant_option("--cached", "Add clients that cache their reads, also to any other variant except --bulk")
@_variant_option("--bulk", "Scan, expire, collect, copy or evict much data, and count every line of each step")
@click.option("--first-only", is_flag=True, help="Stop at the first violation.")
@click.option("--cover", type=int, help="List this many seeds that together cover every required event.")
@click.option("--hunt", "hunting", is_flag=True, help="Run each mutation until it is detected, for at most --seeds.")
@click.option("--plants", metavar="NAME,...", help="With --hunt, test only these mutations (comma-separated).")
@click.option("--json", "as_json", is_flag=True, help="Print JSON: the summary, or a line for each mutation.")
def main(
    seed: int | None,
    first_seed: int,
    seeds: int | None,
    minutes: float | None,
    jobs: int,
    plant: str | None,
    list_mutations: bool,
    first_only: bool,
    cover: int | None,
    hunting: bool,
    plants: str | None,
    as_json: bool,
    **mix: int,
) -> None:
    if list_mutations:
        _print_mutations(as_json=as_json)
        return
    if plant is not None:
        _check_mutations([plant], "--plant")
    if minutes is not None and (hunting or seeds is not None or seed is not None):
        raise click.UsageError("--minutes cannot be combined with --seeds, --seed or --hunt")
    if hunting:
        chosen = plants.split(",") if plants else sorted(MUTATIONS)
        _search_mutations(chosen, first_seed, seeds or MANY_SEEDS, mix, as_json=as_json)
    if seed is not None:
        first_seed, seeds = seed, 1
    met: dict[int, list[str]] = {}
    until_s = time.monotonic() + (float("inf") if minutes is None else 60 * minutes)
    with stop_on_signal() as stopped, _progress(seeds or MANY_SEEDS, minutes, quiet=as_json) as show:
        limited = islice(count(first_seed), (seeds or MANY_SEEDS) if minutes is None else None)

        def over() -> bool:
            return stopped() or time.monotonic() >= until_s

        def outcomes() -> Iterator[SeedOutcome]:
            for outcome in run_seeds(limited, jobs, plant, over, **mix):
                met[outcome.seed] = [kind for kind, number in outcome.counters.items() if number]
                yield outcome
                show(len(met))
                if outcome.failure is not None:
                    options = (f" --plant {plant}" if plant else "") + outcome.options
                    click.echo(f"seed {outcome.seed} failed: {outcome.failure}", err=as_json)
                    click.echo(f"replay: python -m zkv.sim --seed {outcome.seed}{options}", err=as_json)
                    if first_only:
                        return

        figures = {"first_seed": first_seed, **summary(outcomes())}
    # A run of many seeds must have raised every required counter.
    kinds = VARIANTS[next((name for name in mix if mix[name] == 1 and name != CACHED), "")].required_counters
    if mix[CACHED] == 1 and mix["bulk"] != 1:
        kinds = (*kinds, *CACHED_COUNTERS)
    missing = (
        missing_counters(Counter(figures["fired"]), kinds)
        if len(met) >= MANY_SEEDS and not figures["violations"]
        else []
    )
    if as_json:
        click.echo(json.dumps(figures | {"never_fired": missing}))
    else:
        _print_summary(figures, missing)
    if cover:
        click.echo(f"covering seeds: {covering_seeds(met, kinds, cover)}")
    sys.exit(1 if figures["violations"] or missing else 0)


@contextmanager
def _progress(seeds: int, minutes: float | None, *, quiet: bool) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on a terminal. Yield a function to call with the number of finished seeds."""
    if quiet or not is_terminal() or (seeds == 1 and minutes is None):
        yield lambda done: None
        return
    began_s = time.monotonic()
    with progress("simulating", "seeds" if minutes is None else "s") as show:
        if minutes is None:
            yield lambda done: show(done, seeds)
        else:
            yield lambda done: show(round(time.monotonic() - began_s), round(60 * minutes))


def _print_summary(figures: dict[str, Any], missing: Sequence[str]) -> None:
    """Print the summary as text, starting with the verdict."""
    broken = figures["violations"]
    click.echo(f"{broken} VIOLATIONS: some seeds failed" if broken else "0 violations: all checks passed")
    for kind in missing:
        click.echo(f"required event never occurred: {kind}")
    if figures["seeds"] > 1:
        faults = ", ".join(f"{kind} {number:,}" for kind, number in figures["faults"].items() if number)
        click.echo(f"faults: {faults}")
        left = figures["rules_not_exercised"]
        but = f" (not exercised: {', '.join(map(str, left))})" if left else ""
        click.echo(f"rules exercised: {len(figures['rules'])} of {len(RULE_COUNTERS)}{but}")
    counts = ", ".join(f"{kind} {number}" for kind, number in figures["fired"].items())
    click.echo(
        f"{figures['seeds']} seeds, {figures['simulated_hours']} simulated hours, {figures['operations']} operations, "
        f"{figures['violations']} violations, {figures['seconds']} s; counters: {counts}"
    )


def _print_mutations(*, as_json: bool) -> None:
    """Print a line for each mutation, with the first paragraph of its docstring."""
    width = max(map(len, MUTATIONS))
    for name, apply in sorted(MUTATIONS.items()):
        description = " ".join((inspect.getdoc(apply) or "").partition("\n\n")[0].split())
        click.echo(
            json.dumps({"plant": name, "description": description}) if as_json else f"{name:<{width}}  {description}"
        )


def _check_mutations(names: Iterable[str], option: str) -> None:
    for name in names:
        if current_name(name) not in MUTATIONS:
            raise click.BadParameter(f"unknown mutation {name!r}; --list-mutations shows the names", param_hint=option)


def _search_mutations(
    names: Sequence[str], first_seed: int, seeds: int, mix: Mapping[str, int], *, as_json: bool
) -> None:
    _check_mutations(names, "--plants")
    survivors = 0

    def run(seed: int, plant: str) -> SeedOutcome:
        return _run_with_time_limit(seed, plant, variant_of(seed, mix))

    for catch in search_mutations(names, first_seed, seeds, run):
        survivors += catch.seed is None
        if as_json:
            click.echo(json.dumps(catch._asdict()))
        else:
            after = "never" if catch.seed is None else catch.seeds
            click.echo(f"{catch.plant:<50} {after:>5} {catch.processor_s:>7.1f} s  {catch.what[:160]}")
    if not as_json:
        click.echo(f"{len(names) - survivors} of {len(names)} mutations detected within {seeds} seeds each")
    sys.exit(1 if survivors else 0)


if __name__ == "__main__":
    main()
