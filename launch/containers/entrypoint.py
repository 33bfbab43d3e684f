"""The entry point of the image. Without arguments, or with options, it runs `zkv start` with defaults for a container.

Any other command runs as given. zkv is imported late, so that other commands start without delay.
"""

from __future__ import annotations

import os
import signal
import sys
from typing import Any, Final, NoReturn

FLAGS: Final = ("--print-logs", "--respawn", "--heartbeat-port=5551", "--map-port=5552", "--port-range=5560-5599")
"""The user's flags follow these, and so override them."""
HELP_FLAGS: Final = frozenset(("-h", "--help", "--help-all"))
NEEDS_SECRET: Final = """\
zkv needs a secret, or your explicit choice to run without one. Give the container one of these:

  ZKV_SECRET=TEXT       a secret, which this command prints: docker run --rm IMAGE zkv admin secret new -
  ZKV_SECRET_FILE=PATH  a mounted file that contains such a secret
  --secure              an argument that generates a secret, and keeps it in the volume
  ZKV_INSECURE=1        no secret: anyone who can connect can read and delete all data"""


def fail(message: str, status: int = 2) -> NoReturn:
    print(f"Error: {message}", file=sys.stderr)
    sys.exit(status)


def run_other_command(command: list[str]) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the command would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except (OSError, ValueError) as error:
        status = 126 if isinstance(error, PermissionError) else 127
        advice = "give options of `zkv start`, or a whole command such as `zkv status`"
        fail(f"cannot run {command[0]!r} ({error}): {advice}", status)


def check_volume() -> None:
    """Exit with advice if the volume belongs to another user, like a directory that Docker has created on the host."""
    run_dir = os.environ.get("ZKV_RUN_DIR", "")
    directory = run_dir if os.path.exists(run_dir) else os.path.dirname(run_dir)
    if os.path.exists(directory) and not os.access(directory, os.R_OK | os.W_OK):
        fail(
            f"the user {os.getuid()} cannot write to {directory}, which belongs to the user "
            f"{os.stat(directory).st_uid}: mount a named volume, change the directory's owner, or run the container "
            "as its owner with --user"
        )


def gateway_flags(given: dict[str, Any]) -> list[str]:
    """Return the flags for the gateway. They carry its variables, which `zkv start` does not read."""
    if given["gateway"] is False:
        return []
    flags = ["--gateway-port=6379", f"--gateway-hold={os.environ.get('ZKV_GATEWAY_HOLD') or 'always'}"]
    if namespace := os.environ.get("ZKV_GATEWAY_NAMESPACE"):
        flags.append(f"--gateway-namespace={namespace}")
    return flags


def default_variables(given: dict[str, Any]) -> dict[str, str]:
    """Return the defaults that a variable can override. A stored cluster keeps its nodes and shards."""
    from zkv.cli.common.launcher_context import resolve_run_dir
    from zkv.launcher.files.datadir import SPEC_FILE

    data_dir = given["data_dir"] or resolve_run_dir(given["run_dir"]).data
    is_new = given["fresh"] or given["durability"] == "none" or not os.path.exists(os.path.join(data_dir, SPEC_FILE))
    variables = {"ZKV_BIND": "0.0.0.0"}
    if is_new and not given["shard_map"]:
        variables |= {"ZKV_NODES": "1", "ZKV_SHARDS": "1"}
    return variables


def store_secret_text(given: dict[str, Any]) -> str:
    """Write the secret in ZKV_SECRET to a file beside the run directory, because the servers read only files."""
    from zkv.cli.common.launcher_context import resolve_run_dir
    from zkv.errors import SettingError
    from zkv.runtime.transport.secret import EnvironmentSecret, read_secrets, write_secrets

    path = f"{resolve_run_dir(given['run_dir']).path}.secret"
    try:
        write_secrets(path, read_secrets(EnvironmentSecret(), of_member=True), replace=True)
    except SettingError as error:
        fail(str(error))
    return path


def start_arguments(arguments: list[str]) -> list[str]:
    """Return the arguments of `zkv start`, and set its default variables. Exits if security has not been chosen."""
    import click

    from zkv.cli.commands.start import start

    if HELP_FLAGS.intersection(arguments):
        return arguments
    if any(argument.startswith("--run-dir") for argument in arguments):
        fail("the health check would not find the cluster with --run-dir: set the variable ZKV_RUN_DIR instead")
    check_volume()
    try:
        given = start.make_context("zkv start", list(arguments)).params
    except (click.ClickException, click.exceptions.Exit):
        return arguments  # `zkv start` fails in the same way, and reports it

    flags = [*FLAGS, *gateway_flags(given)]
    if os.environ.get("ZKV_SECRET") and not given["secret"]:
        flags.append(f"--secret={store_secret_text(given)}")
    elif not (given["secret"] or given["secure"] or given["insecure"]):
        fail(NEEDS_SECRET)
    for name, value in default_variables(given).items():
        if not os.environ.get(name):
            os.environ[name] = value
    return [*flags, *arguments]


def main(arguments: list[str]) -> None:
    if arguments == ["--version"]:
        run_other_command(["zkv", "--version"])
    if arguments and not arguments[0].startswith("-"):
        run_other_command(arguments)
    sys.argv = ["zkv", "start"]
    from zkv.cli.main import main as zkv  # from here on, SIGTERM ends the process although it is PID 1

    sys.argv += start_arguments(arguments)
    zkv()


if __name__ == "__main__":
    main(sys.argv[1:])
