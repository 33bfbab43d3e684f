"""`zkv-admin load`: write the keys of a dump into any cluster."""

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
from zkv.cli.common.dump_context import (
    STDIO,
    describe_namespaces,
    dump_fields,
    manager_link,
    namespace_option,
    progress_bar,
    read_cluster_ms,
    resolve_managers_for,
)
from zkv.cli.common.options import CONTEXT, Command, UserPath, confirm_or_exit, describe_key_count, yes_option
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import describe_tally, report_on_failure
from zkv.dump.tally import WriteTally
from zkv.errors import AccessDenied, Unavailable, UsageError
from zkv.runtime.clock import now_ms
from zkv.text.render import as_json, byte_count, counted

if TYPE_CHECKING:
    from zkv.dump.loading import DumpSummary, Loaded
    from zkv.dump.selection import Selection


@click.command(
    cls=Command,
    context_settings=CONTEXT,
    epilog="""\
The whole file is verified first, and nothing is loaded from a damaged or truncated one. Input from a pipe is
spooled to a temporary file for this. Keys and values are also checked against the cluster's size limits before the
first write.

Keys in the dump overwrite existing keys; other keys are kept. On a terminal, the command asks for confirmation if
the cluster is not empty. Expiry times are preserved, so keys that have expired since the dump are skipped.

Locks and ephemeral keys belong to running programs, so they are not loaded and not overwritten. Fencing tokens are
higher after the load than they were in the dumped cluster.

Loading is idempotent and can be repeated after an error or an interruption. A load that stops early reports how
many keys were loaded, were not loaded, or have an unknown outcome.

Examples:

  zkv-admin load backup.zkv                          load all keys
  zkv-admin load backup.zkv --dry-run                verify and summarize the file; needs no cluster
  zkv-admin load backup.zkv --if-absent              load only keys that do not exist
  zkv-admin load backup.zkv --prefix user:           load only keys that start with user:
  zkv-admin load backup.zkv --tuple --prefix cart:7  load only the tuple keys of the partition cart:7
  zkv-admin load backup.zkv --namespace shop         load only one namespace
  zkv-admin load backup.zkv --namespace shop --into shop-copy     load it under another name
  zstd -dc backup.zkv.zst | zkv-admin load -
""",
)
@click.argument("file", type=UserPath(allow_dash=True))
@click.option("--if-absent", is_flag=True, help="Do not overwrite existing keys.")
@click.option(
    "--prefix",
    default="",
    metavar="PREFIX",
    help="Load only the keys and partitions with this prefix, in --namespace or else outside namespaces.",
)
@tuple_option
@namespace_option("--namespace", "Load only this namespace of the dump; '' means the keys outside namespaces.")
@namespace_option("--into", "Write the keys into this namespace. Needs --namespace if the dump has several.")
@click.option("--with-locks", is_flag=True, help="Also load the locks and ephemeral keys that do not exist.")
@click.option("--dry-run", is_flag=True, help="Verify the file and count its keys, without loading them.")
@yes_option
@slow_admin_options
def load(
    file: str,
    if_absent: bool,
    prefix: str,
    of_tuples: bool,
    namespace: str | None,
    into: str | None,
    with_locks: bool,
    dry_run: bool,
    yes: bool,
    manager: str | None,
    timeout: float,
    json_: bool,
) -> None:
    """Load the keys from FILE, or from standard input (-)."""
    from zkv.client import Client
    from zkv.client.arguments import checked_prefix, warn_if_pattern
    from zkv.dump.loading import Spool, check_limits, count, verify
    from zkv.dump.selection import Selection

    started_s = time.monotonic()
    tally = WriteTally()
    report = partial(describe_tally, tally, "key", "loaded", "repeat the command to load the rest")
    start = checked_prefix(decode_tuple(prefix)) if of_tuples else decode_argument(prefix)
    if not of_tuples:
        warn_if_pattern(start)
    with ExitStack() as stack:
        stack.enter_context(report_on_failure(report, json=json_, about=[{"file": file, "dry_run": dry_run}]))
        to = "" if dry_run else resolve_managers_for(manager, namespace if into is None else into, changes_keys=True)
        stream = sys.stdin.buffer if file == STDIO else stack.enter_context(_open_dump(file))
        spool = None if stream.seekable() else stack.enter_context(Spool(stream))
        begin = 0 if spool else stream.tell()
        size = 0 if spool else max(0, os.fstat(stream.fileno()).st_size - begin)
        with progress_bar("checked", json_) as bar:
            contents = verify(
                spool or stream,
                size=size,
                show=lambda done, total: bar(done, total, f"of {byte_count(total)}" if total else byte_count(done)),
            )
        source = spool.rewind() if spool else stream
        selection = Selection(start, _source_namespace(file, contents, namespace, into), into, with_locks)
        if not dry_run:
            tally.total = None if selection.is_partial else contents.keys
            with manager_link(to, timeout) as link:
                settings = link.settings()
            cluster_ms = _wait_for_cluster_time(to, timeout, contents)
            source.seek(begin)
            with _key_bar("checked against the limits", json_) as show:
                open_client = partial(Client, to, timeout_s=timeout)
                tally.total = check_limits(
                    source, contents, settings, cluster_ms, selection=selection, show=show, open_client=open_client
                )
        should_confirm = not (dry_run or if_absent or yes or json_) and sys.stdin.isatty()
        if should_confirm and (held := describe_key_count(to)):
            what = f"{counted(tally.total or 0, 'key')} into the cluster at {to}, which holds {held}"
            confirm_or_exit(f"Load {what}? Existing keys will be overwritten.", yes=yes)
        source.seek(begin)
        with _key_bar("counted" if dry_run else "loaded", json_) as show:
            if dry_run:
                done = count(source, contents, selection=selection, show=show)
            else:
                done = _load(source, contents, to, timeout, selection, if_absent=if_absent, show=show, tally=tally)
        seconds = time.monotonic() - started_s
        fields = {
            "file": file,
            "dry_run": dry_run,
            **done._asdict(),
            "bytes": contents.bytes,
            "seconds": round(seconds, 3),
            "in_file": dump_fields(contents),
        }
        echo(as_json(fields) if json_ else _format_load_result(file, contents, selection, done, dry_run, seconds))


TIME_POLL_S: Final = 0.1
"""Interval at which a newly started manager is polled for the cluster time."""


def _source_namespace(file: str, contents: DumpSummary, namespace: str | None, into: str | None) -> str | None:
    """Return the namespace to load, or None for all. Raises UsageError."""
    held = describe_namespaces(contents.namespaces)
    if namespace is not None and contents.keys and namespace not in contents.namespaces:
        where = f"in the namespace {namespace!r}" if namespace else "outside namespaces"
        raise UsageError(f"{file} has no keys {where}: it has {held}")
    if namespace is None and into is not None:
        if len(contents.namespaces) > 1:
            raise UsageError(f"--into needs --namespace, because {file} has several: {held}")
        return next(iter(contents.namespaces), "")
    return namespace


def _load(
    source: Any, contents: DumpSummary, manager: str, timeout_s: float, selection: Selection, **options: Any
) -> Loaded:
    from zkv.client import Client
    from zkv.dump.fencing import raise_epochs
    from zkv.dump.loading import ClusterTime, ephemeral_keys
    from zkv.dump.loading import load as load_from
    from zkv.runtime.client.admin_link import AdminRefused

    clock = ClusterTime(_wait_for_cluster_time(manager, timeout_s, contents))
    with manager_link(manager, timeout_s) as link:
        try:
            raise_epochs(link, contents, clock.now_ms(), timeout_s, moves_keys=selection.into is not None)
        except (AdminRefused, AccessDenied) as error:
            why = "the manager cannot raise the epochs that far, or runs an earlier release"
            why = "raising the epochs needs the cluster's own secret" if isinstance(error, AccessDenied) else why
            echo(f"Warning: fencing tokens may be lower than those of the dumped cluster: {why}", err=True)
    with Client(manager, timeout_s=timeout_s) as kv:
        selection = selection._replace(in_use=ephemeral_keys(kv))
        return load_from(kv, source, contents, clock.now_ms, selection=selection, **options)


def _wait_for_cluster_time(manager: str, timeout_s: float, contents: DumpSummary) -> int:
    """Return the cluster time. If the dump has TTLs or collections (for delays), wait until the manager knows it."""
    deadline_ms = now_ms() + 1000 * timeout_s
    while not (cluster_ms := read_cluster_ms(manager, timeout_s)) and (contents.expiring or contents.has_collections):
        if now_ms() >= deadline_ms:
            why = "check `zkv status`"
            raise Unavailable(f"the manager at {manager} has not learned the cluster time in {timeout_s:g} s: {why}")
        time.sleep(TIME_POLL_S)
    return cluster_ms


@contextmanager
def _key_bar(label: str, quiet: bool) -> Iterator[Callable[[int, int], None]]:
    """Yield `show(done, total)`, which updates a progress bar that counts keys."""
    with progress_bar(label, quiet) as bar:
        yield lambda done, total: bar(done, total, f"of {counted(total, 'key')}")


def _open_dump(file: str) -> Any:
    try:
        return open(file, "rb")
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}") from None


def _format_load_result(
    file: str, contents: DumpSummary, selection: Selection, done: Loaded, dry_run: bool, seconds: float
) -> str:
    """Format the summary of a load or a dry run as text."""
    skipped = [
        f"{number} {what}"
        for number, what in (
            (done.expired, "expired"),
            (done.kept, "already present"),
            (done.left_out, "outside the prefix" if selection.prefix else "in other namespaces"),
            (done.coordination, "of locks or ephemeral"),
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


COMMANDS: Final[tuple[click.Command, ...]] = (load,)
