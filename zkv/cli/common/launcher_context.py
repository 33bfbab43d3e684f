"""Code shared by the `zkv launch` commands: the run directory, requests to the launcher, and output."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zkv.cli.common.options import CommandFailure, UserPath
from zkv.core.settings import SECRET_ENV
from zkv.errors import LaunchError
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.spec import BACKUP, MANAGER
from zkv.runtime.client.discovery import check_run_dir, default_run_dir

if TYPE_CHECKING:
    from zkv.runtime.client.admin_link import AdminLink


def run_dir_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the `--run-dir` option to a command."""
    return click.option(
        "--run-dir",
        type=UserPath(file_okay=False, path_type=Path),
        default=None,
        envvar="ZKV_RUN_DIR",
        show_envvar=True,
        metavar="DIR",
        help="The cluster's run directory.  [default: ~/.zkv/default]",
    )(command)


def resolve_run_dir(run_dir: Path | None) -> RunDir:
    """Return the run directory that a command applies to.

    Raises CommandFailure if a newer release uses it, and ManagerUnreachable if this process is isolated from it.
    """
    directory = RunDir(run_dir or Path(default_run_dir()))
    try:
        directory.read()
    except LaunchError as error:
        raise CommandFailure(str(error), error.exit_status) from None
    check_run_dir(str(directory.path))
    return directory


def launcher_secret(run_dir: Path | None) -> str:
    """Return the path of the secret file of the launcher's cluster, or "" if it has none."""
    return str(resolve_run_dir(run_dir).read().get("secret", ""))


def link_to_manager(run_dir: Path | None, manager: str, timeout_s: float = 30.0) -> AdminLink:
    """Return a link to the `manager` of the launcher's cluster."""
    from zkv.runtime.client.admin_link import AdminLink

    return AdminLink(manager, timeout_s=timeout_s, secret=launcher_secret(run_dir), run_dir=run_dir)


def call_launcher(
    run_dir: Path | None, *, until_gone: bool = False, timeout_s: float = 15.0, **request: Any
) -> dict[str, Any]:
    """Send a request to the launcher and return its reply. Raises CommandFailure."""
    from zkv.launcher.control.channel import call

    try:
        return call(resolve_run_dir(run_dir), request, until_gone=until_gone, timeout_s=timeout_s)
    except LaunchError as error:
        raise CommandFailure(str(error), error.exit_status) from error


def export_lines(manager: str, secret: str) -> list[str]:
    """Return the shell commands that point clients to a cluster."""
    named = {"ZKV_MANAGER": manager, SECRET_ENV: secret}
    return [f"export {name}={shlex.quote(value)}" for name, value in named.items() if value]


def process_table(status: dict[str, Any], *, with_state: bool) -> str:
    """Format the launcher's processes as a table, followed by the web page, the gateway and the backups."""
    from zkv.text.render import table

    rows = [*status.get("managers", [{"name": MANAGER, **status["manager"]}]), *status["nodes"]]
    rows = [{"state": "up" if row["up"] else "dead"} | row for row in rows]
    where = [name for name in ("host", "job") if any(row.get(name) for row in rows)]
    state = ["state"] if with_state else []
    head = ("name", *where, "pid", *state, "endpoint")
    labels = {"web": "Web page", "gateway": "Redis clients"}
    urls = "".join(f"\n{label}: {status[name]['address']}" for name, label in labels.items() if name in status)
    namespace = status.get("gateway", {}).get("namespace")
    if namespace:
        urls += f" (namespace {namespace})"
    backups = status.get(BACKUP)
    if backups:
        process = f"pid {backups['pid']}" if backups["pid"] else "the process is being restarted"
        urls += f"\nBackups: {backups['directory']} ({process})"
    text = table(head, [tuple(str(row[name] or "-") for name in head) for row in rows])
    return f"{text}\n{urls}" if urls else text
