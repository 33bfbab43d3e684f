"""The entry point of the image. It adds defaults for a container to `zkv start`, whose name may be omitted.

Any other command runs as given. zkv is imported late, so that other commands start without delay.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import sys
from pathlib import Path
from typing import Any, Final, NoReturn

FLAGS: Final = ("--print-logs", "--respawn", "--heartbeat-port=5551", "--map-port=5552", "--port-range=5560-5599")
"""The user's flags follow these, and so override them."""
HELP_FLAGS: Final = frozenset(("-h", "--help", "--help-all"))
CLIENT_DIR: Final = "/client"
"""If a volume is mounted here, it receives the secret for applications."""
MOUNTS: Final = "/proc/self/mountinfo"
ANONYMOUS_VOLUME: Final = r".*/volumes/[0-9a-f]{64}(/_data)?"
"""The source of a volume that the engine has created for this container alone."""
NEEDS_VOLUME: Final = """\
no volume is mounted for {directory}, so the data would be lost with this container. Give the container one of these:

  --volume zkv-data:/data     a named volume that keeps the data; in Compose, volumes: [zkv-data:/data]
  --env ZKV_DURABILITY=none   no volume: the data is kept in memory, until the container stops"""
DIRECTORY_OPTIONS: Final[dict[tuple[str, ...], tuple[str, str]]] = {
    ("zkv", "node"): ("--data-dir", "ZKV_NODE_DATA_DIR"),
    ("zkv", "manager"): ("--state-dir", "ZKV_MANAGER_STATE_DIR"),
}
"""The flag and the variable that say where a server keeps its data."""
FRESH_MARK: Final = "started-fresh"
"""This file is in the data directory if the last start had --fresh."""
FRESH_IGNORED: Final = (
    "--fresh is ignored, because the last start had it too. To delete the data again, first start once without it."
)
NO_GATEWAY: Final = (
    "The gateway for Redis clients is off, because their passwords would cross the network in clear text. If you trust "
    "the network, give the container the options --secure --insecure. --no-gateway omits this note."
)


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
            "as its owner with --user. A read-only container that keeps no data needs --tmpfs /data"
        )


def is_on_lasting_volume(directory: str) -> bool:
    """Return False if a directory is in the container's own file system, or in an anonymous volume."""
    path = os.path.realpath(directory)
    with open(MOUNTS, encoding="utf-8", errors="replace") as mounts:
        sources = {fields[4].replace("\\040", " "): fields[3] for fields in map(str.split, mounts)}
    while path != "/" and path not in sources:
        path = os.path.dirname(path)
    return path != "/" and not re.fullmatch(ANONYMOUS_VOLUME, sources[path])


def check_new_cluster(run_dir: str, data_dir: str) -> None:
    """Exit if a new cluster would lose its data with the container, or would take the place of a missing volume."""
    if not is_on_lasting_volume(data_dir):
        fail(NEEDS_VOLUME.format(directory=data_dir))
    if os.path.exists(f"{CLIENT_DIR}/secret") and not os.path.exists(run_dir):
        fail(
            f"{CLIENT_DIR} has the secret of an earlier cluster, but {run_dir} is missing: mount the volume of that "
            f"cluster. To start an empty one, delete the volume at {CLIENT_DIR} too, as `compose down --volumes` does"
        )


def check_server(command: list[str]) -> None:
    """Exit if the command is a node or a manager that would lose its data with the container."""
    option = DIRECTORY_OPTIONS.get(tuple(command[:2]))
    if option is None or HELP_FLAGS.intersection(command):
        return
    flag, variable = option
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(flag, dest="directory", nargs="?", default=os.environ.get(variable))
    directory = parser.parse_known_args(command)[0].directory
    if directory and not os.path.exists(directory) and not is_on_lasting_volume(directory):
        fail(
            f"no volume is mounted for {directory}, so the data would be lost with this container: mount a named "
            f"volume there, or replace {flag} by --in-memory"
        )


def without_repeated_fresh(arguments: list[str], data_dir: str) -> list[str]:
    """Remove --fresh if the last start had it too. A container repeats its command whenever it restarts."""
    mark = Path(data_dir, FRESH_MARK)
    try:
        if "--fresh" not in arguments:
            mark.unlink(missing_ok=True)
        elif mark.exists():
            print(FRESH_IGNORED, file=sys.stderr)
            return [argument for argument in arguments if argument != "--fresh"]
        else:
            from zkv.runtime.files.atomic import write_atomically

            mark.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomically(mark, "")
    except OSError as error:
        fail(f"cannot use the data directory {data_dir}: {error.strerror}")
    return arguments


def gateway_flags(given: dict[str, Any]) -> list[str]:
    """Return the flags for the gateway. They carry its variables, which `zkv start` does not read."""
    if given["gateway"] is False:
        return []
    hold = os.environ.get("ZKV_GATEWAY_HOLD")
    namespace = os.environ.get("ZKV_GATEWAY_NAMESPACE")
    options = (given["gateway"], given["gateway_port"], given["gateway_hold"], given["gateway_namespace"])
    is_asked_for = any((hold, namespace, *options))
    if not is_asked_for and not given["insecure"]:
        print(NO_GATEWAY, file=sys.stderr)
        return ["--no-gateway"]
    flags = ["--gateway-port=6379", f"--gateway-hold={hold or 'always'}"]
    if namespace and given["gateway_namespace"] is None:
        flags.append(f"--gateway-namespace={namespace}")
    return flags


def default_variables(given: dict[str, Any], *, is_new: bool) -> dict[str, str]:
    """Return the defaults that a variable can override. A stored cluster keeps its nodes."""
    variables = {"ZKV_BIND": "0.0.0.0"}
    if is_new and not given["shard_map"]:
        variables["ZKV_NODES"] = "1"
    return variables


def provide_secret(given: dict[str, Any], run_dir: str, data_dir: str) -> str:
    """Return the file of the cluster's secret, or "" if the user wants none. Raises SettingError.

    Unless the user names a file, it lies beside the run directory. It gets the text in ZKV_SECRET, because the servers
    read only files, or else a new secret at the first start.
    """
    from zkv.launcher.files.datadir import refuse_lost_secret
    from zkv.runtime.transport.secret import EnvironmentSecret, Secret, read_secrets, write_secrets

    path = f"{run_dir}.secret"
    if given["secret"]:
        return str(given["secret"])
    if os.environ.get("ZKV_SECRET"):
        write_secrets(path, read_secrets(EnvironmentSecret(), of_member=True), replace=True)
        return path
    if given["secure"] is False or (given["insecure"] and not given["secure"]):
        return ""
    generated_by_launcher = os.path.join(data_dir, "secret")
    if os.path.exists(generated_by_launcher) and not os.path.exists(path):
        return generated_by_launcher
    if not os.path.exists(path):
        if not given["fresh"]:
            refuse_lost_secret(Path(data_dir), path)
        write_secrets(path, [Secret.new()], replace=False)
    return path


def share_client_secret(secret_file: str) -> None:
    """Put the secret for applications into their volume, if there is one. Raises SettingError or OSError."""
    from zkv.runtime.files.atomic import write_atomically
    from zkv.runtime.transport.secret import CLIENT, one_line_of, read_secrets

    if not os.path.ismount(CLIENT_DIR):
        print(
            "Applications need the secret that `zkv admin secret client -` prints in this container.", file=sys.stderr
        )
        return
    derived = [secret.for_role(CLIENT) for secret in read_secrets(secret_file, of_member=True)]
    path = Path(CLIENT_DIR, "secret")
    write_atomically(path, f"{one_line_of(derived)}\n", keep_access=True)
    path.chmod(0o640)  # applications join the group of this container


def secret_flags(given: dict[str, Any], run_dir: str, data_dir: str) -> list[str]:
    """Provide the secrets of the cluster and its applications, and return the flag for the former."""
    from zkv.errors import LaunchError, SettingError
    from zkv.launcher.files.rundir import RunDir

    try:
        os.makedirs(run_dir, mode=0o700, exist_ok=True)  # first, or a failed start would look like a missing volume
        RunDir(Path(run_dir)).check_socket()  # such a volume would also refuse the secret, with a misleading error
        secret_file = provide_secret(given, run_dir, data_dir)
        if not secret_file:
            return []
        share_client_secret(secret_file)
    except (LaunchError, SettingError, OSError) as error:
        fail(str(error))
    return [f"--secret={secret_file}"]


def start_arguments(arguments: list[str]) -> list[str]:
    """Return the arguments of `zkv start`, and set its default variables. Exits if the volume is unfit."""
    import click

    from zkv.cli.commands.start import start
    from zkv.cli.common.launcher_context import resolve_run_dir
    from zkv.launcher.files.datadir import SPEC_FILE

    if HELP_FLAGS.intersection(arguments):
        return arguments
    if any(argument.startswith("--run-dir") for argument in arguments):
        fail("other commands would not find the cluster with --run-dir: set the variable ZKV_RUN_DIR instead")
    check_volume()
    try:
        given = start.make_context("zkv start", list(arguments)).params
    except (click.ClickException, click.exceptions.Exit):
        return arguments  # `zkv start` fails in the same way, and reports it

    directory = resolve_run_dir(given["run_dir"])
    run_dir = str(directory.path)
    data_dir = str(given["data_dir"] or directory.data)
    keeps_data = given["durability"] != "none"
    has_data = os.path.exists(os.path.join(data_dir, SPEC_FILE))
    if keeps_data and not has_data:
        check_new_cluster(run_dir, data_dir)
    flags = [*FLAGS, *gateway_flags(given), *secret_flags(given, run_dir, data_dir)]
    arguments = without_repeated_fresh(arguments, data_dir)
    is_new = "--fresh" in arguments or not keeps_data or not has_data
    for name, value in default_variables(given, is_new=is_new).items():
        if not os.environ.get(name):
            os.environ[name] = value
    return [*flags, *arguments]


def main(arguments: list[str]) -> None:
    if arguments == ["--version"]:
        run_other_command(["zkv", "--version"])
    if arguments[:2] == ["zkv", "start"]:
        arguments = [word for word in arguments[2:] if word != "--detach"]  # it would end the container
    elif arguments and not arguments[0].startswith("-"):
        check_server(arguments)
        run_other_command(arguments)
    sys.argv = ["zkv", "start"]
    from zkv.cli.main import main as zkv  # from here on, SIGTERM ends the process although it is PID 1

    sys.argv += start_arguments(arguments)
    zkv()


if __name__ == "__main__":
    main(sys.argv[1:])
