"""The steps of `zkv admin load`. Each check ends before the first write.

A step may take long, and the user may hesitate, so each step that needs the time asks the manager again.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Final, NamedTuple

from zkv.cli.commands.load_report import LoadReport, Outcome, describe_preview
from zkv.cli.commands.load_selection import describe_selection, select
from zkv.cli.common.change_events import leaving_event
from zkv.cli.common.dump_context import (
    MANAGER_TIMEOUT_S,
    STDIO,
    manager_link,
    open_input,
    progress_bar,
    read_time,
    resolve_managers_for,
)
from zkv.cli.common.loads import (
    confirm_load,
    describe_early_trims,
    keep_tokens_rising,
    reporting_failure,
    warn_of_offset,
)
from zkv.cli.common.options import EXIT_CONDITION, CommandFailure
from zkv.cli.common.output import echo
from zkv.client import Client
from zkv.data.backups.points import point_of_increment, write_dump
from zkv.data.dump_source.checks import check_limits, count
from zkv.data.dump_source.preview import Preview, preview
from zkv.data.dump_source.selection import Selection
from zkv.data.dump_source.source import DumpSource, open_verified
from zkv.data.format.restore_marks import HALF_RESTORED
from zkv.data.format.summary import NO_NAMESPACE, OnProgress
from zkv.data.loading.room import RoomCheck
from zkv.data.loading.times import ClusterTime, origin_time
from zkv.data.loading.writing import load
from zkv.data.tally import Loaded, LoadTally
from zkv.errors import ManagerUnreachable, OutOfMemory, Unavailable, ZkvError
from zkv.runtime.client.admin_link import AdminLink
from zkv.text.render import as_json, byte_count, counted

CONNECT_S: Final = 0.5
"""How long a dry run waits if it is certain that no manager is listening."""


class LoadOptions(NamedTuple):
    """The arguments of the command, apart from those that select keys."""

    file: str
    if_absent: bool
    dry_run: bool
    yes: bool
    manager: str | None
    timeout: float
    json_: bool


def run_load(options: LoadOptions, selection: Selection) -> None:
    """Load a dump, or only examine it, and print the result."""
    started_s = time.monotonic()
    tally = LoadTally()
    about = {"file": options.file, "dry_run": options.dry_run}

    def find_cluster() -> str:
        return resolve_managers_for(options.manager, selection.target_namespace, changes_keys=True)

    with reporting_failure("load", tally, about, json_=options.json_), ExitStack() as stack:
        manager = None if options.dry_run else find_cluster()
        dump = select(options.file, _open(stack, options), selection)
        if manager is None:
            outcome = _dry_run(options, dump, find_cluster)
        else:
            outcome = _Steps(options, dump, manager).load(tally)
        seconds = time.monotonic() - started_s
        report = LoadReport(options.file, dump, outcome, seconds, if_absent=options.if_absent, dry_run=options.dry_run)
        warning = report.warning()
        if warning and not options.json_:
            echo(f"Warning: {warning}", err=True)
        echo(as_json(report.fields()) if options.json_ else report.text())
    shortfall = report.shortfall()
    if shortfall:
        raise CommandFailure(f"the load is incomplete: {shortfall}", EXIT_CONDITION)


def _open(stack: ExitStack, options: LoadOptions) -> DumpSource:
    """Open and verify the dump, or the restore point of an increment, which `stack` closes. Raises UsageError."""
    stream = open_input(stack, options.file)
    point = point_of_increment(options.file)
    if point is not None:
        stream = stack.enter_context(tempfile.TemporaryFile(prefix="zkv-load-"))  # noqa: SIM115 - the stack closes it
        write_dump(point, stream)
        stream.seek(0)
    with progress_bar("checked", options.json_) as bar:
        return open_verified(
            stack,
            stream,
            lambda done, total: bar(done, total, f"of {byte_count(total)}" if total else byte_count(done)),
        )


def _dry_run(options: LoadOptions, dump: DumpSource, find_cluster: Callable[[], str]) -> Outcome:
    """Compare the dump with the cluster. If that fails, only count its keys, because a dry run needs no cluster."""
    for loss in _describe_half_restored(dump):
        echo(f"Warning: {loss}", err=True)
    compared = None
    lack_of_room = None
    try:
        manager = find_cluster()
        _require_response(manager, options.timeout)
        steps = _Steps(options, dump, manager)
        with Client(manager, timeout_s=options.timeout) as kv:
            compared = steps.compare(kv)
            lack_of_room = steps.describe_lack_of_room(kv)
        for loss in steps.early_trims():
            echo(f"Warning: {loss}", err=True)
    except (ZkvError, CommandFailure) as error:
        obstacle = "none can be reached" if isinstance(error, ManagerUnreachable) else str(error)
        with _key_bar("counted", options.json_) as show:
            return Outcome(count(dump, show), compared, obstacle=obstacle, lack_of_room=lack_of_room)
    return Outcome(compared.outcome, compared, lack_of_room=lack_of_room)


def _describe_half_restored(dump: DumpSource) -> list[str]:
    """Return a warning if the dump was made during an unfinished restore of the selected namespace."""
    marked = dump.contents.half_restored
    if dump.selection.is_partial:
        marked &= {None, dump.selection.namespace or NO_NAMESPACE}
    return [f"the dump {HALF_RESTORED}: `zkv admin points` shows the earlier backups"] if marked else []


def _require_response(manager: str, timeout_s: float) -> None:
    """Raise ZkvError unless the manager responds, without the usual wait for one that may be restarting."""
    with AdminLink(manager, timeout_s=min(timeout_s, MANAGER_TIMEOUT_S), absent_s=CONNECT_S) as link:
        link.settings()


class _Now(NamedTuple):
    """The present time in the cluster that is loaded, and at the origin of the dump (`zkv.data.loading.times`)."""

    cluster_ms: int
    origin_ms: int
    offset_s: int = 0
    """How far cluster time is ahead of this machine's date, if the dump may have times to convert."""


class _Steps:
    """The steps that need the cluster. They raise ZkvError."""

    def __init__(self, options: LoadOptions, dump: DumpSource, manager: str) -> None:
        self._options = options
        self._dump = dump
        self._manager = manager
        self._timeout_s = options.timeout

    def load(self, tally: LoadTally) -> Outcome:
        """Check the dump against the cluster, ask for confirmation, and write it."""
        if not self._dump.selection.is_partial:
            tally.total = self._dump.contents.keys
        tally.total = self._check_limits()
        with Client(self._manager, timeout_s=self._timeout_s) as kv:
            compared = self.compare(kv)
            room = self._require_room(kv)
            may_overwrite = self._confirm(compared)
            loaded = self._write(kv, tally, may_overwrite=may_overwrite)
            return Outcome(loaded, compared, room.evictions())

    def compare(self, kv: Client) -> Preview:
        """Find out what the load would do."""
        now = self._read_now()
        warn_of_offset(now.offset_s)
        with _key_bar("compared", self._options.json_) as show:
            dump = self._dump_at(now).sparing_ephemeral_keys(kv)
            return preview(kv, dump, if_absent=self._options.if_absent, show=show)

    def describe_lack_of_room(self, kv: Client) -> str | None:
        """Return the warning of a dry run whose load would be refused, or None."""
        try:
            self._require_room(kv)
        except OutOfMemory as error:
            return f"the load would be refused, because {error}"
        except ZkvError as error:
            return f"the room for the load was not checked: {error}"
        return None

    def early_trims(self) -> list[str]:
        """Return a warning if the selected streams would lose entries early in this cluster."""
        if not self._dump.contents.has_streams:
            return []
        now = self._read_now()
        return describe_early_trims(self._dump_at(now), (now.cluster_ms - now.origin_ms) / 1000)

    def _check_limits(self) -> int:
        """Return the number of keys to write, unless the cluster would refuse one."""
        with manager_link(self._manager, self._timeout_s) as link:
            settings = link.settings()
        dump = self._dump_at(self._read_now())
        with _key_bar("checked against the limits", self._options.json_) as show:
            return check_limits(dump, settings, show)

    def _require_room(self, kv: Client) -> RoomCheck:
        room = RoomCheck(kv, self._dump_at(self._read_now()), self._dump.namespaces)
        room.require(if_absent=self._options.if_absent)
        return room

    def _confirm(self, compared: Preview) -> bool:
        """Show what the load would overwrite, and do what `confirm_load` does."""
        options = self._options
        losses = _describe_half_restored(self._dump) + self.early_trims()
        if compared.overwritten and not options.yes:
            echo(describe_preview(compared), err=options.json_)
        return confirm_load(
            "load",
            self._manager,
            compared.overwritten,
            losses,
            if_absent=options.if_absent,
            yes=options.yes,
            json_=options.json_,
        )

    def _write(self, kv: Client, tally: LoadTally, *, may_overwrite: bool) -> Loaded:
        with _key_bar("loaded", self._options.json_) as show:
            now = self._read_now()
            dump = self._dump_at(now)
            keep_tokens_rising(self._manager, self._timeout_s, dump, now.cluster_ms)
            namespace = dump.selection.target_namespace
            with leaving_event(self._manager, self._timeout_s, tally, "load", namespace, *self._describe_command()):
                return load(
                    kv,
                    dump.sparing_ephemeral_keys(kv),
                    if_absent=not may_overwrite,
                    show=lambda done: show(done, dump.contents.keys),
                    tally=tally,
                )

    def _describe_command(self) -> list[str]:
        file = self._options.file
        parts = ["from standard input" if file == STDIO else f"from {os.path.abspath(file)}"]
        parts += describe_selection(self._dump.selection)
        if self._options.if_absent:
            parts.append("if absent")
        return parts

    def _dump_at(self, now: _Now) -> DumpSource:
        """Return the dump with a clock that starts at `now`."""
        return replace(self._dump, clock=ClusterTime(now.origin_ms).now_ms)

    def _read_now(self) -> _Now:
        """Return the time. If the dump has TTLs or collections (for delays), wait until the manager knows it."""
        contents = self._dump.contents
        with manager_link(self._manager, self._timeout_s) as link:
            if not (contents.expiring or contents.has_collections):
                return _Now(link.cluster_ms(), contents.head.cluster_ms)
            cluster = link.map().cluster
            now = read_time(link, self._timeout_s)
        if not now.cluster_ms:
            raise Unavailable(
                f"the manager at {self._manager} has not learned the cluster time in {self._timeout_s:g} s: "
                "check `zkv status`"
            )
        return _Now(now.cluster_ms, origin_time(contents.head, now, cluster), now.offset_s)


@contextmanager
def _key_bar(label: str, quiet: bool) -> Iterator[OnProgress]:
    """Yield `show(done, total)`, which updates a progress bar that counts keys."""
    with progress_bar(label, quiet) as bar:
        yield lambda done, total: bar(done, total, f"of {counted(total, 'key')}")
