"""`zkv launch`: start and control the processes of a cluster, on this machine or on others."""

from __future__ import annotations

import shlex
import sys
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, Final

import click

from zkv import __version__
from zkv.cli.commands.env import env
from zkv.cli.commands.start import start
from zkv.cli.commands.upgrade import upgrade
from zkv.cli.common.launcher_context import (
    call_launcher,
    launcher_secret,
    link_to_manager,
    process_table,
    resolve_run_dir,
    run_dir_option,
)
from zkv.cli.common.options import (
    EXIT_INTERRUPTED,
    CommandFailure,
    CommandGroup,
    Size,
    confirm_or_exit,
    describe_key_count,
    yes_option,
)
from zkv.cli.common.output import echo
from zkv.cli.common.times import Time
from zkv.errors import LaunchError, NoAnswer, ZkvError
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.spec import MANAGER
from zkv.runtime.client.discovery import default_run_dir
from zkv.text.render import as_json, counted

_QUEUE_TIMEOUT_S: Final = 86_400.0
"""How long `add` waits for a machine."""
_START_TIMEOUT_S: Final = 600.0
"""How long `add` and `restart` wait for a node to listen, which includes the replay of its WAL."""
_STOP_TIMEOUT_S: Final = 60.0

EPILOG = """\
Examples:

  zkv start --nodes 5 --rep 3                    run a cluster in this terminal, until Ctrl-C
  zkv start --nodes 5 --rep 3 --detach           run it in the background, until zkv stop
  zkv start --on ssh:hosts --detach              run it on the hosts listed in a file
  zkv launch status                              list the processes
  zkv launch kill server3                        send SIGKILL to a node, to test failover
  zkv launch kill server1 server2 --after 2.5    kill two nodes simultaneously, in 2.5 seconds
  zkv launch add --wait                          add a node and wait for the rebalance
  zkv admin drain server3                        remove a node
  zkv start --run-dir /tmp/two --port 0          start a second cluster

Each cluster has a run directory that holds cluster.json and the logs (manager.log, server1.log, ..., launcher.log).
--run-dir selects the cluster, and defaults to ~/.zkv/default. ZKV_RUN_DIR selects it for all zkv commands, and for
Client() in Python.

Exit status: 0 success; 2 usage error or conflict (the port or the run directory is in use); 3 no cluster is
running, or the cluster could not be started.
"""


class _StartByDefault(CommandGroup):
    """A group that runs `start` if its arguments begin with an option that is not the group's own."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        own = {flag for option in self.get_params(ctx) for flag in option.opts}
        if args and args[0].startswith("--") and args[0] not in {"--", *own}:
            args = ["start", *args]
        return super().parse_args(ctx, args)


@click.group(cls=_StartByDefault, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="zkv-launch")
def main() -> None:
    """Start, inspect, scale and stop the processes of a cluster, on this machine or on others.

    Options without a command, as in `zkv launch --nodes 5 --rep 3`, mean `start`.
    """


main.add_command(start)
main.add_command(upgrade)
main.add_command(env)


@main.command(
    epilog="""\
Examples:

  zkv launch status
  zkv launch status --json | jq -r '.nodes[] | select(.up) | .pid'
"""
)
@click.option("--json", "json_", is_flag=True, help="Print JSON.")
@run_dir_option
def status(json_: bool, run_dir: Path | None) -> None:
    """List the processes with their pids, states and endpoints.

    States: up; dead; respawning (dead and about to be replaced); left (drained, or stopped with SIGTERM). On other
    machines also: waiting (for a machine); unreachable (may still be running).

    For the cluster's health and shards, use `zkv status`.
    """
    reply = call_launcher(run_dir, do="status")
    if json_:
        echo(as_json(reply["status"]))
        return
    if reply["phase"] != "running":
        echo(f"The cluster is {reply['phase']}.\n")
    echo(process_table(reply["status"], with_state=True))


@main.command(
    epilog="""\
New nodes are named with the next free numbers. They join the cluster and receive their share of the shards while it
keeps serving; with --shard-map, they receive the shards that the file assigns. `zkv admin drain` removes a node.

Joint shards are spread once there are more nodes than replicas, and transactions then cost more. A drain gathers them
again.

Examples:

  zkv launch add                         add one node, without waiting for the rebalance
  zkv launch add 3 --wait                add three, and wait until each has its share
  zkv launch add --zone rack4 --weight 2
  zkv launch add --memory-limit 2GiB     add a node with its own memory limit
"""
)
@click.argument("count", type=click.IntRange(min=1), required=False, metavar="[N]")
@click.option(
    "--count",
    "count_",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of nodes to start, instead of the argument N.  [default: 1]",
)
@click.option(
    "--zone",
    default="",
    metavar="ZONE",
    help="The node's zone.  [default: the zone in the cluster's --zones that has the fewest nodes]",
)
@click.option(
    "--weight", type=float, metavar="W", help="The node's weight.  [default: from the cluster's --weights, or 1]"
)
@click.option(
    "--memory-limit",
    type=Size(),
    metavar="SIZE",
    help="The node's memory limit, such as 2GiB.  [default: as given to start]",
)
@click.option("--wait", is_flag=True, help="Wait until the rebalance has finished; exit with 3 if it cannot.")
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
    """Start N more nodes."""
    from zkv.runtime.client.admin_waits import check_rebalanced

    if count is not None and count_ is not None:
        raise click.UsageError("pass either N or --count N, not both")
    request: dict[str, Any] = {
        "zone": zone,
        "weight": weight,
        "memory_limit_bytes": memory_limit,
        "timeout_s": _START_TIMEOUT_S,
    }
    if resolve_run_dir(run_dir).read().get("on"):
        request["timeout_s"] = _QUEUE_TIMEOUT_S
        if not json_:
            echo("requesting machines; the request continues after Ctrl-C, and `zkv launch status` shows it")
    try:
        reply = call_launcher(run_dir, do="add", count=count or count_ or 1, **request)
    except CommandFailure as error:
        if json_ and isinstance(error.__cause__, LaunchError) and error.__cause__.nodes:
            _print_nodes(error.__cause__.nodes)
        raise
    nodes = reply["nodes"]
    names = [node["name"] for node in nodes]
    if not json_:
        for node in nodes:
            echo(f"{node['name']} listens on {node['endpoint']} (pid {node['pid']})")
    if reply.get("spreads"):
        echo(
            "The shards will be spread over all nodes, so a transaction will take several rounds of messages instead "
            "of one. They gather again after a drain, or if `zkv admin set --replicas` puts a replica on each node.",
            err=json_,
        )
    if reply["note"]:
        echo(f"Warning: {reply['note']}.", err=True)
    try:
        if wait:
            settled = _wait_for_rebalance(run_dir, names, quiet=json_)
            check_rebalanced(settled, names)
            if not json_:
                echo(f"The rebalance has finished; the cluster is {settled['health']}.")
    except (ZkvError, CommandFailure) as error:
        raise CommandFailure(
            f"added {', '.join(names)}, but could not wait for the rebalancing ({error}): do not repeat the command, "
            "and check `zkv status`",
            3,
        ) from None
    finally:
        if json_:
            _print_nodes(nodes)


def _print_nodes(nodes: list[dict[str, Any]]) -> None:
    echo(as_json({"nodes": nodes}))


def _wait_for_rebalance(run_dir: Path | None, names: list[str], *, quiet: bool) -> dict[str, Any]:
    """Show how the nodes `names` receive their share of the shards, and return the status once nothing moves."""
    from zkv.cli.common.live import progress
    from zkv.runtime.client.admin_waits import poll_until_settled
    from zkv.text.cluster import target_copies

    def launched() -> Any:
        return call_launcher(run_dir, do="status", timeout_s=_START_TIMEOUT_S)["status"]

    manager = launched()["manager"]["endpoint"]
    label = f"adding {', '.join(names)}"
    bar = nullcontext(lambda done, total: None) if quiet else progress(label, "replicas")
    total = 0
    try:
        with link_to_manager(run_dir, manager) as link, bar as show:
            for status in poll_until_settled(link, lambda: launched()["nodes"]):
                share = {} if status["layout"] else target_copies(status)
                held = {node["name"]: node["primaries"] + node["backups"] for node in status["nodes"]}
                total = round(sum(share.get(name, 0) for name in names))
                if total:
                    show(min(total, sum(held.get(name, 0) for name in names)), total)
            if total:
                show(total, total)  # zone constraints may allow fewer replicas than the weights suggest
    except KeyboardInterrupt:
        echo("\nThe nodes have been added, and the rebalance continues in the background.", err=True)
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    return status


@main.command()
@yes_option
@run_dir_option
def stop(yes: bool, run_dir: Path | None) -> None:
    """Stop all processes of the cluster and wait for them to exit.

    The data is kept for the next start. With --durability none it is lost, so on a terminal the command asks for
    confirmation if the cluster has keys. The exit status is 3 if a node could not save its data, or may still
    be running on a host that ssh could not reach.
    """
    from zkv.launcher.files.data_check import has_node_data

    where = f"the cluster in {resolve_run_dir(run_dir)}"
    record = resolve_run_dir(run_dir).read()
    data_dir, on, phase = map(record.get, ("data_dir", "on", "phase"))
    start = _restart_command(resolve_run_dir(run_dir), record)
    if on and not call_launcher(run_dir, do="status")["status"]["data"]:
        data_dir = None
    if not yes and data_dir is None and sys.stdin.isatty():
        reply = call_launcher(run_dir, do="status")
        if reply["phase"] == "running":
            held = describe_key_count(reply["status"]["manager"]["endpoint"], launcher_secret(run_dir))
            if held:
                confirm_or_exit(f"Stop {where}, which holds {held}?", yes=yes)
    outcome = call_launcher(run_dir, do="stop", until_gone=True, timeout_s=_STOP_TIMEOUT_S)
    unreached = outcome.get("unreached")
    if outcome.get("killed"):
        echo(f"Warning: killed because they did not exit in time: {', '.join(outcome['killed'])}", err=True)
    for file, why in outcome.get("unsaved", {}).items():
        echo(f"Warning: {file} could not be written ({why}): the next start may lack recent changes", err=True)
    if unreached:
        text = f"could not reach {', '.join(unreached)}: start and stop the cluster again when that is possible"
        echo(f"Warning: {text}", err=True)
    state = f"is stopped except on {', '.join(unreached)}" if unreached else "is stopped"
    not_saved = outcome.get("not_saved")
    if not_saved:
        reasons = "; ".join(not_saved.values())
        check = f"zkv admin verify {shlex.quote(str(data_dir))}"
        raise CommandFailure(
            f"{where} {state}, but not every node has saved its data ({reasons}): run `{check}`. If every shard has "
            "a complete replica, nothing is lost, and it is enough to free space on the disk or repair it, and to "
            f"run `{start}`. Otherwise data may be lost",
            3,
        )
    if outcome.get("incomplete"):
        raise CommandFailure(f"{where} {state}, where its nodes may still be running", 3)
    if data_dir is None or (phase == "starting" and not on):
        echo(f"{where} {state}")
    elif on or has_node_data(Path(data_dir)):
        echo(f"{where} {state}; `{start}` restarts it with its data")
    else:
        raise CommandFailure(f"{where} {state}, but no data is left in {data_dir}: restore a backup, or use --fresh", 3)


def _restart_command(run_dir: RunDir, record: dict[str, Any]) -> str:
    """Return the command that starts a cluster again as it was started. `record` is its `cluster.json`."""
    words = ["zkv", "start"]
    if record.get("on"):
        words += ["--on", record["on"]]
    if run_dir.path != Path(default_run_dir()):
        words += ["--run-dir", str(run_dir.path)]
    if not record.get("on") and record.get("data_dir") not in (None, str(run_dir.data)):
        words += ["--data-dir", record["data_dir"]]
    return shlex.join([*words, *record.get("unkept_flags", ())])


@main.command()
@click.argument("what", metavar="manager|NAME")
@run_dir_option
def restart(what: str, run_dir: Path | None) -> None:
    """Restart the manager, or a node that has exited.

    The command returns when the process listens. The manager keeps its port and state; if it is running, it is stopped
    first. A node recovers the data on its disk, and the running nodes send it the keys that have changed since.
    """
    reply = call_launcher(run_dir, do="restart", name=what, timeout_s=_START_TIMEOUT_S)
    started = reply if what == MANAGER else reply["nodes"][0]
    echo(f"{what} listens on {started['endpoint']} (pid {started['pid']})")


@main.command(
    epilog="""\
Examples:

  zkv launch kill server3                        crash a node
  zkv launch kill server1 server2 --after 2.5    crash two nodes simultaneously, in 2.5 seconds
  zkv launch kill server4 --signal STOP          pause a node; --signal CONT resumes it
  zkv launch kill manager                        crash the manager, which the launcher restarts
"""
)
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option(
    "--signal",
    "signal_name",
    type=click.Choice(["KILL", "TERM", "STOP", "CONT"], case_sensitive=False),
    default="KILL",
    show_default=True,
    help="KILL crashes the process, STOP pauses it, CONT resumes it, and TERM shuts it down.",
)
@click.option(
    "--after",
    "after_s",
    type=Time(min=0),
    default=0.0,
    help="Have the launcher send the signal after this delay; the command returns immediately.",
)
@yes_option
@run_dir_option
def kill(names: tuple[str, ...], signal_name: str, after_s: float, yes: bool, run_dir: Path | None) -> None:
    """Send a signal to processes of the cluster.

    Each NAME is a node, such as server1, or manager. All are signalled at the same time. With KILL, the command returns
    when they have exited. On a terminal, it asks for confirmation if killing that many nodes could lose keys.
    """
    signal_name = signal_name.upper()
    directory = resolve_run_dir(run_dir)
    nodes = {name for name in names if not name.startswith(MANAGER)}
    may_ask = signal_name == "KILL" and bool(nodes) and not yes and sys.stdin.isatty()
    copies = _current_replicas(run_dir) if may_ask else None
    if copies and len(nodes) >= copies:
        lost = f"It has {counted(copies, 'replica')} of each key, so keys may be lost."
        confirm_or_exit(f"Kill {counted(len(nodes), 'node')} of the cluster in {directory}? {lost}", yes=yes)
    try:
        reply = call_launcher(run_dir, do="kill", names=list(dict.fromkeys(names)), signal=signal_name, after_s=after_s)
    except CommandFailure as error:
        if not isinstance(error.__cause__, NoAnswer):
            raise
        raise CommandFailure(
            f"{error}; some of {', '.join(names)} may have been signalled: check `zkv launch status`", 3
        ) from None
    for name, pid in reply["pids"].items():
        when = f"will be sent SIG{signal_name} in {after_s:g} s" if after_s else f"was sent SIG{signal_name}"
        echo(f"{name} (pid {pid or 'none yet'}) of the cluster in {directory} {when}")


def _current_replicas(run_dir: Path | None) -> int | None:
    """Return the manager's number of replicas, or else the one with which the cluster was started."""

    record = resolve_run_dir(run_dir).read()
    manager = (record.get("manager") or {}).get("endpoint")
    if manager:
        with suppress(ZkvError), link_to_manager(run_dir, manager, timeout_s=1.0) as link:
            return link.settings().replicas
    replicas: int | None = record.get("replicas")
    return replicas


if __name__ == "__main__":
    main()
