"""`zkv-admin dump` and `load`: write the contents of a cluster to a file, and load them into any cluster.

The summary goes to standard output, or to standard error if the dump itself goes to standard output (the file is `-`).
Progress is shown on standard error, if that is a terminal.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from zkv.cli.common.admin_context import slow_admin_options
from zkv.cli.common.client_context import decode_argument, decode_tuple, tuple_option
from zkv.cli.common.options import (
    CONTEXT,
    Command,
    UserPath,
    confirm_or_exit,
    describe_key_count,
    resolve_manager,
    yes_option,
)
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import describe_tally, print_result, report_on_failure
from zkv.cli.common.signals import exit_on_signal
from zkv.dump.tally import WriteTally
from zkv.errors import Unavailable, UsageError
from zkv.runtime.clock import now_ms
from zkv.text.render import as_json, byte_count, counted

if TYPE_CHECKING:
    from zkv.core.settings import ClusterSettings
    from zkv.dump.atomic_file import AtomicFile
    from zkv.dump.dumping import Dumped
    from zkv.dump.format import Sink
    from zkv.dump.loading import DumpSummary, Loaded

STDIO: Final = "-"
"""The FILE argument that means standard output or standard input."""
MANAGER_TIMEOUT_S: Final = 5.0
"""Upper limit on the timeout of a request to the manager."""


@click.command(
    cls=Command,
    context_settings=CONTEXT,
    epilog="""\
The dump has a snapshot of each shard, including value types, TTLs and collections. The snapshots of different shards
are taken at different times during the dump, but each transaction is in the dump entirely or not at all. The cluster
keeps serving requests; new transactions across shards wait briefly at the start.

The dump is written to FILE.partial, which replaces FILE once it is complete and synced to disk. If the command
fails or is interrupted, FILE is unchanged. FILE exposes all keys and values, so it is created with mode 0600.

Examples:

  zkv-admin dump backup.zkv                          write all keys to a file
  zkv-admin dump - | zstd > backup.zkv.zst           compress the dump
  zkv-admin dump - | zkv-admin load - --manager tcp://10.0.0.2:5550     copy one cluster into another
  zkv-admin dump backup.zkv --json | jq .keys
  zkv-admin load backup.zkv --dry-run                verify the dump
""",
)
@click.argument("file", type=UserPath(allow_dash=True))
@slow_admin_options
def dump(file: str, manager: str | None, timeout: float, json_: bool) -> None:
    """Write all keys to FILE, or to standard output (-)."""
    manager = resolve_manager(manager)
    from zkv.dump.atomic_file import AtomicFile

    started_s = time.monotonic()
    with ExitStack() as stack:
        if file == STDIO:
            stack.enter_context(exit_on_signal())
            if sys.stdout.isatty():
                raise UsageError("refusing to write a binary dump to a terminal: name a file, or redirect the output")
            done = _dump(sys.stdout.buffer, manager, timeout, json_)
            sys.stdout.buffer.flush()
        else:
            target = AtomicFile(file)
            stack.enter_context(exit_on_signal(lambda: _describe_target_file(file, target)))
            stack.enter_context(target)
            done = _dump(target, manager, timeout, json_)
            target.commit()
    seconds = time.monotonic() - started_s
    fields = {
        "file": file,
        "keys": done.keys,
        "bytes": done.bytes,
        "shards": done.shards,
        "begun_anew": done.restarts,
        "seconds": round(seconds, 3),
    }
    restarts = f"; {counted(done.restarts, 'snapshot')} restarted" if done.restarts else ""
    text = f"{counted(done.keys, 'key')} of {counted(done.shards, 'shard')} dumped to {file}: "
    text += f"{byte_count(done.bytes)} in {seconds:.1f} s{restarts}"
    summary = as_json(fields) if json_ else text
    if file == STDIO:
        echo(summary, err=True)
    else:
        print_result(summary)


def _describe_target_file(file: str, target: AtomicFile) -> str:
    if target.committed:
        return f"{file} is complete"
    return f"the existing {file} is unchanged" if os.path.exists(file) else f"{file} was not created"


def _dump(sink: Sink, manager: str, timeout_s: float, quiet: bool) -> Dumped:
    from zkv.client import Client
    from zkv.dump.dumping import dump as dump_into

    cluster_ms = _cluster_ms(manager, timeout_s)
    with Client(manager, timeout_s=timeout_s) as kv, _bar("dumped", quiet) as bar:

        def show(state: Dumped) -> None:
            about = (
                f"of {counted(state.total_shards, 'shard')}, {counted(state.keys, 'key')}, {byte_count(state.bytes)}"
            )
            bar(state.shards, state.total_shards, about)

        return dump_into(kv, sink, cluster_ms=cluster_ms, show=show)


@click.command(
    cls=Command,
    context_settings=CONTEXT,
    epilog="""\
The whole file is verified first, and nothing is loaded from a damaged or truncated one. Input from a pipe is
spooled to a temporary file for this. Keys and values are also checked against the cluster's size limits before the
first write.

Keys in the dump overwrite existing keys; other keys are kept. On a terminal, the command asks for confirmation if
the cluster is not empty. Expiry times are preserved, so keys that have expired since the dump are skipped.

Loading is idempotent and can be repeated after an error or an interruption. A load that stops early reports how
many keys were loaded, were not loaded, or have an unknown outcome.

Examples:

  zkv-admin load backup.zkv                          load all keys
  zkv-admin load backup.zkv --dry-run                verify and summarize the file; needs no cluster
  zkv-admin load backup.zkv --if-absent              load only keys that do not exist
  zkv-admin load backup.zkv --prefix user:           load only keys that start with user:
  zkv-admin load backup.zkv --tuple --prefix cart:7  load only the tuple keys of the partition cart:7
  zstd -dc backup.zkv.zst | zkv-admin load -
""",
)
@click.argument("file", type=UserPath(allow_dash=True))
@click.option("--if-absent", is_flag=True, help="Do not overwrite existing keys.")
@click.option(
    "--prefix",
    default="",
    metavar="PREFIX",
    help=(
        "Load only the keys and partitions that have this prefix and no namespace. If empty, load all keys of all "
        "namespaces."
    ),
)
@tuple_option
@click.option("--dry-run", is_flag=True, help="Verify the file and count its keys, without loading them.")
@yes_option
@slow_admin_options
def load(
    file: str,
    if_absent: bool,
    prefix: str,
    of_tuples: bool,
    dry_run: bool,
    yes: bool,
    manager: str | None,
    timeout: float,
    json_: bool,
) -> None:
    """Load the keys from FILE, or from standard input (-)."""
    from zkv.client.arguments import checked_prefix, warn_if_pattern
    from zkv.dump.loading import Spool, check_limits, count, verify

    started_s = time.monotonic()
    tally = WriteTally()
    report = partial(describe_tally, tally, "key", "loaded", "repeat the command to load the rest")
    start = checked_prefix(decode_tuple(prefix)) if of_tuples else decode_argument(prefix)
    if not of_tuples:
        warn_if_pattern(start)
    with ExitStack() as stack:
        stack.enter_context(report_on_failure(report, json=json_, about=[{"file": file, "dry_run": dry_run}]))
        to = "" if dry_run else resolve_manager(manager, changes_keys=True)
        stream = sys.stdin.buffer if file == STDIO else stack.enter_context(_open_dump(file))
        spool = None if stream.seekable() else stack.enter_context(Spool(stream))
        begin = 0 if spool else stream.tell()
        size = 0 if spool else max(0, os.fstat(stream.fileno()).st_size - begin)
        with _bar("checked", json_) as bar:
            contents = verify(
                spool or stream,
                size=size,
                show=lambda done, total: bar(done, total, f"of {byte_count(total)}" if total else byte_count(done)),
            )
        source = spool.rewind() if spool else stream
        if not dry_run:
            tally.total = None if start else contents.keys
            settings, cluster_ms = _settings(to, timeout), _wait_for_cluster_time(to, timeout, contents)
            source.seek(begin)
            with _key_bar("checked against the limits", json_) as show:
                tally.total = check_limits(source, contents, settings, cluster_ms, prefix=start, show=show)
        should_confirm = not (dry_run or if_absent or yes or json_) and sys.stdin.isatty()
        if should_confirm and (held := describe_key_count(to)):
            what = f"{counted(contents.keys, 'key')} into the cluster at {to}, which holds {held}"
            confirm_or_exit(f"Load {what}? Existing keys will be overwritten.", yes=yes)
        source.seek(begin)
        with _key_bar("counted" if dry_run else "loaded", json_) as show:
            if dry_run:
                done = count(source, contents, prefix=start, show=show)
            else:
                done = _load(source, contents, to, timeout, if_absent=if_absent, prefix=start, show=show, tally=tally)
        seconds = time.monotonic() - started_s
        fields = {
            "file": file,
            "dry_run": dry_run,
            **done._asdict(),
            "bytes": contents.bytes,
            "seconds": round(seconds, 3),
            "in_file": _dump_fields(contents),
        }
        echo(as_json(fields) if json_ else _format_load_result(file, contents, done, dry_run, seconds))


TIME_POLL_S: Final = 0.1
"""Interval at which a newly started manager is polled for the cluster time."""


def _load(source: Any, contents: DumpSummary, manager: str, timeout_s: float, **options: Any) -> Loaded:
    from zkv.client import Client
    from zkv.dump.loading import ClusterTime
    from zkv.dump.loading import load as load_from

    clock = ClusterTime(_wait_for_cluster_time(manager, timeout_s, contents))
    with Client(manager, timeout_s=timeout_s) as kv:
        return load_from(kv, source, contents, clock.now_ms, **options)


def _wait_for_cluster_time(manager: str, timeout_s: float, contents: DumpSummary) -> int:
    """Return the cluster time. If the dump has TTLs or collections (for delays), wait until the manager knows it."""
    deadline_ms = now_ms() + 1000 * timeout_s
    while not (cluster_ms := _cluster_ms(manager, timeout_s)) and (contents.expiring or contents.has_collections):
        if now_ms() >= deadline_ms:
            why = "check `zkv status`"
            raise Unavailable(f"the manager at {manager} has not learned the cluster time in {timeout_s:g} s: {why}")
        time.sleep(TIME_POLL_S)
    return cluster_ms


def _settings(manager: str, timeout_s: float) -> ClusterSettings:
    from zkv.runtime.client.admin_link import AdminLink

    with AdminLink(manager, timeout_s=min(timeout_s, MANAGER_TIMEOUT_S)) as link:
        return link.settings()


@contextmanager
def _key_bar(label: str, quiet: bool) -> Iterator[Callable[[int, int], None]]:
    """Yield `show(done, total)`, which updates a progress bar that counts keys."""
    with _bar(label, quiet) as bar:
        yield lambda done, total: bar(done, total, f"of {counted(total, 'key')}")


def _open_dump(file: str) -> Any:
    try:
        return open(file, "rb")
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}") from None


def _dump_fields(contents: DumpSummary) -> dict[str, Any]:
    head = contents.head
    return {
        "keys": contents.keys,
        "expiring": contents.expiring,
        "shards": head.shards,
        "cluster": f"{head.cluster:016x}",
        "cluster_ms": head.cluster_ms,
        "writer": head.writer,
    }


def _format_load_result(file: str, contents: DumpSummary, done: Loaded, dry_run: bool, seconds: float) -> str:
    """Format the summary of a load or a dry run as text."""
    skipped = [
        f"{number} {what}"
        for number, what in (
            (done.expired, "expired"),
            (done.kept, "already present"),
            (done.left_out, "outside the prefix"),
        )
        if number
    ]
    others = f"; skipped: {', '.join(skipped)}" if skipped else ""
    if not dry_run:
        what = f"{counted(done.keys, 'key')} loaded from {file} ({byte_count(contents.bytes)})"
        return f"{what} in {seconds:.1f} s{others}"
    from zkv.text.cluster import local_time

    head = contents.head
    when = f", dumped at {local_time(head.cluster_ms)}" if head.cluster_ms else ""
    return (
        f"{file} is valid: {counted(contents.keys, 'key')} in {counted(head.shards, 'shard')}, {contents.expiring} "
        f"with a TTL, {byte_count(contents.bytes)}{when}, written by {head.writer}\n"
        f"{counted(done.keys, 'key')} would be loaded{others}"
    )


# --- shared by dump and load ------------------------------------------------------------------------------------------


def _cluster_ms(manager: str, timeout_s: float) -> int:
    from zkv.runtime.client.admin_link import AdminLink

    with AdminLink(manager, timeout_s=min(timeout_s, MANAGER_TIMEOUT_S)) as link:
        return link.cluster_ms()


@contextmanager
def _bar(label: str, quiet: bool) -> Iterator[Callable[[int, int, str], None]]:
    """Yield `show(done, total, about)`, which updates a progress bar on stderr if that is a terminal."""
    if quiet or not sys.stderr.isatty():
        yield lambda done, total, about: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

    columns = TextColumn(label), BarColumn(), TaskProgressColumn(), TextColumn("{task.fields[about]}")
    with Progress(*columns, TimeElapsedColumn(), console=Console(stderr=True)) as bar:
        task = bar.add_task(label, total=None, about="")
        yield lambda done, total, about: bar.update(task, completed=done, total=total or None, about=about)


COMMANDS: Final[tuple[click.Command, ...]] = (dump, load)
