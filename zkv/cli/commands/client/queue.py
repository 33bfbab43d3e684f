"""`zkv queue`: list the work queues, show their jobs, and put, cancel or revive jobs."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NoReturn

import click

from zkv.cli.common.client_context import (
    ClientContext,
    common_options,
    exit_missing,
    given_options,
    operation,
    read_value,
    truncated_repr,
    type_option,
)
from zkv.cli.common.options import EXIT_CONDITION, EXIT_MISSING, CommandGroup, FiniteRange
from zkv.cli.common.output import echo
from zkv.cli.common.spelling import as_typed
from zkv.core.protocol.collections import MAX_PRIORITY, STATES
from zkv.errors import AccessDenied, ZkvError
from zkv.text.key_lines import key_text
from zkv.text.render import as_json, counted, table

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.client.recipes.queues.inspection import JobInfo
    from zkv.client.recipes.queues.listing import QueueId, QueueSummary, Summaries

VALUE_CHARS: Final = 100
TABLE_ROWS: Final = 1000
"""A longer list of jobs is printed as several tables, so that it need not fit into memory."""
SUGGESTIONS: Final = 3
JOB_COLUMNS: Final = "ID", "STATE", "TIME", "TRIES", "PRIORITY", "VALUE"

EPILOG = """\
Examples:

  zkv-client queue                               list the queues of all namespaces, with their counts
  zkv-client queue counts mail --json            {"queue": "mail", "namespace": null, "ready": 3, ...}
  zkv-client queue jobs mail                     print the jobs and their states
  zkv-client queue dead mail                     print the jobs that have used all their attempts
  zkv-client queue revive mail --all             make them ready again
  zkv-client queue put mail ada@example.com      add a job
  zkv-client queue cancel mail cart:7            remove the job that has this id

Only `revive`, `put` and `cancel` change anything. Celery's queue NAME is called kombu.NAME here.
"""


class _QueueCommands(CommandGroup):
    """A command group that explains where the name of a queue belongs."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in self.commands and not ctx.resilient_parsing:
            names = ", ".join(self.commands)
            ctx.fail(f"no such command {truncated_repr(args[0])}: use one of {names}, as in `zkv queue counts QUEUE`")
        return super().resolve_command(ctx, args)


@click.group(cls=_QueueCommands, epilog=EPILOG, invoke_without_command=True, params=common_options())
@click.pass_context
def queue(ctx: click.Context, /, **options: Any) -> None:
    """Inspect work queues, and add, cancel or revive jobs.

    Without a command, list the queues.
    """
    if ctx.invoked_subcommand is None:
        _list(ClientContext(ctx, options), must_scan=False)
    else:
        ctx.obj = given_options(ctx, options)


@operation("""\
  zkv-client queue list                          list the queues of all namespaces
  zkv-client queue list --namespace shop         list those of one namespace
  zkv-client queue list --json                   print one object per queue

A queue exists only while it has jobs. OLDEST READY is the longest time for which a job has been ready: since it was
put, released or revived, or since its delay or its worker's time ended.
""")
@click.option(
    "--scan",
    "must_scan",
    is_flag=True,
    help="Read the names of all keys to find the jobs that zkv 0.1 has put. A small cluster is always scanned.",
)
def list_(ctx: click.Context, /, must_scan: bool, **options: Any) -> None:
    """List the queues, with their counts by state."""
    _list(ClientContext(ctx, options), must_scan=must_scan)


def _list(context: ClientContext, *, must_scan: bool) -> None:
    from zkv.client.recipes.queues import listing

    with context.client() as kv:
        namespace = context.location.namespace
        found = listing.list_queues(kv, namespace)
        scans = found is None or found.is_cheap_to_scan or (must_scan and found.error is None)
        # A user cannot look for old jobs in all namespaces, but the nodes have listed the queues that it may read.
        optional = [AccessDenied] * (namespace is None and found is not None and not must_scan)
        scanned, has_old_clock = listing.ScanResult(), False
        with suppress(*optional):
            scanned = listing.scan_for_queues(kv, namespace) if scans else scanned
        found = found or listing.Listing(listing.count_collections(kv, scanned.collections))
        queues = listing.merged(found.queues, scanned.old_jobs)
        shown = {name: summary for name, summary in queues.items() if namespace in (None, name.namespace)}
        _print_summaries(context, shown)
        if found.error is not None:
            echo("the list is incomplete", err=True)
            raise found.error
        with suppress(*optional):
            has_old_clock = not scans and listing.has_old_clock(kv, namespace or "")
        if has_old_clock:
            echo(as_typed("jobs that zkv 0.1 has put are not included: `zkv queue list --scan` finds them"), err=True)
        elif not shown:
            echo("no queue has jobs", err=True)


def _print_summaries(context: ClientContext, queues: Summaries) -> None:
    from zkv.monitor.job_text import age_text

    if context.json:
        for name, summary in queues.items():
            echo(as_json(_summary_fields(name, summary)))
    elif queues:
        rows = [
            (key_text(name), namespace or "-", *row[:4], age_text(row)) for (namespace, name), row in queues.items()
        ]
        echo(table(("QUEUE", "NAMESPACE", *map(str.upper, STATES), "OLDEST READY"), rows))


def _summary_fields(name: QueueId, summary: QueueSummary) -> dict[str, Any]:
    by_state = dict(zip(STATES, summary, strict=False))
    age_s = _seconds(summary.oldest_ready_ms)
    return {"queue": name.name, "namespace": name.namespace or None, **by_state, "oldest_ready_s": age_s}


def _seconds(time_ms: int | None) -> float | None:
    return None if time_ms is None else time_ms / 1000


def _about(context: ClientContext, name: str) -> dict[str, Any]:
    return {"queue": name, "namespace": context.location.namespace}


def _note_no_jobs(context: ClientContext, kv: Client, name: str) -> None:
    """Report on stderr that a queue has no jobs, and name similar queues, because its name may be mistyped."""
    from difflib import SequenceMatcher

    from zkv.client.recipes.queues.layout import queue_name
    from zkv.client.recipes.queues.listing import list_queues

    wanted, similar = queue_name(name).lower(), []
    with suppress(ZkvError):
        for namespace, other in found.queues if (found := list_queues(kv)) else ():
            spellings = {other.lower(), other.lower().rpartition("kombu.")[2]}
            if (ratio := max(SequenceMatcher(None, wanted, spelling).ratio() for spelling in spellings)) >= 0.7:
                where = f" --namespace {shlex.quote(namespace)}" if namespace else " without a namespace"
                similar.append((-ratio, key_text(other) + where * (namespace != (context.location.namespace or ""))))
    hint = " or ".join(text for _, text in sorted(similar)[:SUGGESTIONS])
    advice = f"did you mean {hint}?" if hint else as_typed("`zkv queue` lists the queues that have some")
    echo(f"the queue {key_text(name)} has no jobs: {advice}", err=True)


_queue_argument = click.argument("name", metavar="QUEUE")
_limit_option = click.option(
    "--limit", type=click.IntRange(min=0), default=100, show_default=True, metavar="N", help="Print at most N jobs."
)
_all_option = click.option("--all", "is_unlimited", is_flag=True, help="Print all jobs, whatever --limit is.")


@operation("""\
  zkv-client queue counts mail
  zkv-client queue counts kombu.celery --json    the default queue of Celery

For a queue that is empty or has never existed, the command prints counts of 0 and exits with status 0.
""")
@_queue_argument
def counts(ctx: click.Context, /, name: str, **options: Any) -> None:
    """Print the number of QUEUE's jobs in each state."""
    from zkv.client.recipes.queues.inspection import QueueInspector
    from zkv.client.recipes.queues.listing import QueueId

    context = ClientContext(ctx, options)
    with context.client(queue=name) as kv:
        summary = QueueInspector(kv, name).summary()
        _print_summaries(context, {QueueId(context.location.namespace or "", name): summary})
        if not summary.jobs:
            _note_no_jobs(context, kv, name)


@operation("""\
  zkv-client queue jobs mail                     print the first 100 jobs
  zkv-client queue jobs mail --state taken       print those that workers hold
  zkv-client queue jobs mail --all --json        print one object per job, with its whole value

A job that changes its state while the command runs may be missed, or printed in both states.
""")
@_queue_argument
@click.option("--state", type=click.Choice(STATES), help="Print only the jobs in this state.")
@_limit_option
@_all_option
def jobs(ctx: click.Context, /, name: str, state: str | None, limit: int, is_unlimited: bool, **options: Any) -> None:
    """Print the jobs of QUEUE, without taking them."""
    _show_jobs(ClientContext(ctx, options), name, [state] if state else STATES, None if is_unlimited else limit)


@operation("""\
  zkv-client queue dead mail
  zkv-client queue dead mail --all --json        print one object per job, with its whole value
""")
@_queue_argument
@_limit_option
@_all_option
def dead(ctx: click.Context, /, name: str, limit: int, is_unlimited: bool, **options: Any) -> None:
    """Print the dead letters of QUEUE.

    A dead letter is a job that has used all its attempts.
    """
    _show_jobs(ClientContext(ctx, options), name, ["dead"], None if is_unlimited else limit)


def _show_jobs(context: ClientContext, name: str, states: Sequence[str], limit: int | None) -> None:
    from zkv.client.recipes.queues.inspection import PAGE_JOBS, QueueInspector

    with context.client(queue=name) as kv:
        inspector = QueueInspector(kv, name)
        summary, printed = inspector.summary(), 0
        found = islice(chain.from_iterable(inspector.jobs(state, limit or PAGE_JOBS) for state in states), limit)
        if context.json:
            for job in found:
                echo(as_json(_about(context, name) | _job_fields(job)))
                printed += 1
        else:
            rows = map(_job_row, found)
            while part := list(islice(rows, TABLE_ROWS)):
                echo(table(JOB_COLUMNS, part))
                printed += len(part)
        total = sum(getattr(summary, state) for state in states)
        if printed == limit and total > printed:
            echo(f"{counted(total - printed, 'more job')} not shown: repeat the command with --all", err=True)
        elif not printed and not summary.jobs:
            _note_no_jobs(context, kv, name)
        elif not printed:
            echo(f"the queue {key_text(name)} has no {states[0]} jobs", err=True)


def _job_row(job: JobInfo) -> tuple[Any, ...]:
    from zkv.monitor.job_text import time_text, value_preview

    return key_text(job.id), job.state, time_text(job), job.tries, job.priority, value_preview(job, VALUE_CHARS)


def _job_fields(job: JobInfo) -> dict[str, Any]:
    from zkv.monitor.job_text import job_value

    fields: dict[str, Any] = {"id": job.id, "state": job.state, "tries": job.tries, "priority": job.priority}
    is_past, due_in_ms = job.state in ("ready", "dead"), job.due_in_ms
    fields["age_s"] = _seconds(max(0, -due_in_ms)) if is_past and due_in_ms is not None else None
    fields["due_in_s"] = None if is_past else _seconds(due_in_ms)
    try:
        return fields | {"value": job_value(job)}
    except ZkvError as error:
        return fields | {"value_error": str(error)}


@operation("""\
  zkv-client queue revive mail 5f0c9b1e77a2d4c3b8e6f001
  zkv-client queue revive mail --all

Exit status 1 if an ID is not that of a dead letter; the others are revived nevertheless. If the command fails, it
reports how many it has revived, and can be repeated.
""")
@_queue_argument
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--all", "takes_all", is_flag=True, help="Revive all dead letters of the queue.")
def revive(ctx: click.Context, /, name: str, ids: tuple[str, ...], takes_all: bool, **options: Any) -> None:
    """Make dead letters of QUEUE ready again.

    Each gets a fresh set of attempts.
    """
    if takes_all == bool(ids):
        raise click.UsageError("give either the IDs that `zkv queue dead QUEUE` prints, or --all")
    from zkv.cli.common.partial_work import describe_tally, report_on_failure
    from zkv.client.recipes.queues.inspection import PAGE_JOBS, QueueInspector
    from zkv.dump.tally import WriteCounts, WriteTally

    context = ClientContext(ctx, options)
    tally = WriteTally()
    report = partial(describe_tally, tally, "job", "revived", "repeat the command to revive the rest")
    with report_on_failure(report, json=context.json, about=[{"queue": name}]), context.open() as kv:
        inspector = QueueInspector(kv, name)
        letters = inspector.dead_letters(set(ids) or None)
        tally.total = len(letters)
        for start in range(0, len(letters), PAGE_JOBS):
            part = letters[start : start + PAGE_JOBS]
            with tally.sending(len(part)):
                count = kv.queue(name).revive(*part)
            tally.end(len(part), WriteCounts(count, skipped=len(part) - count))  # another client has changed these
        revived, missing = tally.counts.done, sorted(set(ids) - {job.id for job in letters})
        text = f"{counted(revived, 'job')} revived"
        context.show(text, **_about(context, name), ok=not missing, revived=revived, missing=missing)
        if not letters and not inspector.summary().jobs:
            _note_no_jobs(context, kv, name)
    if missing:
        echo(f"not among the dead letters of {key_text(name)}: {', '.join(map(key_text, missing))}", err=True)
        exit_missing()


@operation("""\
  zkv-client queue put mail ada@example.com      print the id of the new job
  zkv-client queue put mail '{"to": "ada"}' --type json --delay 60 --priority 5
  zkv-client queue put thumbnails - --type bytes < photo.png
  zkv-client queue put mail remind --id cart:7   exit status 5 if that job exists

The first job creates the queue. Celery's workers skip a job that is not a message of Celery: use `celery call`.
""")
@_queue_argument
@click.argument("value")
@type_option()
@click.option(
    "--delay",
    "delay_s",
    type=FiniteRange(0, 1e9),
    default=0.0,
    metavar="SECONDS",
    help="Make the job ready only after this delay.",
)
@click.option(
    "--priority",
    type=click.IntRange(-MAX_PRIORITY, MAX_PRIORITY),
    default=0,
    metavar="N",
    help="Jobs with a higher priority are taken first.  [default: 0]",
)
@click.option("--id", "job_id", metavar="ID", help="Give the job this id. Add nothing if a job has it already.")
def put(ctx: click.Context, /, name: str, value: str, kind: str, job_id: str | None, **options: Any) -> None:
    """Add a job with VALUE to QUEUE, and print its id.

    If VALUE is -, it is read from standard input.
    """
    schedule = {"delay_s": options.pop("delay_s"), "priority": options.pop("priority")}
    context = ClientContext(ctx, options)
    parsed = read_value(value, kind)
    with context.client(queue=name) as kv:
        if job_id is None:
            job_id = kv.queue(name).put(parsed, **schedule)
        elif not kv.queue(name).add(parsed, id=job_id, **schedule):
            _refuse(context, name, job_id, "exists already", EXIT_CONDITION)
    context.show(key_text(job_id), **_about(context, name), ok=True, id=job_id)


def _refuse(context: ClientContext, name: str, job_id: str, why: str, status: int) -> NoReturn:
    """Report that the state of a job keeps a command from doing anything, and exit."""
    if context.json:
        echo(as_json(_about(context, name) | {"ok": False, "id": job_id}))
    echo(f"the job {key_text(job_id)} of {key_text(name)} {why}", err=True)
    raise click.exceptions.Exit(status)


@operation("""\
  zkv-client queue show mail cart:7
  zkv-client queue show mail cart:7 --json       print its whole value

Exit status 1 if the job does not exist.
""")
@_queue_argument
@click.argument("job_id", metavar="ID")
def show(ctx: click.Context, /, name: str, job_id: str, **options: Any) -> None:
    """Print one job of QUEUE, without taking it."""
    from zkv.client.recipes.queues.inspection import QueueInspector

    context = ClientContext(ctx, options)
    with context.client(queue=name) as kv:
        job = QueueInspector(kv, name).job(job_id)
    if job is None:
        _refuse(context, name, job_id, "does not exist", EXIT_MISSING)
    echo(as_json(_about(context, name) | _job_fields(job)) if context.json else table(JOB_COLUMNS, [_job_row(job)]))


@operation("""\
  zkv-client queue cancel mail cart:7

Exit status 1 if the job does not exist, and 5 if a worker holds it.
""")
@_queue_argument
@click.argument("job_id", metavar="ID")
def cancel(ctx: click.Context, /, name: str, job_id: str, **options: Any) -> None:
    """Remove a waiting job or a dead letter from QUEUE."""
    context = ClientContext(ctx, options)
    with context.client(queue=name) as kv:
        state = kv._run(kv.queue(name)._cancel_steps(job_id))
    if state is None:
        _refuse(context, name, job_id, "does not exist", EXIT_MISSING)
    if state == "taken":
        _refuse(context, name, job_id, "was not cancelled, because a worker holds it", EXIT_CONDITION)
    context.show(f"{state} job cancelled", **_about(context, name), ok=True, id=job_id, state=state)


list_.name = "list"
for _command in (list_, counts, jobs, dead, show, revive, put, cancel):
    queue.add_command(_command)
