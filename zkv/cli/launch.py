"""`zkv-launch`: starts and controls a cluster of processes, on this machine or on others."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Any, Final

import click

from zkv import __version__
from zkv.cli.commands.start import start
from zkv.cli.commands.upgrade import upgrade
from zkv.cli.common.launcher_context import (
    call_launcher,
    export_lines,
    launcher_secret,
    process_table,
    resolve_run_dir,
    run_dir_option,
)
from zkv.cli.common.options import (
    EXIT_INTERRUPTED,
    CommandGroup,
    Failure,
    Size,
    confirm_or_exit,
    describe_key_count,
    yes_option,
)
from zkv.cli.common.output import echo
from zkv.errors import LaunchError, NoAnswer, ZkvError
from zkv.launcher.spec import MANAGER
from zkv.text.render import as_json, counted

_QUEUE_TIMEOUT_S: Final = 86_400.0
"""How long `add` waits for a machine."""
_START_TIMEOUT_S: Final = 600.0
"""How long `add` and `restart` wait for a node to listen, which takes long on an overloaded machine."""
_STOP_TIMEOUT_S: Final = 60.0

EPILOG = """\
Examples:

  zkv-launch start --nodes 5 --rep 3             a cluster in this terminal, until Ctrl-C
  zkv-launch start --nodes 5 --rep 3 --detach    the same in the background, until zkv-launch stop
  zkv-launch start --on ssh:hosts --detach       on the machines that a file names
  zkv-launch status                              which processes run
  zkv-launch kill server3                        SIGKILL one and watch the others take over
  zkv-launch kill server1 server2 --after 2.5    two in the same instant, in two and a half seconds
  zkv-launch add --wait                          one node more; returns when it has its share
  zkv-admin drain server3                        one node less
  zkv-launch start --run-dir /tmp/two --port 0   a second cluster beside the first

Every cluster has a run directory with its logs (manager.log, server1.log, ..., launcher.log) and cluster.json.
--run-dir says which cluster a command is meant for; without it that is the one in ~/.zkv/default. With
ZKV_RUN_DIR all commands find it, zkv-client and zkv-admin, too, and so does Client() in Python.

Exit status: 0 done; 2 wrong usage, or something that cannot be (a port that is taken, a second cluster in
one run directory); 3 no cluster runs, or the cluster could not be started.
"""


@click.group(cls=CommandGroup, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="zkv-launch")
def main() -> None:
    """Start, watch, disturb and stop a cluster of processes, on this machine or on others."""


main.add_command(start)
main.add_command(upgrade)


@main.command(
    epilog="""\
Examples:

  zkv-launch status
  zkv-launch status --json | jq -r '.nodes[] | select(.up) | .pid'
"""
)
@click.option("--json", "json_", is_flag=True, help="Print JSON.")
@run_dir_option
def status(json_: bool, run_dir: Path | None) -> None:
    """Print the processes: names, pids, states, endpoints.

    States: up; dead; respawning (dead, about to be replaced); left (drained, or asked to end). On other machines also:
    waiting (for its machine); unreachable (it may still run).

    This is about processes. What the cluster itself says (health, who serves what): zkv-admin status.
    """
    reply = call_launcher(run_dir, do="status")
    if json_:
        echo(as_json(reply["status"]))
        return
    if reply["phase"] != "running":
        echo(f"The cluster is {reply['phase']}.\n")
    echo(process_table(reply["status"], with_state=True))


@main.command(epilog='Example:\n\n  (eval "$(zkv-launch env)"; srun python train.py)\n')
@run_dir_option
def env(run_dir: Path | None) -> None:
    """Print the variables by which clients find the cluster, as commands for a shell."""
    found = call_launcher(run_dir, do="status")["status"]
    if not found["manager"]["endpoint"]:
        raise Failure("the cluster still waits for its machines", 3)
    echo("\n".join(export_lines(found["manager"]["endpoint"], found.get("client_secret") or launcher_secret(run_dir))))


@main.command(
    epilog="""\
The new nodes are called by the next free numbers, join the cluster, and are given their share while it
serves. In a cluster with --shard-map they get what the file says. zkv-admin drain takes a node out again.

Examples:

  zkv-launch add                         one node, at once
  zkv-launch add 3 --wait                three; returns when each has its share
  zkv-launch add --zone rack4 --weight 2
  zkv-launch add --memory-limit 2GiB     one that may hold more than the others
"""
)
@click.argument("count", type=click.IntRange(min=1), required=False, metavar="[N]")
@click.option("--count", "count_", type=click.IntRange(min=1), metavar="N", help="The same as N.  [default: 1]")
@click.option("--zone", default="", metavar="ZONE", help="Its zone.  [default: the emptiest one of start --zones]")
@click.option("--weight", type=float, metavar="W", help="Its weight.  [default: as start --weights says, or 1]")
@click.option("--memory-limit", type=Size(), metavar="SIZE", help="What it may hold: 2GiB.  [default: as start says]")
@click.option("--wait", is_flag=True, help="Return when the cluster is at rest again.")
@click.option("--json", "json_", is_flag=True, help="Print JSON.")
@run_dir_option
def add(
    count: int | None,
    count_: int | None,
    zone: str,
    weight: float | None,
    memory_limit: int | None,
    wait: bool,
    json_: bool,
    run_dir: Path | None,
) -> None:
    """Start N further nodes."""
    if count is not None and count_ is not None:
        raise click.UsageError("say N or --count N, not both")
    request: dict[str, Any] = {
        "zone": zone,
        "weight": weight,
        "memory_limit_bytes": memory_limit,
        "timeout_s": _START_TIMEOUT_S,
    }
    if resolve_run_dir(run_dir).read().get("on"):
        request["timeout_s"] = _QUEUE_TIMEOUT_S
        if not json_:
            echo("asking for machines; that goes on after Ctrl-C, as `zkv-launch status` shows")
    try:
        nodes = call_launcher(run_dir, do="add", count=count or count_ or 1, **request)["nodes"]
    except Failure as error:
        if json_ and isinstance(error.__cause__, LaunchError) and error.__cause__.nodes:
            _print_nodes(error.__cause__.nodes)
        raise
    names = [node["name"] for node in nodes]
    if not json_:
        for node in nodes:
            echo(f"{node['name']} listens on {node['endpoint']} (pid {node['pid']})")
    try:
        if wait:
            health = _wait_for_rebalance(run_dir, names, quiet=json_)
            if not json_:
                echo(f"Everything is where it should be; the cluster is {health}.")
    except (ZkvError, Failure) as error:
        raise Failure(
            f"added {', '.join(names)}, but could not wait for the rebalancing ({error}): do not repeat the command, "
            "and check `zkv-admin status`",
            3,
        ) from None
    finally:
        if json_:
            _print_nodes(nodes)


def _print_nodes(nodes: list[dict[str, Any]]) -> None:
    echo(as_json({"nodes": nodes}))


def _wait_for_rebalance(run_dir: Path | None, names: list[str], *, quiet: bool) -> str:
    """Wait until the nodes called `names` have their share; returns the health of the cluster."""
    from contextlib import nullcontext

    from zkv.cli.common.live import progress
    from zkv.runtime.client.admin_link import AdminLink
    from zkv.runtime.client.admin_waits import poll_until_settled
    from zkv.text.cluster import target_copies

    def launched() -> Any:
        return call_launcher(run_dir, do="status", timeout_s=_START_TIMEOUT_S)["status"]

    manager = launched()["manager"]["endpoint"]
    label = f"{', '.join(names)} given {'its' if len(names) == 1 else 'their'} share"
    bar = nullcontext(lambda done, total: None) if quiet else progress(label, "copies")
    health, total = "", 0
    try:
        with AdminLink(manager, timeout_s=30.0, secret=launcher_secret(run_dir)) as link, bar as show:
            for status in poll_until_settled(link, lambda: launched()["nodes"]):
                share = {} if status["layout"] else target_copies(status)
                held = {node["name"]: node["primaries"] + node["backups"] for node in status["nodes"]}
                total = round(sum(share.get(name, 0) for name in names))
                if total:
                    show(min(total, sum(held.get(name, 0) for name in names)), total)
                health = status["health"]
            if total:
                show(total, total)  # zones may allow fewer copies than the weights say
    except KeyboardInterrupt:
        echo("\nThe nodes are there, and are given their share without being waited for.", err=True)
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    return health


@main.command()
@yes_option
@run_dir_option
def stop(yes: bool, run_dir: Path | None) -> None:
    """End all processes of the cluster; returns when none is left. The next start has its data again.

    If it was started with --durability none its data is gone then: on a terminal it asks first, if there are any keys.
    The exit status is 3 if a node could not save its data.
    """
    from zkv.launcher.files.data_check import has_node_data

    where = f"the cluster in {resolve_run_dir(run_dir)}"
    data_dir, on, phase = map(resolve_run_dir(run_dir).read().get, ("data_dir", "on", "phase"))
    if on and not call_launcher(run_dir, do="status")["status"]["data"]:
        data_dir = None
    if not yes and data_dir is None and sys.stdin.isatty():
        reply = call_launcher(run_dir, do="status")
        if reply["phase"] == "running" and (
            held := describe_key_count(reply["status"]["manager"]["endpoint"], launcher_secret(run_dir))
        ):
            confirm_or_exit(f"Stop {where}, which holds {held}?", yes=yes)
    outcome = call_launcher(run_dir, do="stop", until_gone=True, timeout_s=_STOP_TIMEOUT_S)
    unreached = outcome.get("unreached")
    if outcome.get("killed"):
        echo(f"Warning: killed because they did not end in time: {', '.join(outcome['killed'])}", err=True)
    for file, why in outcome.get("unsaved", {}).items():
        echo(f"Warning: {file} could not be written ({why}): the next start may lack recent changes", err=True)
    start = f"zkv-launch start --on {shlex.quote(on)}" if on else "zkv-launch start"
    if on and run_dir is not None:
        start += f" --run-dir {shlex.quote(str(run_dir))}"
    if unreached:
        text = f"what runs on {', '.join(unreached)} is out of reach: start and stop once more when that is back"
        echo(f"Warning: {text}", err=True)
    if not on and data_dir not in (None, str(resolve_run_dir(run_dir).path / "data")):
        start += f" --data-dir {shlex.quote(str(data_dir))}"
    state = f"is stopped except on {', '.join(unreached)}" if unreached else "is stopped"
    if not_saved := outcome.get("not_saved"):
        reasons = "; ".join(not_saved.values())
        check = f"zkv-admin verify {shlex.quote(str(data_dir))}"
        raise Failure(f"{where} {state}, but data may be lost ({reasons}): see what is left with `{check}`", 3)
    if data_dir is None or (phase == "starting" and not on):
        echo(f"{where} {state}")
    elif on or has_node_data(Path(data_dir)):
        echo(f"{where} {state}; {start} gives it back, with its data")
    else:
        raise Failure(f"{where} {state}, but no data is left in {data_dir}: restore a backup, or use --fresh", 3)


@main.command()
@click.argument("what", metavar="manager|NAME")
@run_dir_option
def restart(what: str, run_dir: Path | None) -> None:
    """Start the manager again, on its port and with its state, or a node that has ended; returns when it listens.

    A manager that runs is ended first. A node comes back with the data on its disk, which is used if no other node has
    them; else the others fill it.
    """
    reply = call_launcher(run_dir, do="restart", name=what, timeout_s=_START_TIMEOUT_S)
    started = reply if what == MANAGER else reply["nodes"][0]
    echo(f"{what} listens on {started['endpoint']} (pid {started['pid']})")


@main.command(
    epilog="""\
Examples:

  zkv-launch kill server3                        a crash
  zkv-launch kill server1 server2 --after 2.5    two in the same instant, in two and a half seconds
  zkv-launch kill server4 --signal STOP          it hangs; --signal CONT lets it go on
  zkv-launch kill manager                        it is started again
"""
)
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option(
    "--signal",
    "signal_name",
    type=click.Choice(["KILL", "TERM", "STOP", "CONT"], case_sensitive=False),
    default="KILL",
    show_default=True,
    help="KILL: a crash. STOP: cut off, as if hung; CONT: back again. TERM: asked to end.",
)
@click.option(
    "--after",
    "after_s",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="Let the launcher do it that much later; the command returns at once.",
)
@yes_option
@run_dir_option
def kill(names: tuple[str, ...], signal_name: str, after_s: float, yes: bool, run_dir: Path | None) -> None:
    """Send a signal to processes of the cluster: server1, server2, ..., manager.

    Several are signalled in the same instant. With KILL it returns when they are dead. On a terminal it asks first, if
    they are so many that keys are lost.
    """
    signal_name, directory = signal_name.upper(), resolve_run_dir(run_dir)
    copies = directory.read().get("replicas")
    nodes = {name for name in names if not name.startswith(MANAGER)}
    if signal_name == "KILL" and copies and len(nodes) >= copies:
        lost = f"It has {counted(copies, 'copy', 'copies')} of each key, so keys may be lost."
        confirm_or_exit(f"Kill {counted(len(nodes), 'node')} of the cluster in {directory}? {lost}", yes=yes)
    try:
        reply = call_launcher(run_dir, do="kill", names=list(dict.fromkeys(names)), signal=signal_name, after_s=after_s)
    except Failure as error:
        if not isinstance(error.__cause__, NoAnswer):
            raise
        raise Failure(f"{error}, so some of {', '.join(names)} may be signalled: see `zkv-launch status`", 3) from None
    for name, pid in reply["pids"].items():
        when = f"will be sent SIG{signal_name} in {after_s:g} s" if after_s else f"was sent SIG{signal_name}"
        echo(f"{name} (pid {pid or 'none yet'}) of the cluster in {directory} {when}")


if __name__ == "__main__":
    main()
