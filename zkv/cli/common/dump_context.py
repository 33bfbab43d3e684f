"""What `dump`, `load` and `verify` share: options, the link to the manager, progress, and a dump's description."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import IO, TYPE_CHECKING, Any, Final

import click

from zkv._release import FOR_TRANSFERS, import_now
from zkv.cli.common.options import confirm_loss, resolve_location, resolve_manager
from zkv.cli.common.output import echo
from zkv.core.dates import TimeAndDate, is_notable
from zkv.core.locations import checked_namespace
from zkv.core.text import one_line
from zkv.errors import UsageError
from zkv.runtime.system import wall_us
from zkv.text.dates import describe_saved_offset
from zkv.text.render import counted

if TYPE_CHECKING:
    from zkv.data.format.summary import DumpSummary
    from zkv.runtime.client.admin_link import AdminLink

STDIO: Final = "-"
"""The FILE argument that means standard output or standard input."""
MANAGER_TIMEOUT_S: Final = 5.0
"""Upper limit on the timeout of a request to the manager."""
TIME_POLL_S: Final = 0.1
"""Interval at which a newly started manager is polled for the cluster time."""
NAMESPACES_SHOWN: Final = 20


def namespace_option(name: str, help: str) -> Callable[[Any], Any]:
    """Return an option that takes the name of a namespace, or the empty string."""

    def check(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
        return checked_namespace(text) if text else text

    return click.option(name, metavar="NAME", callback=check, help=help)


def resolve_managers_for(named: str | None, namespace: str | None, *, changes_keys: bool = False) -> str:
    """Do what `resolve_manager` does, but accept a URL that names the only namespace that the command uses."""
    if namespace:
        location = resolve_location(named)
        if location.namespace == namespace:
            return location.managers
    return resolve_manager(named, changes_keys=changes_keys)


def confirm_replacement(file: str, *, yes: bool, json_: bool) -> bool:
    """Ask before a file that is not empty is replaced, and return whether there is one. Raises as `confirm_loss`."""
    if os.path.isfile(file) and os.path.getsize(file):
        confirm_loss(f"replace the existing file {file}", yes=yes, json_=json_)
        return True
    return False


def open_input(stack: ExitStack, file: str) -> IO[bytes]:
    """Return standard input, or a file that `stack` closes. Raises UsageError."""
    if file == STDIO:
        if sys.stdin is None:
            raise UsageError("standard input is closed: provide the input through a pipe or a file")
        return sys.stdin.buffer
    try:
        return stack.enter_context(open(file, "rb"))
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}") from None


def manager_link(manager: str, timeout_s: float) -> AdminLink:
    """Return a connection to the manager."""
    from zkv.runtime.client.admin_link import AdminLink

    import_now(FOR_TRANSFERS)  # a dump or a load may take hours
    return AdminLink(manager, timeout_s=min(timeout_s, MANAGER_TIMEOUT_S))


def read_time(link: AdminLink, wait_s: float) -> TimeAndDate:
    """Return cluster time and this machine's date. The former is 0 if the manager does not learn it within `wait_s`."""
    deadline = link.deadline(wait_s)
    while not (cluster_ms := link.cluster_ms()) and not deadline.has_passed():
        time.sleep(TIME_POLL_S)
    return TimeAndDate(cluster_ms, wall_us() // 1000)


def read_time_for_saving(link: AdminLink, wait_s: float) -> TimeAndDate:
    """Do what `read_time` does, and warn of any doubt about the expiries. That is no reason not to save the keys."""
    now = read_time(link, wait_s)
    if not now.cluster_ms:
        echo("Warning: the manager has not learned the cluster time, so it is assumed to equal the date", err=True)
    elif is_notable(now.offset_s):
        echo(f"Warning: {describe_saved_offset(now.offset_s)}", err=True)
    return now


@contextmanager
def progress_bar(label: str, quiet: bool) -> Iterator[Callable[[int, int, str], None]]:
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


def dump_fields(contents: DumpSummary) -> dict[str, Any]:
    """Return the description of a dump for JSON output."""
    head = contents.head
    return {
        "keys": contents.keys,
        "expiring": contents.expiring,
        "shards": head.shards,
        "cluster": f"{head.cluster:016x}",
        "cluster_ms": head.cluster_ms,
        "date_ms": head.date_ms,
        "writer": head.writer,
        "namespaces": contents.namespaces,
    }


def describe_namespaces(keys: Mapping[str, int]) -> str:
    """Return the largest namespaces of a dump with their numbers of keys, as text."""
    largest = sorted(keys, key=lambda name: -keys[name])[:NAMESPACES_SHOWN]
    parts = [f"{one_line(name) or '(none)'} ({counted(keys[name], 'key')})" for name in sorted(largest)]
    if len(keys) > len(parts):
        parts.append(f"and {len(keys) - len(parts)} more")
    return ", ".join(parts) or "no keys"
