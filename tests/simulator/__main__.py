"""Run the simulator on one or more seeds and report safety violations.

\b
    python -m tests.simulator --seed 7                                one seed, with details if it fails
    python -m tests.simulator --first-seed 1 --seeds 300 --jobs 2     many seeds, with a summary
    python -m tests.simulator --minutes 10 --jobs 2 --dumps 10        ten minutes; one seed in ten has dumps
    python -m tests.simulator --plant rule-15-no-wait --seeds 200     with a mutation (a deliberate bug)
    python -m tests.simulator --dumps --seeds 300 --jobs 2            with continuous dumps and loads
    python -m tests.simulator --disks --seeds 300 --jobs 2            all nodes crash and recover from disk
    python -m tests.simulator --standbys --seeds 300 --jobs 2         standby managers, unreliable state store
    python -m tests.simulator --limiters --seeds 300 --jobs 2         expiring counters, puts that keep a TTL
    python -m tests.simulator --transactions --seeds 300 --jobs 2     transactions, whose clients die and pause
    python -m tests.simulator --watched --seeds 300 --jobs 2          transactions with watched keys, or without locks
    python -m tests.simulator --groups --seeds 300 --jobs 2           consumer groups, whose workers die and pause
    python -m tests.simulator --gateway --seeds 300 --jobs 2          real gateways, which die, pause and are cut off
    python -m tests.simulator --recipes --seeds 300 --jobs 2          the real AsyncClient, with locks and mirrors
    python -m tests.simulator --users --seeds 300 --jobs 2            users are added, changed and removed
    python -m tests.simulator --quotas --seeds 300 --jobs 2           quotas are set, lowered and removed
    python -m tests.simulator --cached --disks --seeds 300            cached reads and disks in the same runs
    python -m tests.simulator --seed 7 --parts groups,quotas          exactly these parts, as in a replay
    python -m tests.simulator --bulk --seeds 20 --jobs 2              much data, to find steps with unbounded work
    python -m tests.simulator --list-mutations                        the mutations that --plant accepts
    python -m tests.simulator --hunt --seeds 300                      seeds needed to detect each mutation
    python -m tests.simulator --seeds 200 --cover 30                  30 seeds that cover every rare event

Each option such as --disks selects a part of the run, and the seed may add others. Only --bulk runs alone.

The summary lists simulated hours, operations, faults, and the safety rules (docs/internals/safety.md) that were
exercised. Ctrl-C stops the run and prints a summary of the seeds that have finished.

The exit status is 1 if there was a violation, or if a required event never occurred in a run of 100 seeds or more.
No event is required with --parts, or if several parts other than --cached are selected for every seed.
"""

from __future__ import annotations

import inspect
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count, islice
from typing import Final

import click

from tests.checkers.stopping import stop_on_signal
from tests.mutations.catalog import MUTATIONS
from tests.simulator.composition import BULK, PARTS
from tests.simulator.required_counters import missing_counters, required_counters
from tests.simulator.search import covering_seeds, search_mutations
from tests.simulator.seeds import SeedOutcome, run_seeds, run_with_time_limit
from tests.simulator.summary import print_summary, summary
from zkv.cli.common.live import is_terminal, progress
from zkv.cli.common.times import Time

MANY_SEEDS: Final = 100
"""The default number of seeds, which is enough to raise every required counter."""


def _part_option(name: str, what: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return an option that selects a part for every seed, or for one seed in N."""
    number = click.IntRange(min=0)
    text = f"{what}. With N, only in one seed out of N."
    return click.option(name, is_flag=False, flag_value=1, default=0, type=number, metavar="[N]", help=text)


def _parse_parts(context: click.Context, option: click.Parameter, text: str | None) -> list[str] | None:
    if text is None:
        return None
    names = text.split(",")
    if names != [BULK] and not PARTS.keys() >= set(names):
        raise click.BadParameter(f"expected {BULK} alone or some of {','.join(PARTS)}, but got {text!r}")
    return names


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
@_part_option("--dumps", "Dump and load the cluster continuously")
@_part_option("--disks", "Crash all nodes at once and recover them from their disks")
@_part_option("--limiters", "Add expiring counters and conditional puts that keep the TTL")
@_part_option("--standbys", "Run several managers on a state store that times out and replies late")
@_part_option("--transactions", "Add transactions and ranges; some of these seeds have disks or standbys")
@_part_option("--watched", "Add transactions, some of which watch keys or may not take locks")
@_part_option("--groups", "Add consumer groups and their workers; some of these seeds have disks or standbys")
@_part_option("--gateway", "Add two real gateways and their Redis clients")
@_part_option("--recipes", "Add programs that use locks, update, transact and mirrors of the real AsyncClient")
@_part_option("--loads", "Load over live collections, and interrupt the loads; some of these seeds have disks")
@_part_option("--users", "Add, change and remove users; some of these seeds have disks or standbys")
@_part_option("--quotas", "Set, lower and remove quotas; some of these seeds have disks, standbys or transactions")
@_part_option("--cached", "Add clients that cache their reads")
@_part_option("--joint", "Begin with joint shards, which part and gather again")
@_part_option("--bulk", "Scan, expire, collect, copy or evict much data, and count every line of each step")
@click.option("--parts", metavar="NAME,...", callback=_parse_parts, help="Run these parts, and let the seed add none.")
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
    parts: list[str] | None,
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
    has_seeds = seeds is not None or seed is not None
    if minutes is not None and (hunting or has_seeds):
        raise click.UsageError("--minutes cannot be combined with --seeds, --seed or --hunt")
    if parts and any(mix.values()):
        raise click.UsageError("--parts cannot be combined with options that select a part, such as --disks")
    if plants and not hunting:
        click.echo("warning: --plants has no effect without --hunt; --plant applies one mutation", err=True)
    if seed is not None and seeds is not None:
        click.echo("warning: to run several seeds, use --first-seed instead of --seed", err=True)
    if hunting:
        chosen = plants.split(",") if plants else sorted(MUTATIONS)
        _search_mutations(
            chosen, first_seed, seeds or MANY_SEEDS, partial(run_with_time_limit, mix=mix, parts=parts), as_json=as_json
        )
    if seed is not None:
        first_seed = seed
        seeds = 1
    met: dict[int, list[str]] = {}
    until_s = time.monotonic() + (float("inf") if minutes is None else 60 * minutes)
    with stop_on_signal() as stopped, _progress(seeds or MANY_SEEDS, minutes, quiet=as_json) as show:
        limited = islice(count(first_seed), (seeds or MANY_SEEDS) if minutes is None else None)

        def over() -> bool:
            return stopped() or time.monotonic() >= until_s

        def outcomes() -> Iterator[SeedOutcome]:
            for outcome in run_seeds(limited, jobs, plant, over, parts, **mix):
                met[outcome.seed] = [kind for kind, number in outcome.counters.items() if number]
                yield outcome
                show(len(met))
                if outcome.failure is not None:
                    options = (f" --plant {plant}" if plant else "") + outcome.options
                    click.echo(f"seed {outcome.seed} failed: {outcome.failure}", err=as_json)
                    click.echo(f"replay: python -m tests.simulator --seed {outcome.seed}{options}", err=as_json)
                    if first_only:
                        return

        figures = {"first_seed": first_seed, **summary(outcomes())}
    # A run of many seeds must have raised every required counter. Some of those need the parts that seeds add.
    kinds = [] if parts else required_counters([name for name in mix if mix[name] == 1])
    missing = (
        missing_counters(Counter(figures["fired"]), kinds)
        if len(met) >= MANY_SEEDS and not figures["violations"]
        else []
    )
    if as_json:
        click.echo(json.dumps(figures | {"never_fired": missing}))
    else:
        print_summary(figures, missing)
    if cover:
        click.echo(f"covering seeds: {covering_seeds(met, kinds, cover)}")
    sys.exit(1 if figures["violations"] or missing else 0)


@contextmanager
def _progress(seeds: int, minutes: float | None, *, quiet: bool) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on a terminal. Yield a function to call with the number of finished seeds."""
    is_one_seed = seeds == 1 and minutes is None
    if quiet or not is_terminal() or is_one_seed:
        yield lambda done: None
        return
    began_s = time.monotonic()
    with progress("simulating", "seeds" if minutes is None else "s") as show:
        if minutes is None:
            yield lambda done: show(done, seeds)
        else:
            yield lambda done: show(round(time.monotonic() - began_s), round(60 * minutes))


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
        if name not in MUTATIONS:
            raise click.BadParameter(f"unknown mutation {name!r}; --list-mutations shows the names", param_hint=option)


def _search_mutations(
    names: Sequence[str], first_seed: int, seeds: int, run: Callable[[int, str], SeedOutcome], *, as_json: bool
) -> None:
    _check_mutations(names, "--plants")
    survivors = 0
    for catch in search_mutations(names, first_seed, seeds, run):
        if catch.seed is None:
            survivors += 1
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
