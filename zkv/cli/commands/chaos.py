"""`zkv-bench campaign`: torments clusters of its own under load, checks what their clients saw, and prints a report.

`zkv.bench.chaos` does the work. Here are the options, the progress and the report.
"""

from __future__ import annotations

import secrets
import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Final

import click

from zkv.cli.common.options import EXIT_UNAVAILABLE, Command, Failure, FiniteRange, UserPath
from zkv.cli.common.output import echo
from zkv.cli.common.signals import stop_on_signal
from zkv.text.render import as_json

Bar = Callable[[str, str], AbstractContextManager[Callable[[int, int], None]]]
DEFAULT_PER_S: Final = 450.0
"""Calls a second, unless the user says otherwise."""
VIOLATIONS_SHOWN: Final = 5
"""How many violations are told."""

EPILOG = """\
Examples:

  zkv-bench campaign                                ten minutes
  zkv-bench campaign --minutes 60 --seed 7          the seed decides what is done, and to whom, but not exactly when
  zkv-bench campaign --minutes 1 --history ops.jsonl
  zkv-bench campaign --json | jq .violations

It starts three clusters on this machine, with ten nodes, and needs neither root nor a network. Ctrl-C or SIGTERM ends
it early; what there is by then is checked and reported all the same. (Another one ends it at once.)

--history writes one line of JSON for each operation on the main cluster, for other programs to check:
client, kind, key, value, begin_ms, end_ms, outcome, version and more. docs/BENCH.md describes them.

Exit status: 0 every promise was kept, for as long as it ran; 1 one was broken, and the report says which, and where the
records and the logs are; 2 wrong usage; 3 the history could not be written; 130 ended at once, 143 by SIGTERM.
"""


@click.command("campaign", cls=Command, epilog=EPILOG)
@click.option("--minutes", type=FiniteRange(min=0, min_open=True), default=10.0, show_default=True, help="How long.")
@click.option("--seed", type=int, help="Decides what is done.  [default: a random one]")
@click.option(
    "--per-s",
    type=FiniteRange(min=10),
    default=DEFAULT_PER_S,
    show_default=True,
    metavar="CALLS",
    help="Calls a second; many are of several keys.",
)
@click.option(
    "--history", type=UserPath(dir_okay=False, writable=True, path_type=Path), help="Write all operations to a file."
)
@click.option("--keep", is_flag=True, help="Keep the records and the logs, whatever comes out.")
@click.option("--json", "json_", is_flag=True, help="Print the report as JSON.")
def campaign(minutes: float, seed: int | None, per_s: float, history: Path | None, keep: bool, json_: bool) -> None:
    """Kill, pause and cut off processes under load for as long as you like, and check every promise.

    The report says how many operations and faults there were, how many acknowledged writes were lost or done twice, how
    many reads were stale, and for how long clients had to wait.
    """
    figures = run_chaos_test(minutes, seed, per_s, history=history, keep=keep, quiet=json_)
    echo(as_json(figures) if json_ else format_report(figures))
    if not figures["violations"] and "history_error" in figures:
        raise Failure(f"{history} could not be written: {figures['history_error']}", EXIT_UNAVAILABLE)
    raise click.exceptions.Exit(1 if figures["violations"] else 0)


def run_chaos_test(
    minutes: float,
    seed: int | None = None,
    per_s: float = DEFAULT_PER_S,
    *,
    history: Path | None = None,
    keep: bool = False,
    quiet: bool = False,
) -> dict[str, Any]:
    """Run a campaign, and return its figures. `quiet`: show no progress.

    The records are kept if that is asked, if a promise was broken, and if the history could not be written.
    """
    # Imported only now, so that --help and usage errors are fast.
    from zkv.bench.chaos.run import ChaosTest
    from zkv.cli.common.live import progress
    from zkv.dump.atomic_file import AtomicFile

    bar: Bar = (lambda label, unit: nullcontext(lambda done, total: None)) if quiet else progress
    directory = Path(tempfile.mkdtemp(prefix="zkv-campaign-"))
    kept = keep
    try:
        with (
            nullcontext() if history is None else AtomicFile(history) as file,  # fails now, and not in an hour
            stop_on_signal(lambda: f"the records are in {directory}" if kept else "") as should_stop,
        ):
            run = ChaosTest(directory, 60 * minutes, secrets.randbelow(2**31) if seed is None else seed, per_s)
            with bar(f"tormenting (seed {run.seed})", "s") as show:
                run.run(show, should_stop)
            figures = run.figures(bar)
            kept = kept or bool(figures["violations"])
            if file is not None:
                try:
                    with bar(f"writing {history}", "groups of keys") as show:
                        figures["history_operations"] = run.write_history(file.write, show)
                    file.commit()
                except OSError as error:
                    kept, figures["history_error"] = True, error.strerror or str(error)
            if kept:
                figures["records"] = str(directory)
                run.write_fault_log()
    finally:
        if not kept:
            shutil.rmtree(directory, ignore_errors=True)
    return figures


# --- the report ------------------------------------------------------------------------------------------------------


def format_report(figures: Mapping[str, Any]) -> str:
    """The figures for people."""
    lines = [
        "",
        f"{figures['seconds'] / 60:.1f} minutes, seed {figures['seed']}",
        f"{figures['operations']:,} operations checked, {figures['faults']:,} faults",
        "",
        f"{figures['lost']:>8,}  acknowledged writes lost",
        f"{figures['stale']:>8,}  stale reads",
        f"{figures['doubled']:>8,}  writes done twice",
        f"{figures['other']:>8,}  other broken promises",
        f"{figures['unknown']:>8,}  writes whose outcome is unknown: the client was told so",
        "",
        _outage_table(figures["outages"]),
        "",
        "How long clients waited: the longest call for a few keys that a fault met, or a second later. Of each kind",
        "those faults are counted that came alone. Clients and nodes share this machine's processors: see `no fault`.",
    ]
    if figures["cache_kills"]:
        lines.append(f"Besides, nodes of the cache were killed {figures['cache_kills']:,} times.")
    if "records" in figures:
        lines.append(f"Records and logs: {figures['records']}")
    for text in figures["violations"][:VIOLATIONS_SHOWN]:
        lines += ["", text]
    return "\n".join(lines)


def _outage_table(outages: Mapping[str, Mapping[str, Any]]) -> str:
    rows: list[tuple[str, ...]] = [("fault", "times", "counted", "p50 ms", "p95 ms", "max ms")]
    for kind, one in sorted(outages.items(), key=lambda item: item[1]["faults"]):
        figures = (one[name] for name in ("faults", "counted", "p50_ms", "p95_ms", "max_ms"))
        rows.append((kind, *("-" if figure is None else f"{figure:,}" for figure in figures)))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join((name.ljust(widths[0]), *map(str.rjust, cells, widths[1:]))) for name, *cells in rows)
