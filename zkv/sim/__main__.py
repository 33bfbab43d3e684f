"""`python -m zkv.sim`: run seeds, print what they found.

\b
    python -m zkv.sim --seed 7                                   one seed, with its story if it fails
    python -m zkv.sim --first-seed 1 --seeds 300 --jobs 2        many, a summary at the end
    python -m zkv.sim --minutes 10 --jobs 2 --dumps 10           as many as there is time for, one in ten with dumps
    python -m zkv.sim --plant rule-15-no-wait --seeds 200        with a planted bug, which must be caught
    python -m zkv.sim --dumps --seeds 300 --jobs 2               the cluster is dumped and loaded all the while
    python -m zkv.sim --disks --seeds 300 --jobs 2               all nodes end at once, and come back with their disks
    python -m zkv.sim --standbys --seeds 300 --jobs 2            several managers, on a register that times out
    python -m zkv.sim --limiters --seeds 300 --jobs 2            counters that expire, puts that keep an expiry
    python -m zkv.sim --hunt --seeds 300                         after how many seeds is each planted bug caught?
    python -m zkv.sim --seeds 200 --cover 30                     which thirty of these meet every rare situation?

The summary counts simulated hours, operations, faults, and the safety rules (docs/SAFETY.md) that were exercised.
Ctrl-C ends a run of many seeds at once, with a summary of those that are done.

Exit status 1 on any violation, and where a kind of event never fired in a run of a hundred seeds or more.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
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

from zkv.cli.common.live import is_terminal, progress
from zkv.cli.common.options import FiniteRange
from zkv.cli.common.signals import stop_on_signal
from zkv.core import operations
from zkv.runtime.system import die_with
from zkv.sim.checks.in_step import FAST_PATH_COUNTERS
from zkv.sim.checks.rule_coverage import RULE_COUNTERS, exercised_rules
from zkv.sim.faults.injector import FAULTS
from zkv.sim.mutations.blind_catalog import MUTATIONS
from zkv.sim.mutations.catalog import REQUIRED_VARIANT, mutated
from zkv.sim.mutations.search import covering_seeds as covering
from zkv.sim.mutations.search import search_mutations
from zkv.sim.processes import op_counter
from zkv.sim.run import SimRun
from zkv.sim.variants import limiter_run
from zkv.sim.variants.disk_run import DiskRun
from zkv.sim.variants.dump_run import DumpRun
from zkv.sim.variants.standby_run import StandbyRun

REQUIRED_COUNTERS: Final = (
    "calls that went alone",
    *FAST_PATH_COUNTERS.values(),
    "overtaken operations",
    "stale reads",
    "scans",
    "shards surveyed",
    "hedges",
    "retries",
    "conditions that failed",
    "takeovers",
    "reconciles with a tail",
    "tails adopted",
    "re-sends",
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
    "cuts",
    "node joins",
    "nodes drained",
    "fills begun",
    "fills reported",
    "fills struck",
    "chunks taken",
    "shards reset",
    "requests parked",
    "writes acknowledged early",
    "backups dismissed",
    "entries expired",
    "expiries met",
    "entries evicted",
    "writes refused for want of memory",
    "events told",
    "watches lost",
    "frozen walks begun anew",
    "rests ended by clients",
    "leases lapsed",
    "read leases returned",
    "epochs skipped",
    "duplicate requests",
    "old routes refused",
    "managers with an old state",
    "managers without a state",
    "struck between decision and news",
    "struck between chunks and report",
    "struck in a takeover",
    "struck at a lease's end",
    "takeovers that wait",
    "takeovers from the living",
    "second managers",
    "work turned away",
    "nodes silent for good",
    *(op_counter(op) for op in operations.TABLE if op not in limiter_run.OPS),
)
"""A run of many seeds without one of these events has not tested what it claims to."""
DUMP_COUNTERS: Final = (
    "dumps",
    "dumps killed",
    "dumps and loads struck",
    "pictures begun anew",
    "loads",
    "loads killed",
    "loads repeated",
    "entries loaded that expire",
    "entries that expired before they were loaded",
    "entries kept",
)
"""The same for campaigns with dumps."""
DISK_COUNTERS: Final = (
    "full stops",
    "nodes back with data",
    "machines that ended",
    "machines copied",
    "segments dropped",
    "values read from disks",
    "chunks made of remnants",
)
"""The same for campaigns in which all nodes end and come back."""
STANDBY_COUNTERS: Final = (
    *RULE_COUNTERS[39],
    *RULE_COUNTERS[40],
    "leaders cut off",
    "managers stopped between effects",
)
LIMITER_COUNTERS: Final = tuple(map(op_counter, limiter_run.OPS))


class Variant(NamedTuple):
    """A kind of campaign."""

    run_class: Callable[[int], SimRun]
    required_counters: Sequence[str]
    remainder: int = 0
    """Where one of so many seeds is of this kind: which one."""


VARIANTS: Final = {
    "": Variant(SimRun, REQUIRED_COUNTERS),
    "dumps": Variant(DumpRun, REQUIRED_COUNTERS + DUMP_COUNTERS),
    "disks": Variant(DiskRun, DISK_COUNTERS, 6),
    "standbys": Variant(StandbyRun, STANDBY_COUNTERS, 3),
    "limiters": Variant(limiter_run.LimiterRun, LIMITER_COUNTERS, 8),
}
MANY_SEEDS: Final = 100
"""So many seeds meet every kind of event."""
HOUR_MS: Final = 3_600_000
POLL_S: Final = 0.2
"""How often to look whether a run is over."""
SEED_LIMIT_S: Final = 120
"""Limit of processor time. A seed that runs for longer is a livelock."""


class Outcome(NamedTuple):
    """The result of one seed."""

    seed: int
    counters: Counter[str]
    operations: int
    virtual_ms: float
    """How much time passed in the simulation."""
    options: str
    """What distinguishes its campaign, as an option of this command."""
    failure: str | None


def run_seed(seed: int, mutation: str | None = None, variant: str = "") -> Outcome:
    """Run one seed, with a planted bug if one is named. `variant`: of `VARIANTS`; "": what the bug needs."""
    variant = variant or REQUIRED_VARIANT.get(mutation or "", "")
    run_class, options = VARIANTS[variant].run_class, f" --{variant}" if variant else ""
    gc.disable()  # saves a sixth of the time; the whole run is garbage when it is over
    try:
        with mutated(mutation) if mutation else nullcontext():
            sim = run_class(seed).run()
    except Exception as error:  # whatever ends a core, the seed must be named
        if mutation and not isinstance(error, AssertionError):
            raise RuntimeError(f"the plant {mutation} is broken: it ends seed {seed}") from error
        frames = "".join(traceback.format_tb(error.__traceback__)[-3:])
        return Outcome(seed, Counter(), 0, 0.0, options, f"{type(error).__name__}: {error}\n{frames}")
    finally:
        gc.enable()
    return Outcome(seed, sim.counters, sim.history.count(), sim.clock.now_ms, options, None)


def _run_with_time_limit(seed: int, mutation: str | None, variant: str) -> Outcome:
    def too_long(number: int, frame: Any) -> None:
        raise AssertionError(f"the seed did not end within {SEED_LIMIT_S} s")

    signal.signal(signal.SIGPROF, too_long)
    signal.setitimer(signal.ITIMER_PROF, SEED_LIMIT_S)
    try:
        return run_seed(seed, mutation, variant)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def variant_of(seed: int, mix: Mapping[str, int]) -> str:
    """`mix`: variant -> one of how many seeds is of that kind; 0: none."""
    return next((name for name, n in sorted(mix.items()) if n and (seed - VARIANTS[name].remainder) % n == 0), "")


def run_seeds(
    numbers: Iterable[int], jobs: int, mutation: str | None = None, over: Callable[[], bool] = bool, /, **mix: int
) -> Iterator[Outcome]:
    """Run many seeds on `jobs` processes; outcomes in the order of the seeds. `over`: whether to leave out those that
    are not done. `mix`: see `variant_of`."""
    each = ((seed, mutation, variant_of(seed, mix)) for seed in numbers)
    if jobs == 1:
        yield from (_run_with_time_limit(*one) for one in takewhile(lambda _: not over(), each))
        return
    waiting: deque[Future[Outcome]] = deque()
    pool = ProcessPoolExecutor(jobs, initializer=_init_worker)
    try:
        while not over():
            waiting += (pool.submit(_run_with_time_limit, *one) for one in islice(each, 2 * jobs + 1 - len(waiting)))
            if not waiting:
                break
            if wait([waiting[0]], POLL_S).done:
                yield waiting.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        for worker in multiprocessing.active_children():
            worker.kill()


def _init_worker() -> None:
    """Leave Ctrl-C to the parent, and do not outlive it."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if arm := die_with(os.getppid()):
        arm()


def missing_counters(counters: Counter[str], kinds: Sequence[str] = REQUIRED_COUNTERS) -> list[str]:
    """Kinds of events that a large run must include, and this one did not."""
    return [kind for kind in kinds if not counters[kind]]


def summary(outcomes: Iterable[Outcome]) -> dict[str, Any]:
    """Run all seeds, and return the figures to report."""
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
    """An option for something that happens in every seed, or in one of so many."""
    number, text = click.IntRange(min=0), f"{what}; with a number, in one of so many seeds."
    return click.option(name, is_flag=False, flag_value=1, default=0, type=number, metavar="[N]", help=text)


@click.command(help=__doc__)
@click.option("--seed", type=int, help="Run this one seed.")
@click.option("--first-seed", type=int, default=1, show_default=True, help="The first of many.")
@click.option("--seeds", type=click.IntRange(min=1), help="How many.  [default: 100]")
@click.option("--minutes", type=FiniteRange(min=0, min_open=True), help="How long, instead of how many.")
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True, help="Processes to run them on.")
@click.option("--plant", type=click.Choice(sorted(MUTATIONS)), help="A bug to plant; the run must catch it.")
@_variant_option("--dumps", "Dump and load the cluster all the while")
@_variant_option("--disks", "All nodes end at once, and come back with what is on their disks")
@_variant_option("--limiters", "Counters expire, and conditional puts keep the expiry")
@_variant_option("--standbys", "Several managers share a register, which times out and answers late")
@click.option("--first-only", is_flag=True, help="Stop at the first violation.")
@click.option("--cover", type=int, help="Name so many of the seeds that together meet everything.")
@click.option("--hunt", "hunting", is_flag=True, help="Run each planted bug until it is caught, for --seeds at most.")
@click.option("--plants", help="Of the hunt: these alone, separated by commas.")
@click.option("--json", "as_json", is_flag=True, help="The summary as JSON; of the hunt: a line for each bug.")
def main(
    seed: int | None,
    first_seed: int,
    seeds: int | None,
    minutes: float | None,
    jobs: int,
    plant: str | None,
    first_only: bool,
    cover: int | None,
    hunting: bool,
    plants: str | None,
    as_json: bool,
    **mix: int,
) -> None:
    if minutes is not None and (hunting or seeds is not None or seed is not None):
        raise click.UsageError("choose one of --minutes, --seeds, --seed and --hunt")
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

        def outcomes() -> Iterator[Outcome]:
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
    # A run of many must have met every kind of event.
    kinds = VARIANTS[next((name for name in mix if mix[name] == 1), "")].required_counters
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
        click.echo(f"seeds that meet it all: {covering(met, kinds, cover)}")
    sys.exit(1 if figures["violations"] or missing else 0)


@contextmanager
def _progress(seeds: int, minutes: float | None, *, quiet: bool) -> Iterator[Callable[[int], None]]:
    """A progress bar on a terminal: the body calls `show(seeds that are done)`."""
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
    """Print a summary for people, the verdict first."""
    broken = figures["violations"]
    click.echo(f"{broken} VIOLATIONS: promises were broken" if broken else "0 violations: every promise was kept")
    for kind in missing:
        click.echo(f"never fired: {kind}")
    if figures["seeds"] > 1:
        faults = ", ".join(f"{kind} {number:,}" for kind, number in figures["faults"].items() if number)
        click.echo(f"faults: {faults}")
        left = figures["rules_not_exercised"]
        but = f" (a longer run also meets {', '.join(map(str, left))})" if left else ""
        click.echo(f"rules exercised: {len(figures['rules'])} of {len(RULE_COUNTERS)}{but}")
    counts = ", ".join(f"{kind} {number}" for kind, number in figures["fired"].items())
    click.echo(
        f"{figures['seeds']} seeds, {figures['simulated_hours']} simulated hours, {figures['operations']} operations, "
        f"{figures['violations']} violations, {figures['seconds']} s; how often what happened: {counts}"
    )


def _search_mutations(
    names: Sequence[str], first_seed: int, seeds: int, mix: Mapping[str, int], *, as_json: bool
) -> None:
    unknown = [name for name in names if name not in MUTATIONS]
    if unknown:
        raise click.BadParameter(
            f"there is no plant {unknown[0]!r}; see zkv/sim/mutations/catalog.py", param_hint="--plants"
        )
    survivors = 0

    def run(seed: int, plant: str) -> Outcome:
        return _run_with_time_limit(seed, plant, variant_of(seed, mix))

    for catch in search_mutations(names, first_seed, seeds, run):
        survivors += catch.seed is None
        if as_json:
            click.echo(json.dumps(catch._asdict()))
        else:
            after = "never" if catch.seed is None else catch.seeds
            click.echo(f"{catch.plant:<50} {after:>5} {catch.processor_s:>7.1f} s  {catch.what[:160]}")
    if not as_json:
        click.echo(f"{len(names) - survivors} of {len(names)} planted bugs caught within {seeds} seeds each")
    sys.exit(1 if survivors else 0)


if __name__ == "__main__":
    main()
