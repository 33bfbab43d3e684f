"""`python -m tests.chaos`: run a chaos test on temporary clusters and print a report.

This module has the options, the progress display and the report. The test itself is in `tests.chaos.run`.
"""

from __future__ import annotations

import math
import secrets
import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Final

import click

from tests.checkers.stopping import stop_on_signal
from zkv.cli.common.options import EXIT_UNAVAILABLE, Command, CommandFailure, UserPath
from zkv.cli.common.output import echo
from zkv.cli.common.times import Time
from zkv.text.render import as_json

Bar = Callable[[str, str], AbstractContextManager[Callable[[int, int], None]]]
DEFAULT_PER_S: Final = 450.0
"""Default load, in calls per second."""
VIOLATIONS_SHOWN: Final = 5
"""Maximum number of violations that the text report prints."""

EPILOG = """\
Examples:

  python -m tests.chaos                                run for ten minutes
  python -m tests.chaos --minutes 60 --seed 7          the seed fixes the faults and their targets, not their timing
  python -m tests.chaos --minutes 1 --history ops.jsonl
  python -m tests.chaos --json | jq .violations

The test starts three clusters with ten nodes in total on this machine. It needs neither root nor a network. Ctrl-C
or SIGTERM stops it early, and the history so far is still checked and reported. A second signal aborts it.

--history writes one line of JSON per operation on the main cluster, for external checkers. The fields (client,
kind, key, value, begin_ms, end_ms, outcome and others) are described by `pydoc tests.chaos.history_export`.

Exit status: 0 no guarantee was violated; 1 a guarantee was violated, and the report says which one and where the
records and logs are; 2 usage error; 3 the history could not be written; 130 aborted by Ctrl-C, 143 by SIGTERM.
"""


class FiniteRange(click.FloatRange):
    """A `FloatRange` that also rejects NaN and infinity."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        found = super().convert(value, param, ctx)
        if not math.isfinite(found):
            self.fail(f"{value} is not a finite number", param, ctx)
        return found


@click.command(cls=Command, epilog=EPILOG)
@click.option(
    "--minutes",
    type=Time(min=0, min_open=True, unit="m", finite=True),
    default=10.0,
    show_default=True,
    help="Duration of the test.",
)
@click.option("--seed", type=int, help="Seed for the faults and the load.  [default: random]")
@click.option(
    "--per-s",
    type=FiniteRange(min=10),
    default=DEFAULT_PER_S,
    show_default=True,
    metavar="CALLS",
    help="Calls per second; many calls cover several keys.",
)
@click.option(
    "--history", type=UserPath(dir_okay=False, writable=True, path_type=Path), help="Write all operations to a file."
)
@click.option("--joint", is_flag=True, help="Begin with three nodes and joint shards, instead of five nodes.")
@click.option("--keep", is_flag=True, help="Keep the records and logs even if the test passes.")
@click.option("--json", "json_", is_flag=True, help="Print the report as JSON.")
def main(
    minutes: float, seed: int | None, per_s: float, history: Path | None, joint: bool, keep: bool, json_: bool
) -> None:
    """Run a chaos test: kill, pause and partition processes under load, and check all guarantees.

    The report counts operations, faults, acknowledged writes that were lost or applied twice, and stale reads. It also
    shows how long clients had to wait, and the results for transactions, ranges, collections, work queues, streams,
    consumer groups, cached reads and Redis clients. The test also kills, pauses and interrupts clients.
    """
    figures = run_chaos_test(minutes, seed, per_s, history=history, joint=joint, keep=keep, quiet=json_)
    echo(as_json(figures) if json_ else format_report(figures))
    if not figures["violations"] and "history_error" in figures:
        raise CommandFailure(f"{history} could not be written: {figures['history_error']}", EXIT_UNAVAILABLE)
    raise click.exceptions.Exit(1 if figures["violations"] else 0)


def run_chaos_test(
    minutes: float,
    seed: int | None = None,
    per_s: float = DEFAULT_PER_S,
    *,
    history: Path | None = None,
    joint: bool = False,
    keep: bool = False,
    quiet: bool = False,
) -> dict[str, Any]:
    """Run a chaos test and return its results. If `quiet` is set, show no progress.

    The records are kept if `keep` is set, if a guarantee was violated, or if the history could not be written.
    """
    # Imported late to keep --help and usage errors fast.
    from tests.chaos.run import ChaosTest
    from zkv.cli.common.live import progress
    from zkv.data.atomic_file import AtomicFile

    bar: Bar = (lambda label, unit: nullcontext(lambda done, total: None)) if quiet else progress
    directory = Path(tempfile.mkdtemp(prefix="zkv-campaign-"))
    kept = keep
    try:
        with (
            nullcontext() if history is None else AtomicFile(history) as file,  # fail before the run
            stop_on_signal(lambda: f"the records are in {directory}" if kept else "") as should_stop,
        ):
            seed = secrets.randbelow(2**31) if seed is None else seed
            run = ChaosTest(directory, 60 * minutes, seed, per_s, joint=joint)
            with bar(f"injecting faults (seed {run.seed})", "s") as show:
                run.run(show, should_stop)
            figures = run.figures(bar)
            kept = kept or bool(figures["violations"])
            if file is not None:
                try:
                    with bar(f"writing {history}", "groups of keys") as show:
                        figures["history_operations"] = run.write_history(file.write, show)
                    file.commit()
                except OSError as error:
                    kept = True
                    figures["history_error"] = error.strerror or str(error)
            if kept:
                figures["records"] = str(directory)
                run.write_fault_log()
    finally:
        if not kept:
            shutil.rmtree(directory, ignore_errors=True)
    return figures


# --- the report ------------------------------------------------------------------------------------------------------


def format_report(figures: Mapping[str, Any]) -> str:
    """Format the results of `run_chaos_test` as text."""
    lines = [
        "",
        f"{figures['seconds'] / 60:.1f} minutes, seed {figures['seed']}",
        f"{figures['operations']:,} operations checked, {figures['faults']:,} faults",
        "",
        f"{figures['lost']:>8,}  acknowledged writes lost",
        f"{figures['stale']:>8,}  stale reads",
        f"{figures['doubled']:>8,}  writes applied twice",
        f"{figures['other']:>8,}  other violations",
        f"{figures['unknown']:>8,}  writes reported to the client as having an unknown outcome",
        "",
        *_bank_lines(figures["bank"]),
        "",
        *_warehouse_lines(figures["warehouse"]),
        "",
        *_gateway_lines(figures["gateways"]),
        "",
        *_group_lines(figures["groups"]),
        "",
        "{hits:,} reads answered from the caches of clients, which were paused {clients_paused:,} times".format(
            **figures["cached_reads"]
        ),
        "{added:,} entries added to streams, {delivered:,} deliveries to followers".format(**figures["streams"]),
        "{succeeded:,} calls of {callers} callers that share a key; {failed:,} more failed or were cancelled".format(
            **figures["crowd"]
        ),
        "",
        _outage_table(figures["outages"]),
        "",
        "A fault is isolated if the cluster was healthy and no other fault occurred within a second. The times are",
        "those of the longest small call during an isolated fault or the following second, if none of them failed.",
        "Clients and nodes share this machine's CPUs: `no fault` is the baseline. `all` includes every fault and call.",
    ]
    if figures["cache_kills"]:
        lines.append(f"In addition, nodes of the cache cluster were killed {figures['cache_kills']:,} times.")
    if "records" in figures:
        lines.append(f"Records and logs: {figures['records']}")
    for text in figures["violations"][:VIOLATIONS_SHOWN]:
        lines += ["", text]
    return "\n".join(lines)


def _bank_lines(bank: Mapping[str, Any]) -> list[str]:
    return [
        f"{bank['transactions']:,} transactions committed: {bank['transfers']:,} transfers, {bank['audits']:,} audits, "
        f"{bank['list_transactions']:,} on lists",
        _client_faults(bank),
        "",
        f"{bank['wrong_totals']:>8,}  wrong totals",
        f"{bank['cycles']:>8,}  dependency cycles or partly applied transactions",
        f"{bank['locks_left']:>8,}  locks left behind",
        f"{bank['conflicts']:>8,}  conflicts, after which a transaction ran again",
        f"{bank['unknown']:>8,}  transactions with an unknown outcome ({bank['interrupted']:,} in killed clients)",
    ]


def _warehouse_lines(warehouse: Mapping[str, Any]) -> list[str]:
    rows: list[tuple[str, ...]] = [("operations checked", "alone", "in transactions", "found it empty")]
    for name, counts in warehouse["types"].items():
        rows.append(
            (name.replace("_", " "), *(f"{counts[field]:,}" for field in ("alone", "in_transactions", "empty")))
        )
    jobs = warehouse["jobs"]
    lines = [
        f"{warehouse['transactions']:,} transactions committed on ranges, collections and the work queue",
        _client_faults(warehouse),
        f"{jobs['completed']:,} jobs completed, {jobs['completed_in_transactions']:,} of them in transactions; "
        f"{jobs['redeliveries']:,} repeated deliveries, {jobs['dead_letters']:,} dead letters",
        "",
        _table(rows),
        "",
        f"{warehouse['item_violations']:>8,}  wrong results of ranges and collections",
        f"{warehouse['job_violations']:>8,}  wrong results of the work queue",
        f"{warehouse['unknown']:>8,}  calls with an unknown outcome",
    ]
    if warehouse["undecided"]:
        lines.append(
            f"{warehouse['undecided']:>8,}  groups of keys with too many unknown outcomes to check their order"
        )
    return lines


def _gateway_lines(gateways: Mapping[str, Any]) -> list[str]:
    lines = (
        "Redis clients made {transfers:,} transfers, {audits:,} audits, {list_transactions:,} transactions on lists "
        "and {single_commands:,} single commands",
        "{container_calls:,} calls on lists and sorted sets, including {blocking_pops:,} blocking pops and "
        "{watched_pops:,} pops with WATCH; {backlog_calls:,} calls on long lists",
        "{gateways_killed:,} of their gateways killed; {clients_killed:,} clients killed, {clients_paused:,} paused",
        "",
        "{wrong_results:>8,}  wrong results through the gateways",
        "{unknown:>8,}  calls with an unknown outcome",
        "{undecided:>8,}  lists and sorted sets whose order of calls could not be checked to the end",
        *(["", "{tls_problem}"] if gateways["tls_problem"] else []),
    )
    return [line.format(**gateways) for line in lines]


def _group_lines(groups: Mapping[str, Any]) -> list[str]:
    lines = (
        "{commits:,} transactions committed by {groups} consumer groups for {entries:,} entries",
        "{clients_killed:,} of their processes killed, {clients_paused:,} paused",
        "",
        "{wrong_results:>8,}  wrong results of consumer groups",
        "{refused:>8,}  transactions refused because the worker no longer held the entry",
        "{unknown:>8,}  transactions with an unknown outcome",
    )
    return [line.format(**groups) for line in lines]


def _client_faults(crew: Mapping[str, Any]) -> str:
    return (
        f"{crew['clients_killed']:,} of their clients killed, {crew['clients_paused']:,} paused, "
        f"{crew['timer_exceptions']:,} interrupted by a timer signal"
    )


def _outage_table(outages: Mapping[str, Mapping[str, Any]]) -> str:
    rows: list[tuple[str, ...]] = [
        ("fault", "times", "isolated", "with failures", "failed calls", "p50 ms", "p95 ms", "max ms")
    ]
    for kind, outage in sorted(outages.items(), key=lambda item: item[1]["faults"]):
        figures = (
            outage[name]
            for name in ("faults", "counted", "with_failures", "failed_calls", "p50_ms", "p95_ms", "max_ms")
        )
        rows.append((kind, *("-" if figure is None else f"{figure:,}" for figure in figures)))
    return _table(rows)


def _table(rows: list[tuple[str, ...]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join((name.ljust(widths[0]), *map(str.rjust, cells, widths[1:]))) for name, *cells in rows)


if __name__ == "__main__":
    main(prog_name="python -m tests.chaos")
