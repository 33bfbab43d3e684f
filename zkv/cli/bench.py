"""`zkv bench`: measure the throughput and latency of a running cluster.

This module has the options, the progress display and the result table. The load generator is in `zkv.bench`.
"""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import click

from zkv import __version__
from zkv.cli.common.client_context import ClientContext, common_options, repeated_read_option
from zkv.cli.common.options import CONTEXT, EXIT_TIMED_OUT, EXIT_UNAVAILABLE, Command, CommandFailure, to_failure
from zkv.cli.common.output import echo
from zkv.cli.common.signals import exit_on_signal
from zkv.cli.common.times import Time
from zkv.errors import AccessDenied, TooLarge, WrongType, ZkvError
from zkv.text.render import as_json, counted

if TYPE_CHECKING:
    from zkv import ReadMode
    from zkv.bench.clients import Plan, Show
    from zkv.bench.tally import Tally
    from zkv.bench.workload import Workload
    from zkv.client import Client

DEFAULT_SECONDS: Final = 10.0
VALUE_LIMIT: Final = 15 * 2**20
KEYS_LIMIT: Final = 10_000_000

BRIEF = """\
Measure the throughput and latency of a running cluster.

  zkv bench --mode batch --clients 2    measure throughput
  zkv bench --rate 2000 --clients 4     measure latency at a fixed rate

Common options:
  --clients N          Number of client processes.  [default: 1]
  --seconds SECONDS    Duration, such as 30s or 5m.  [default: 10]
  --operations N       Run this many operations instead of for a fixed time.
  --mode MODE          one, pipeline, batch or asyncio.  [default: one]
  --reads PERCENT      Share of gets; the rest are puts.  [default: 50]
  --keys N             Number of distinct keys.
  --value-bytes BYTES  Size of each value.
  --rate PER_SECOND    Send at this total rate instead of as fast as possible.
  --manager ENDPOINT   The manager, as HOST:PORT.  [default: the local one]
  --json               Print JSON.
"""

EPILOG = """\
Examples:

  zkv bench                                      10 s, one client, one operation at a time, 50 % reads
  zkv bench --mode batch --clients 2             throughput with 1024 operations per call
  zkv bench --mode asyncio --batch 64            64 single-operation calls in flight
  zkv bench --rate 2000 --clients 4              latency at 2000 operations per second
  zkv bench --reads 95 --zipf 1.0 --read any     mostly reads of a few hot keys, from any replica
  zkv bench --operations 200000 --mode pipeline --value-bytes 1000
  zkv bench --json | jq '.kinds.get.p99_ms'
  ZKV_MANAGER=tcp://10.0.0.1:5550 zkv bench

The keys are written before the measurement and deleted afterwards, unless --keep is given. They all start with
--prefix; other keys in the cluster are not touched.

Without --rate, the load is a closed loop: a client sends its next request when it has the previous reply. This
measures throughput, but understates latency, because no requests are sent while the cluster stalls (coordinated
omission). With --rate, the load is an open loop: operations are scheduled at that rate, and latency is measured
from the scheduled time. Choose a rate well below the closed-loop throughput.

Latencies cover successful operations only, and an operation in a batch has the latency of its batch. Failures are
counted by error type. Clients that run on the cluster's machine compete with it for CPU time.

Exit status: 0 the measurement completed, even if some operations failed; 2 usage error; 3 no manager, or no
operation succeeded; 4 all operations timed out; 130 interrupted, 143 SIGTERM (the keys are still deleted).
"""


@click.command(cls=Command, brief=BRIEF, epilog=EPILOG, context_settings=CONTEXT)
@click.option("--clients", type=click.IntRange(1, 8), default=1, show_default=True, help="Number of client processes.")
@click.option("--seconds", type=Time(0.1, 86400), help=f"Duration of the measurement.  [default: {DEFAULT_SECONDS:g}]")
@click.option(
    "--operations",
    type=click.IntRange(min=1),
    metavar="N",
    help="Run this many operations instead of for a fixed time.",
)
@click.option(
    "--mode",
    type=click.Choice(["one", "pipeline", "batch", "asyncio"]),
    default="one",
    show_default=True,
    help="`one`: one operation at a time. `pipeline`: reads and writes together in pipelines. `batch`: calls of mget "
    "and mput. `asyncio`: many coroutines with one operation each.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, 100_000),
    metavar="N",
    help="Operations per pipeline or batch; with asyncio, operations in flight.  "
    "[default: 128 for `pipeline`, 1024 for `batch`, 256 for `asyncio`]",
)
@click.option(
    "--reads",
    "reads_percent",
    type=click.FloatRange(0, 100),
    default=50.0,
    show_default=True,
    metavar="PERCENT",
    help="Percentage of operations that are gets; the rest are puts.",
)
@click.option(
    "--keys", type=click.IntRange(1, KEYS_LIMIT), default=10_000, show_default=True, help="Number of distinct keys."
)
@click.option(
    "--value-bytes",
    type=click.IntRange(0, VALUE_LIMIT),
    default=100,
    show_default=True,
    metavar="BYTES",
    help="Size of each value.",
)
@click.option(
    "--rate",
    "per_s",
    type=click.FloatRange(min=0, min_open=True),
    metavar="PER_SECOND",
    help="Run an open loop at this total rate, in operations per second.  [default: a closed loop]",
)
@repeated_read_option
@click.option(
    "--zipf",
    type=click.FloatRange(0, 5),
    default=0.0,
    metavar="EXPONENT",
    help="Choose the n-th key with probability proportional to 1/n^EXPONENT.  [default: uniform]",
)
@click.option("--prefix", default="zkv-bench:", show_default=True, help="Prefix of all keys.")
@click.option("--keep", is_flag=True, help="Do not delete the keys afterwards.")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the sequence of keys and operations.")
@click.version_option(__version__, prog_name="zkv-bench")
@click.pass_context
def main(
    ctx: click.Context,
    /,
    clients: int,
    seconds: float | None,
    operations: int | None,
    mode: str,
    batch: int | None,
    reads_percent: float,
    keys: int,
    value_bytes: int,
    per_s: float | None,
    read: ReadMode | None,
    zipf: float,
    prefix: str,
    keep: bool,
    seed: int,
    **options: Any,
) -> None:
    """Measure the throughput and latency of a running cluster."""
    if seconds is not None and operations is not None:
        raise click.UsageError("--seconds and --operations cannot be used together")
    if mode == "one" and batch not in (None, 1):
        raise click.UsageError("--batch cannot be used with --mode one: use --mode pipeline, batch or asyncio")
    if mode == "pipeline" and read not in (None, "primary"):
        raise click.UsageError(f"--read {read} cannot be used with --mode pipeline, which reads from primaries")
    if not prefix:
        raise click.UsageError("--prefix must not be empty: it separates the benchmark's keys from other keys")
    if operations is not None and operations < clients:
        raise click.UsageError(f"--operations {operations} is too small: each of {clients} clients needs at least one")
    context = ClientContext(ctx, options)
    # Imported late to keep --help and usage errors fast.
    from zkv.bench.clients import MODES, Plan, fill, run
    from zkv.bench.workload import Workload

    workload = Workload(keys, value_bytes, reads_percent, zipf, prefix, seed)
    plan = Plan(
        manager=context.manager,
        mode=mode,
        batch=batch or MODES[mode],
        clients=clients,
        seconds=seconds if seconds or operations else DEFAULT_SECONDS,
        operations=operations,
        per_s=per_s,
        read=read or "primary",
        timeout_s=context.timeout_s,
        workload=workload,
    )
    with exit_on_signal(), _multi_write_errors(), context.client() as kv:
        kv.mget([workload.key(0)])  # fails if the cluster cannot be reached
        try:
            with _progress_bar("writing", "keys", context.json) as show:
                fill(kv, workload, show)
            with _progress_bar("measuring", "operations" if operations else "s", context.json) as show:
                tally = run(plan, _run_progress(plan, show))
        finally:
            if not keep:
                _delete_keys(kv, workload, context.json)
    if context.json:
        echo(as_json(_settings(plan) | tally.figures()))
    else:
        echo(_format_result(plan, tally))
    if not tally.operations:
        names = {name for errors in tally.errors.values() for name in errors}
        timed_out = bool(names) and all(name.startswith("TimedOut") for name in names)
        raise CommandFailure(
            "no operation succeeded: check `zkv status`", EXIT_TIMED_OUT if timed_out else EXIT_UNAVAILABLE
        )


main.params += common_options()


# --- progress and cleanup ---------------------------------------------------------------------------------------------


@contextmanager
def _multi_write_errors() -> Iterator[None]:
    """Report a refused value without the usual "nothing was changed", because other keys may have been written."""
    try:
        yield
    except (TooLarge, WrongType) as error:
        raise to_failure(error) from None


@contextmanager
def _progress_bar(label: str, unit: str, quiet: bool) -> Iterator[Show]:
    """Yield `show(done, total)`, which updates a progress bar unless `quiet` is set."""
    if quiet:
        yield lambda done, total: None
        return
    from zkv.cli.common.live import progress

    with progress(label, unit) as show:
        yield show


def _run_progress(plan: Plan, show: Show) -> Show:
    """Return a function that shows the progress of a run: in operations if their number is given, else in seconds."""
    started_s = time.monotonic()
    if plan.operations is not None:
        total = plan.operations
        return lambda done, _: show(done, total)
    total_s = math.ceil(plan.seconds or 0)
    return lambda done, _: show(min(total_s, int(time.monotonic() - started_s)) if done else 0, total_s)


def _delete_keys(kv: Client, workload: Workload, quiet: bool) -> None:
    """Delete the benchmark's keys. A failure only prints a warning, so that the results are still shown."""
    from zkv.bench.clients import clear

    try:
        with _progress_bar("deleting", "keys", quiet) as show:
            clear(kv, workload, show)
    except AccessDenied:
        pass  # no key can have been written either
    except ZkvError as error:
        prefix = shlex.quote(workload.prefix) + (f" --namespace {shlex.quote(kv.namespace)}" if kv.namespace else "")
        echo(f"could not delete the benchmark's keys; remove them with `zkv flush {prefix}`: {error}", err=True)


# --- the result ------------------------------------------------------------------------------------------------------


def _settings(plan: Plan) -> dict[str, Any]:
    """Return the load's parameters as JSON fields."""
    work = plan.workload
    return {
        "mode": plan.mode,
        "clients": plan.clients,
        "batch": plan.batch,
        "loop": "open" if plan.per_s else "closed",
        "rate_per_s": plan.per_s,
        "read": plan.read,
        "reads_percent": work.reads_percent,
        "keys": work.keys,
        "value_bytes": work.value_bytes,
        "zipf": work.zipf,
        "seed": work.seed,
    }


_MODE_TEXT: Final = {
    "one": "one operation at a time",
    "pipeline": "pipelines of {:,} operations",
    "batch": "calls of {:,} operations",
    "asyncio": "{:,} operations in flight per client",
}


def _format_result(plan: Plan, tally: Tally) -> str:
    """Format the result as text: the load's parameters, the table and notes."""
    from zkv.bench.tally import table_of

    figures = tally.figures()
    work = plan.workload
    loop = f"open loop at {plan.per_s:,g} operations per second" if plan.per_s else "closed loop"
    lines = [
        f"{counted(plan.clients, 'client')}, {_MODE_TEXT[plan.mode].format(plan.batch)}, {loop}, {tally.seconds:.1f} s",
        (
            f"{work.reads_percent:g} % gets (--read {plan.read}), {work.keys:,} keys"
            f"{f' (Zipf exponent {work.zipf:g})' if work.zipf else ''}, values of {work.value_bytes:,} bytes"
        ),
        "",
        table_of(figures["kinds"]),
    ]
    notes = [f"{kind}: {number:,} x {name}" for kind, errors in tally.errors.items() for name, number in errors.items()]
    if tally.missed:
        notes.append(f"{tally.missed:,} gets found no value: their keys were evicted or deleted during the run.")
    if tally.skipped:
        notes.append(f"{tally.skipped:,} scheduled operations were skipped because the rate exceeds the throughput.")
        notes.append("They would have been the slowest, so the latencies above are too low.")
    if plan.per_s:
        notes.append("Latency is measured from the time at which an operation was scheduled.")
    else:
        notes.append("Latency is measured from the time at which an operation was sent. A closed loop sends nothing")
        notes.append("during a stall, so it understates latency. Use --rate PER_SECOND for an open loop.")
    return "\n".join([*lines, "", *notes])


if __name__ == "__main__":
    main()
