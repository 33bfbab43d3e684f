"""What `zkv admin restore` restores: checks its arguments, and opens the restore point or the undo file."""

from __future__ import annotations

import os
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from zkv.cli.common.dump_context import describe_namespaces, open_input
from zkv.data.backups.points import RestorePoint, restore_points
from zkv.data.dump_source.selection import Selection
from zkv.data.dump_source.source import DumpSource, open_verified
from zkv.data.format import BadDump
from zkv.data.format.summary import ignore_progress
from zkv.data.restoring import choice, undo_files
from zkv.data.restoring.moments import parse_moment
from zkv.errors import UsageError
from zkv.runtime.system import wall_us


class RestoreOptions(NamedTuple):
    """The arguments of the command."""

    source: str
    to: str | None
    point: int | None
    namespace: str | None
    into: str | None
    undo_dir: str | None
    dry_run: bool
    yes: bool
    manager: str | None
    timeout: float
    json_: bool

    @property
    def target(self) -> str | None:
        """The namespace that is written, or None for all."""
        return self.namespace if self.into is None else self.into


class Source:
    """A directory of backups or an undo file. Its methods raise UsageError or OSError."""

    def __init__(self, options: RestoreOptions) -> None:
        """Check what needs no cluster."""
        self._options = options
        self.path = Path(os.path.abspath(options.source))
        self.points: list[RestorePoint] = []
        self.point: RestorePoint | None = None
        """The chosen point. It is None for an undo file."""
        self._date_ms = 0
        self.directory = self.path
        if undo_files.is_undo_file(self.path):
            self._check_undo_file()
            self.directory = self.path.parent
        else:
            self._list_points()
        self.undo_dir = Path(os.path.abspath(options.undo_dir or self.directory))
        if not options.dry_run and not (self.undo_dir.is_dir() and os.access(self.undo_dir, os.W_OK | os.X_OK)):
            raise UsageError(f"the undo file cannot be saved in {self.undo_dir}: pass another directory as --undo-dir")

    @property
    def file(self) -> Path:
        """The file of the chosen point, or the undo file."""
        return self.point.path if self.point else self.path

    def _check_undo_file(self) -> None:
        options = self._options
        if options.to is not None or options.point is not None:
            raise UsageError(f"{options.source} is an undo file, which has only one state: omit --to and --point")
        undo_files.check_scope(self.path, options.namespace)

    def _list_points(self) -> None:
        options = self._options
        if self.path.is_file():
            raise UsageError(
                f"{options.source} is neither a directory of backups nor an undo file with its original name: "
                "to write the keys of a dump, use `zkv admin load`"
            )
        if (options.to is None) == (options.point is None):
            raise UsageError("pass either --to TIME or --point NUMBER: `zkv admin points` lists the points")
        if options.to is not None:
            self._date_ms = parse_moment(options.to, wall_us() // 1000)
        try:
            self.points = restore_points(self.path)
        except OSError as error:
            raise UsageError(f"{options.source} cannot be read: {error.strerror}") from None
        if not self.points:
            raise UsageError(f"{options.source} has no backups: `zkv status` shows where they are written")

    def open(self, stack: ExitStack, cluster: int) -> DumpSource:
        """Choose the point for a cluster, and return its selected keys. They are valid until `stack` closes."""
        number = self._options.point
        if not self.points:
            try:
                return self._selected(open_verified(stack, open_input(stack, str(self.path)), ignore_progress))
            except BadDump as error:
                raise BadDump(f"{self.path} cannot be restored: {error}") from None
        if number is None:
            self.point = choice.by_date(self.points, self._date_ms, cluster)
        else:
            self.point = choice.by_number(self.points, number)
        dump = choice.open_point(stack, self.point, self.points)
        if number is None:
            choice.check_cut_precedes(self.point, dump.contents.head.writer, self._date_ms)
        return self._selected(dump)

    def _selected(self, dump: DumpSource) -> DumpSource:
        namespace = self._options.namespace
        into = self._options.into
        held = dump.contents.namespaces
        if namespace is None and into is not None:
            if len(held) > 1:
                raise UsageError(f"--into needs --namespace, as the point has several: {describe_namespaces(held)}")
            namespace = next(iter(held), "")
        return replace(dump, selection=Selection(namespace=namespace, into=into))
