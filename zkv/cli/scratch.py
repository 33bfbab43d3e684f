"""`zkv scratch`: run a shell or one command with a temporary cluster."""

from __future__ import annotations

import copy
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from zkv.cli.commands.start import start
from zkv.cli.common.options import CONTEXT, EXIT_USAGE, Command, CommandFailure, was_given
from zkv.cli.common.output import echo
from zkv.cli.common.unused_settings import describe_unknown_variables
from zkv.text.render import counted

if TYPE_CHECKING:
    from zkv.launcher.files.rundir import RunDir
    from zkv.launcher.scratch import ScratchDirectory

EPILOG: Final = """\
The options of `zkv start`, such as --nodes and --gateway, also apply here. The exceptions are --run-dir,
--data-dir, --restore, --on, --detach and --print-logs. The cluster uses free ports, and keeps its data below TMPDIR.
It has no secret unless you give --secure, and does not wait for the disk. With --no-start, `zkv start` has its usual
defaults instead.

Without COMMAND, a bash opens in a new directory, which is deleted with all its files when the shell ends. The shell's
background jobs end with it. It does not read your start-up files, because they may name your own cluster. COMMAND runs
in the current directory instead, and only the cluster is removed afterwards.

Commands and clients that name no cluster use the scratch cluster, also after `zkv stop` and `zkv start`. Variables with
cluster settings, such as ZKV_SHARDS, still apply. Those that name an address or a file, such as ZKV_MANAGER and
ZKV_BACKUP_DIR, do not. A program that removes these variables, as tox does, still uses the scratch cluster. One that
overwrites them with another cluster, as a .env file can, gets an error. A program can still name a cluster itself.

With a gateway, REDIS_URL holds its address, without a password. The port changes at a restart, unless you give
--gateway-port. Without a gateway, an inherited REDIS_URL is replaced by an address at which nothing listens. To keep
it, begin COMMAND with `env REDIS_URL="$REDIS_URL"`. tox needs `pass_env = REDIS_URL`.

Examples:

  zkv scratch                                    open a shell, and leave it with exit
  zkv scratch --nodes 3 -- python shop.py        run one program
  zkv scratch --gateway -- pytest                run tests that connect to REDIS_URL
  zkv scratch --no-start                         open a shell in which to try `zkv start`

Exit status: that of the shell or of COMMAND, or 128 plus the number of the signal that killed it; 126 or 127 if it
cannot be run; 2 usage error; 3 the cluster could not be started.
"""

_REFUSED: Final = {
    "run_dir": "a scratch cluster has a temporary directory, whose place TMPDIR chooses",
    "data_dir": "a scratch cluster has a temporary directory, whose place TMPDIR chooses",
    "restore": "a scratch cluster starts empty",
    "on": "the data on other machines would not be removed",
    "detach": "a scratch cluster ends with its shell or its command",
    "print_logs": "the shell or the command has the terminal",
}
"""The options of `zkv start` that contradict a temporary cluster, and why."""
_START_ARGUMENTS: Final = "zkv.scratch.start"
"""The key in `Context.meta` of the arguments that are passed to `zkv start`."""
_NO_GATEWAY: Final = "redis://127.0.0.1:1"
"""An address at which nothing listens. Without a URL, many programs would connect to port 6379."""
_LABELS: Final = {"web": "Web page", "gateway": "Redis clients"}


def _checked_only(option: click.Parameter) -> click.Parameter:
    """Return a copy of an option of `zkv start`, which only checks the command line and is not listed in the help."""
    assert isinstance(option, click.Option)
    checked = copy.copy(option)
    checked.hidden = True
    checked.expose_value = False
    checked.envvar = None
    return checked


class _ScratchCommand(Command):
    """A command that also accepts the options of `zkv start`, and keeps them as they were typed."""

    _START_OPTIONS: Final = [_checked_only(option) for option in start.params]

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        return [*self._START_OPTIONS, *super().get_params(ctx)]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        typed = list(args)
        rest = super().parse_args(ctx, args)
        options = typed[: len(typed) - len(ctx.params["command"] or ())]
        ctx.meta[_START_ARGUMENTS] = [word for word in options if word not in ("--", "--no-start")]
        return rest


@click.command(
    "scratch", cls=_ScratchCommand, epilog=EPILOG, context_settings={**CONTEXT, "allow_interspersed_args": False}
)
@click.option("--no-start", is_flag=True, help="Start no cluster yet. `zkv start` then starts the scratch cluster.")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND [ARGS]...]")
@click.pass_context
def main(ctx: click.Context, no_start: bool, command: tuple[str, ...]) -> None:
    """Start a temporary cluster and a shell that uses it, or run one command.

    The cluster and its data are removed when the shell or the command ends. Your own cluster is left alone.
    """
    from zkv.cli.commands.scratch_shell import scratch_environment
    from zkv.cli.common.signals import exit_on_signal
    from zkv.launcher.scratch import SCRATCH_ENV, scratch_directory

    start_arguments = ctx.meta[_START_ARGUMENTS]
    for name, reason in _REFUSED.items():
        if was_given(ctx, name):
            raise click.UsageError(f"--{name.replace('_', '-')} cannot be used here, because {reason}: use `zkv start`")
    if no_start and start_arguments:
        raise click.UsageError(f"{start_arguments[0]} cannot be used with --no-start: give it to `zkv start` instead")
    if not command and shutil.which("bash") is None:
        raise CommandFailure("bash is not installed: name another shell, as in `zkv scratch -- sh`", EXIT_USAGE)
    for line in describe_unknown_variables():
        echo(f"Warning: {line}", err=True)

    with exit_on_signal(), scratch_directory() as directory:
        environment = scratch_environment(directory.run_dir.path)
        status: dict[str, Any] = {}
        if not no_start:
            environment[SCRATCH_ENV] = str(directory.run_dir.path)
            status = _start_cluster(directory, start_arguments, environment)
        _redirect_redis_clients(environment, status)
        if command:
            exit_status = _run(command, environment)
        else:
            echo(_greeting(directory, status), err=True)
            exit_status = _run_shell(directory.path, environment)
    ctx.exit(exit_status)


def _start_cluster(directory: ScratchDirectory, arguments: list[str], environment: Mapping[str, str]) -> dict[str, Any]:
    """Run `zkv start`, and return the status of the cluster. If it fails, exit with its status."""
    from zkv.cli.common.launcher_context import call_launcher
    from zkv.runtime.interpreter import python_command, with_search_path

    # The start outlives a kill of this process and holds back the remover, which therefore finds any cluster.
    with subprocess.Popen(
        python_command("zkv", "start", "--detach", *arguments),
        env=with_search_path(environment),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        errors="replace",
        pass_fds=[directory.hold_fd],
        start_new_session=True,
    ) as starting:
        try:
            printed, _ = starting.communicate()
        except KeyboardInterrupt:
            starting.send_signal(signal.SIGINT)  # it stops what it has started
            raise
    if starting.returncode != 0:
        raise click.exceptions.Exit(starting.returncode if starting.returncode > 0 else 3)
    for line in printed.splitlines():
        if line.startswith("Warning: "):  # the other lines describe a cluster that keeps its data
            echo(line, err=True)
    status: dict[str, Any] = call_launcher(directory.run_dir.path, do="status")["status"]
    return status


def _redirect_redis_clients(environment: dict[str, str], status: dict[str, Any]) -> None:
    """Set REDIS_URL to the scratch cluster's gateway. An inherited value may name the gateway of a real cluster."""
    if "gateway" in status:
        environment["REDIS_URL"] = status["gateway"]["address"]
    elif environment.get("REDIS_URL") not in (None, "", _NO_GATEWAY):
        environment["REDIS_URL"] = _NO_GATEWAY
        echo(f"Warning: REDIS_URL is set to {_NO_GATEWAY}, because there is no scratch gateway", err=True)


def _greeting(directory: ScratchDirectory, status: dict[str, Any]) -> str:
    """Return what is printed before the shell's first prompt. `status` is empty if no cluster was started."""
    if status:
        lines = [f"A scratch cluster of {_describe_size(directory.run_dir, status)} is ready."]
    else:
        lines = ["In this shell, `zkv start` starts a scratch cluster."]
    lines += [f"{label}: {status[name]['address']}" for name, label in _LABELS.items() if name in status]
    if "web" in status and directory.run_dir.read().get("secret"):
        lines.append("`zkv env --web` prints the address of the web page with its token.")
    lines.append(f"This shell is in {directory.path}. Type exit to delete that directory and the cluster.")
    return "\n".join(lines)


def _describe_size(run_dir: RunDir, status: dict[str, Any]) -> str:
    nodes = counted(len(status["nodes"]), "node")
    replicas = run_dir.read().get("replicas")
    return f"{nodes} with {counted(replicas, 'replica')} of each key" if replicas else nodes


def _run(command: Sequence[str], environment: Mapping[str, str]) -> int:
    from zkv.cli.common.child_command import SignalForwarder, start_child, wait_for_status

    with SignalForwarder() as signals:
        child = start_child(command, environment)
        signals.forward_to(child)
        return wait_for_status(child)


def _run_shell(directory: Path, environment: Mapping[str, str]) -> int:
    from zkv.cli.commands.scratch_jobs import ending_jobs, reaping_orphans
    from zkv.cli.commands.scratch_shell import prepare_shell
    from zkv.cli.common.child_command import SignalForwarder, start_child, wait_for_status

    command, shell_environment = prepare_shell(directory, environment)
    with SignalForwarder(as_hangup=True) as signals, ending_jobs():
        shell = start_child(command, shell_environment, directory)
        signals.forward_to(shell)
        with reaping_orphans(shell.pid):
            return wait_for_status(shell)
