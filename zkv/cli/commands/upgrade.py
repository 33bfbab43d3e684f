"""`zkv launch upgrade`: a rolling restart of a launcher's cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from zkv import __version__
from zkv.cli.common.launcher_context import call_launcher, link_to_manager, resolve_run_dir, run_dir_option
from zkv.cli.common.options import EXIT_UNAVAILABLE, Command, CommandFailure
from zkv.cli.common.output import echo
from zkv.cli.common.signals import exit_on_signal
from zkv.cli.common.times import Time
from zkv.core.settings import RESET_WARNING
from zkv.errors import Unsupported, ZkvError
from zkv.text.render import as_json

EPILOG = """\
First install the new version of zkv into the Python environment from which the cluster was started. If the cluster
does not become healthy after a restart, the command stops. Run it again to continue.

Examples:

  zkv launch upgrade            restart the processes that run another version
  zkv launch upgrade --force    restart all processes
"""


@click.command(cls=Command, epilog=EPILOG)
@click.option("--force", is_flag=True, help="Also restart processes that already run this version.")
@click.option(
    "--timeout",
    "timeout_s",
    type=Time(min=1),
    default=600.0,
    show_default=True,
    help="How long the cluster may take to become healthy after each restart.",
)
@click.option("--json", "json_", is_flag=True, help="Print JSON.")
@run_dir_option
def upgrade(force: bool, timeout_s: float, json_: bool, run_dir: Path | None) -> None:
    """Upgrade the cluster with a rolling restart.

    The processes are restarted one at a time with the installed version of zkv, while the cluster keeps serving.
    """
    from zkv.launcher.upgrade import RollingUpgrade

    manager = call_launcher(run_dir, do="status")["status"]["manager"]["endpoint"]
    with link_to_manager(run_dir, manager) as link:
        rolling = RollingUpgrade(
            resolve_run_dir(run_dir), link, timeout_s=timeout_s, announce=(lambda _: None) if json_ else echo
        )

        def report(reason: str) -> str:
            if json_:
                echo(as_json({"error": reason, "restarted": rolling.restarted, "current": rolling.current}))
            stopped = f"; {rolling.current} may be stopped" if rolling.current else ""
            done = ", ".join(rolling.restarted) or "none"
            return f"restarted so far: {done}{stopped}. Run the command again to continue"

        try:
            with exit_on_signal(lambda: report("interrupted")):
                status = rolling.run(force=force)
        except Unsupported as error:
            report(str(error))
            raise
        except (ZkvError, OSError) as error:
            raise CommandFailure(
                f"{error}; {report(str(error))}", getattr(error, "exit_status", EXIT_UNAVAILABLE)
            ) from None
    if status["on_loss"] == "reset" and any(node["disk"] for node in status["nodes"]):
        echo(f"Warning: {RESET_WARNING}.", err=True)
    if json_:
        versions = {"cluster_version": status["cluster_version"], "held_back_by": status["held_back_by"]}
        echo(as_json({"version": __version__, "restarted": rolling.restarted, **versions}))
    else:
        echo(_summary(status, restarted=bool(rolling.restarted)))


def _summary(status: dict[str, Any], *, restarted: bool) -> str:
    text = f"The managers and nodes of this launcher {'now' if restarted else 'already'} run zkv {__version__}."
    if status["held_back_by"]:
        nodes = ", ".join(status["held_back_by"])
        text += f" The cluster version stays {status['cluster_version']} until these nodes are upgraded, too: {nodes}."
    return text
