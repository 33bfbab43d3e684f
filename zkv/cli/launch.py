"""`zkv-launch`: starts and controls a cluster of processes, on this machine or on others."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from zkv import __version__
from zkv.cli.machines import check_options, machine_options, memory_of, remote_of
from zkv.cli.options import (
    EXIT_INTERRUPTED,
    Commands,
    Failure,
    Size,
    ask_first,
    chosen,
    held_by,
    setting_options,
    was_given,
    yes_option,
)
from zkv.cli.render import counted
from zkv.core.settings import DEFAULT_MANAGER, SECRET_ENV, ClusterSettings, split_endpoint
from zkv.errors import SettingError
from zkv.local.plan import MANAGER, Autoscale, LaunchError, Plan, Remote, nodes_of_shard_map, web_flags
from zkv.local.rundir import RunDir, shown
from zkv.net.found import usual_run_dir

_QUEUE_S: Final = 86_400.0
"""How long `add` waits for a machine."""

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


def _run_dir_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--run-dir",
        type=click.Path(file_okay=False, path_type=Path),
        default=None,
        envvar="ZKV_RUN_DIR",
        show_envvar=True,
        metavar="DIR",
        help="The cluster's run directory.  [default: ~/.zkv/default]",
    )(command)


def _directory(run_dir: Path | None) -> RunDir:
    return RunDir(run_dir or Path(usual_run_dir()))


def _secret_of(run_dir: Path | None) -> str:
    return str(_directory(run_dir).read().get("secret", ""))


def _ask(run_dir: Path | None, *, until_gone: bool = False, timeout_s: float = 15.0, **request: Any) -> dict[str, Any]:
    from zkv.local.control import call

    try:
        return call(_directory(run_dir), request, until_gone=until_gone, timeout_s=timeout_s)
    except LaunchError as error:
        raise Failure(str(error), error.exit_status) from None


@click.group(cls=Commands, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="zkv-launch")
def main() -> None:
    """Start, watch, disturb and stop a cluster of processes, on this machine or on others."""


@main.command(
    epilog="""\
It starts a manager on --port, and server1 ... serverN on ports that the system chooses. It is ready when all
nodes have joined and every shard is served. The data is kept in the run directory: after zkv-launch stop, or
whatever ends the processes, the next start has it again. With --fresh it begins empty.

A manager that dies is started again on its port
with its state. When a node dies the others take over, and make new copies of what it held; with --respawn a
new node takes its name and its place. A node that was drained, or asked to end, stays away.

Examples:

  zkv-launch start --nodes 7 --rep 3 --detach --respawn
  zkv-launch start --nodes 6 --rep 3 --zones rack1,rack2,rack3      no two copies of a key in one rack
  zkv-launch start --nodes 3 --rep 2 --autoscale 3:8                nodes come and go with the load
  zkv-launch start --shard-map launch/shardmaps/three.json          the file says who holds what
  zkv-launch start --web --allow-faults                             see it, and kill nodes by a click
  zkv-launch start --secure                                         closed to other users of this machine
  zkv-launch start --on-loss reset --loss-grace 5                   for a cache
  zkv-launch start --memory-limit 256MiB --eviction lru             each node makes room by itself
  zkv-launch start --memory-limit 256MiB --overflow disk            values beyond it are on the disk only
  zkv-launch start --on ssh:hosts --detach                          a node on each host of that file
  zkv-launch start --on slurm --nodes 12 --cpus 2 --mem 8G --time 2:00:00 --detach
  zkv-launch start --on allocation --detach                         in a script of sbatch

On other machines a cluster is always closed by a secret, has three managers, and replaces nodes that die.

Ctrl-C, `zkv-launch stop` and even SIGKILL of the launcher end all of it. Only over ssh a cluster outlives a
launcher that is killed, and the next start takes it up.
"""
)
@click.option(
    "--nodes",
    type=int,
    default=None,
    envvar="ZKV_NODES",
    show_envvar=True,
    metavar="N",
    help="Number of storage nodes.  [default: 5, one for each host, or as --shard-map says]",
)
@click.option(
    "--rep",
    "--replicas",
    "replicas",
    type=int,
    default=None,
    envvar="ZKV_REPLICAS",
    show_envvar=True,
    metavar="K",
    help="Copies of each key, at most N. With K copies, K - 1 nodes may die at once.  [default: 3, or as --shard-map "
    "says]",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=split_endpoint(DEFAULT_MANAGER)[1],
    show_default=True,
    envvar="ZKV_PORT",
    show_envvar=True,
    help="The manager's port; 0 takes any free one.",
)
@click.option("--detach", is_flag=True, help="Go to the background; return when the cluster is ready.")
@click.option("--no-manager-restart", is_flag=True, help="Leave a manager that dies dead.")
@click.option("--respawn", is_flag=True, help="Replace a node that dies by a new one under its name.")
@click.option(
    "--zones",
    default="",
    metavar="A,B,...",
    envvar="ZKV_ZONES",
    show_envvar=True,
    help="What fails together: given to the nodes in turn. Copies of a key are kept in different zones.",
)
@click.option(
    "--weights",
    default="",
    metavar="W,...",
    envvar="ZKV_WEIGHTS",
    show_envvar=True,
    help="Given to the nodes in turn: one of weight 2 is given twice the share of one of weight 1.",
)
@click.option(
    "--autoscale",
    metavar="MIN:MAX",
    envvar="ZKV_AUTOSCALE",
    show_envvar=True,
    help="Add and drain nodes as `zkv-admin advise` says, within these numbers of nodes.",
)
@click.option(
    "--autoscale-hold",
    "hold_s",
    type=click.FloatRange(min=0),
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    envvar="ZKV_AUTOSCALE_HOLD",
    show_envvar=True,
    help="How long the same advice must last before it is followed.",
)
@click.option(
    "--autoscale-cooldown",
    "cooldown_s",
    type=click.FloatRange(min=0),
    default=30.0,
    show_default=True,
    metavar="SECONDS",
    envvar="ZKV_AUTOSCALE_COOLDOWN",
    show_envvar=True,
    help="The pause after each such change.",
)
@click.option(
    "--shard-map",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    envvar="ZKV_SHARD_MAP",
    show_envvar=True,
    help="JSON file that says which nodes hold which shard, watched while the cluster runs.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False),
    metavar="DIR",
    envvar="ZKV_DATA_DIR",
    show_envvar=True,
    help="Where the data is kept when the cluster ends.  [default: data in the run directory; over ssh "
    "~/.zkv/clusters on each host; on Slurm nowhere]",
)
@click.option(
    "--durability",
    type=click.Choice(("process", "disk", "none")),
    default="process",
    show_default=True,
    envvar="ZKV_DURABILITY",
    show_envvar=True,
    help="What an acknowledged write survives. process: the end of all processes, and a second later a power cut. "
    "disk: a power cut of everything at once. none: it is in memory only.",
)
@click.option(
    "--secure/--no-secure",
    default=None,
    help="Encrypt all connections, and let in only those who have the cluster's secret, which is made for it.  "
    "[default: as the last cluster in its data directory; without one, not]",
)
@click.option(
    "--secret", metavar="FILE", envvar=SECRET_ENV, show_envvar=True, help="The same with a secret that you have made."
)
@click.option("--fresh", is_flag=True, help="Begin anew, and delete the data of an earlier cluster.")
@click.option("--web", is_flag=True, help="Also start zkv-web: a live page of the cluster, and its metrics.")
@click.option("--allow-changes", is_flag=True, help="The same, and the page may edit keys.")
@click.option("--allow-faults", is_flag=True, help="The same, and the page may kill, pause, add and drain nodes.")
@machine_options
@_run_dir_option
@setting_options(ClusterSettings, skip=("nodes", "replicas"))
@click.pass_context
def start(
    context: click.Context,
    /,
    nodes: int | None,
    replicas: int | None,
    port: int,
    detach: bool,
    no_manager_restart: bool,
    respawn: bool,
    zones: str,
    weights: str,
    autoscale: str | None,
    hold_s: float,
    cooldown_s: float,
    shard_map: str | None,
    data_dir: str | None,
    durability: str,
    secure: bool | None,
    secret: str | None,
    fresh: bool,
    web: bool,
    allow_changes: bool,
    allow_faults: bool,
    run_dir: Path | None,
    **settings: Any,
) -> None:
    """Start a manager and N storage nodes."""
    from zkv.local.keeping import as_before, left_in

    given = {name: value for name, value in chosen(ClusterSettings, settings).items() if was_given(context, name)}
    if shard_map is not None:
        shard_map, nodes, replicas = nodes_of_shard_map(shard_map, nodes, replicas)
    kept = None if durability == "none" else str(Path(data_dir or _directory(run_dir).path / "data").absolute())
    check_options(settings)
    remote = None
    lasting = _directory(run_dir).read().get("on") or ""
    if lasting.startswith("ssh:") and not (settings["on"] or "").startswith("ssh:"):
        raise Failure(f"the cluster in {_directory(run_dir)} still runs --on {lasting}: name another --run-dir", 2)
    if on := settings["on"]:
        if secure is False or shard_map or no_manager_restart:
            raise click.UsageError("--no-secure, --shard-map and --no-manager-restart are for one machine only")
        kept = str(_directory(run_dir).path / ("ssh" if on.startswith("ssh:") else "slurm"))
        said = durability if was_given(context, "durability") else None
        remote, size, fresh = _elsewhere(settings, kept, data_dir, said, fresh=fresh)
        nodes, secure, respawn = size if nodes is None else nodes, True, True
        port = port if on.startswith("ssh:") or was_given(context, "port") else 0  # others share Slurm's machines
        given = memory_of(settings["mem"]) | given
    former = left_in(kept or data_dir or str(_directory(run_dir).path / "data"))
    left = None if fresh or kept is None else former
    shape = as_before(
        left or {name: value for name, value in (former or {}).items() if name in ("secure", "secret")},
        given,
        nodes=nodes,
        replicas=replicas,
        secure=secure,
        secret=secret,
        durability=durability if durability != "none" and was_given(context, "durability") else None,
        zones=tuple(zones.split(",")) if zones else None,
        weights=_weights(weights) or None,
    )
    plan = Plan(
        run_dir=str(_directory(run_dir).path),
        **shape,
        port=port,
        manager_restart=not no_manager_restart,
        respawn=respawn,
        autoscale=Autoscale.parse(autoscale, hold_s, cooldown_s) if autoscale is not None else None,
        shard_map=shard_map,
        data_dir=kept,
        fresh=fresh,
        remote=remote,
        web=web_flags(web, allow_changes, allow_faults),
    )
    try:
        if detach:
            from zkv.local.background import start_in_background

            _announce(plan, start_in_background(plan, click.echo).status, detached=True, goes_on=left is not None)
        else:
            from zkv.local.supervisor import supervisor_of

            def ready(status: dict[str, Any]) -> None:
                _announce(plan, status, detached=False, goes_on=left is not None)

            supervisor_of(plan, on_ready=ready, say=click.echo).run()
    except LaunchError as error:
        raise Failure(str(error), error.exit_status) from None


def _elsewhere(
    given: dict[str, Any], kept: str, data_dir: str | None, durability: str | None, *, fresh: bool
) -> tuple[Remote, int | None, bool]:
    """How to run on other machines; on how many, if that is not as before; and whether the cluster begins anew."""
    from zkv.local.keeping import PLACES_FILE, PLAN_FILE, left_in
    from zkv.remote.engines import engine_of
    from zkv.remote.places import Places

    places = Places.read(Path(kept))
    if places is None and not fresh and Path(kept, PLAN_FILE).exists():
        raise SettingError(f"{kept}/{PLACES_FILE} said where the data is, and is gone: restore it, or say --fresh")
    if places is None or not places.hosts or not (places.remote.directory or places.remote.on.startswith("ssh:")):
        fresh = True  # none has run, or it has left nothing
    remote = remote_of(given, data_dir, durability, places.remote if places and not fresh else None)
    size = engine_of(remote).size()
    return remote, size if fresh or left_in(kept) is None else None, fresh


_LACKS_DATA: Final = "But some shards are not served: their data is missing. `zkv-admin status` says what to do."


def _announce(plan: Plan, status: dict[str, Any], *, detached: bool, goes_on: bool) -> None:
    directory = RunDir(Path(plan.run_dir))
    manager = status["manager"]["endpoint"]
    # What other commands need to find this cluster, if they would choose another by default.
    exports = []
    if directory.path != _directory(None).path:
        exports.append(f"  export ZKV_RUN_DIR={shlex.quote(str(directory.path))}")
    if os.environ.get("ZKV_MANAGER", manager) != manager:
        exports.append(f"  export ZKV_MANAGER={manager}")
    copies = f"with {counted(plan.replicas, 'copy', 'copies')} of each key"
    if plan.shard_map is not None:
        copies = f"with its shards where {plan.shard_map} says"
    lines = [
        f"A cluster of {counted(plan.nodes, 'node')} {copies} is ready.",
        *([_LACKS_DATA] if "lacks_data" in status else []),
        *(f"Warning: {name}: {why}" for name, why in status.get("warnings", {}).items()),
        "",
        _table(status, with_state=False),
        "",
        *exports,
        "  zkv-client put key1 value1",
        "  zkv-client get key1",
        "  zkv-admin status",
        "  zkv-launch stop" + ("" if detached else "   (or Ctrl-C here)"),
        "",
        f"Logs are in {directory}." + _fate(plan, goes_on=goes_on and "lacks_data" not in status),
    ]
    if plan.remote is not None:
        kept = f"stays in {status['data']} on its machine" if status["data"] else "is in memory, and ends with it"
        lines[-1] = f"Logs are in {directory}.\nWhat a node stores {kept}."
        lines += ["Clients on other machines need this, and that file (`zkv-launch env` says it again):", ""]
        lines += [f"  {line}" for line in _exports(manager, status["client_secret"])]
    elif plan.secure:
        lines.append(f"It is closed by {shown(Path(plan.secret_file))}, which your own commands and programs find.")
        lines.append("For others: zkv-admin secret client FILE")
    if plan.remote is None and any(directory.path.glob("s*/plan.json")):
        lines.append("This is not the cluster that ran on other machines from here: that one needs --on again.")
    try:
        click.echo("\n".join(lines))
    except OSError:
        pass  # nobody reads the output; the cluster runs all the same


def _exports(manager: str, secret: str) -> list[str]:
    named = {"ZKV_MANAGER": manager, SECRET_ENV: secret}
    return [f"export {name}={shlex.quote(value)}" for name, value in named.items() if value]


def _fate(plan: Plan, *, goes_on: bool) -> str:
    """What becomes of the data."""
    from zkv.local.keeping import left_in

    if plan.data_dir is None:
        before = Path(plan.run_dir, "data")
        return f"\nIt does not use the data in {shown(before)}, which stays." if left_in(str(before)) else ""
    had = "It has the data of the last time. " if goes_on else ""
    return f"\n{had}What you store stays in {shown(Path(plan.data_dir))} for the next start."


def _weights(text: str) -> tuple[float, ...]:
    try:
        return tuple(float(word) for word in text.split(",")) if text else ()
    except ValueError:
        raise SettingError(f"weights is {text!r}, it must be numbers: 1,1,2") from None


def _table(status: dict[str, Any], *, with_state: bool) -> str:
    from zkv.cli.render import table

    rows = [*status.get("managers", [{"name": MANAGER, **status["manager"]}]), *status["nodes"]]
    rows = [{"state": "up" if row["up"] else "dead"} | row for row in rows]
    where = [name for name in ("host", "job") if any(row.get(name) for row in rows)]
    head = ("name", *where, "pid", *["state"] * with_state, "endpoint")
    page = f"\n\nSee it live: {status['web']['address']}" if "web" in status else ""
    return table(head, [tuple(str(row[name] or "-") for name in head) for row in rows]) + page


@main.command(
    epilog="""\
Examples:

  zkv-launch status
  zkv-launch status --json | jq -r '.nodes[] | select(.up) | .pid'
"""
)
@click.option("--json", "json_", is_flag=True, help="Print JSON.")
@_run_dir_option
def status(json_: bool, run_dir: Path | None) -> None:
    """Print the processes: names, pids, states, endpoints.

    States: up; dead; respawning (dead, about to be replaced); left (drained, or asked to end). On other machines also:
    waiting (for its machine); unreachable (it may still run).

    This is about processes. What the cluster itself says (health, who serves what): zkv-admin status.
    """
    answer = _ask(run_dir, do="status")
    if json_:
        import json

        click.echo(json.dumps(answer["status"]))
        return
    if answer["phase"] != "running":
        click.echo(f"The cluster is {answer['phase']}.\n")
    click.echo(_table(answer["status"], with_state=True))


@main.command(epilog='Example:\n\n  (eval "$(zkv-launch env)"; srun python train.py)\n')
@_run_dir_option
def env(run_dir: Path | None) -> None:
    """Print the variables by which clients find the cluster, as commands for a shell."""
    found = _ask(run_dir, do="status")["status"]
    if not found["manager"]["endpoint"]:
        raise Failure("the cluster still waits for its machines", 3)
    click.echo("\n".join(_exports(found["manager"]["endpoint"], found.get("client_secret") or _secret_of(run_dir))))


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
@_run_dir_option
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
    wish: dict[str, Any] = {"zone": zone, "weight": weight, "memory_limit_bytes": memory_limit}
    if _directory(run_dir).read().get("on"):
        wish["timeout_s"] = _QUEUE_S
        if not json_:
            click.echo("asking for machines; that goes on after Ctrl-C, as `zkv-launch status` shows")
    answer = _ask(run_dir, do="add", count=count or count_ or 1, **wish)
    nodes = answer["nodes"]
    if not json_:
        for node in nodes:
            click.echo(f"{node['name']} listens on {node['endpoint']} (pid {node['pid']})")
    if wait:
        health = _await_rest(run_dir, [node["name"] for node in nodes], quiet=json_)
        if not json_:
            click.echo(f"Everything is where it should be; the cluster is {health}.")
    if json_:
        from zkv.cli.render import as_json

        click.echo(as_json({"nodes": nodes}))


def _await_rest(run_dir: Path | None, names: list[str], *, quiet: bool) -> str:
    """Wait until the nodes called `names` have their share; returns the health of the cluster."""
    from contextlib import nullcontext

    from zkv.cli.clusterview import shares
    from zkv.cli.live import progress
    from zkv.net.admin import AdminLink
    from zkv.net.waiting import settling

    manager = _ask(run_dir, do="status")["status"]["manager"]["endpoint"]
    label = f"{', '.join(names)} given {'its' if len(names) == 1 else 'their'} share"
    bar = nullcontext(lambda done, total: None) if quiet else progress(label, "copies")
    health, total = "", 0
    try:
        with AdminLink(manager, timeout_s=30.0, secret=_secret_of(run_dir)) as link, bar as show:
            for status in settling(link, lambda: _ask(run_dir, do="status")["status"]["nodes"]):
                share = {} if status["layout"] else shares(status)
                held = {node["name"]: node["primaries"] + node["backups"] for node in status["nodes"]}
                total = round(sum(share.get(name, 0) for name in names))
                if total:
                    show(min(total, sum(held.get(name, 0) for name in names)), total)
                health = status["health"]
            if total:
                show(total, total)  # zones may allow fewer copies than the weights say
    except KeyboardInterrupt:
        click.echo("\nThe nodes are there, and are given their share without being waited for.", err=True)
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    return health


@main.command()
@yes_option
@_run_dir_option
def stop(yes: bool, run_dir: Path | None) -> None:
    """End all processes of the cluster; returns when none is left. The next start has its data again.

    If it was started with --durability none its data is gone then: on a terminal it asks first, if there are any keys.
    """
    where = f"the cluster in {_directory(run_dir)}"
    data_dir, on = map(_directory(run_dir).read().get, ("data_dir", "on"))
    if on and not _ask(run_dir, do="status")["status"]["data"]:
        data_dir = None
    if not yes and data_dir is None and sys.stdin.isatty():
        answer = _ask(run_dir, do="status")
        if answer["phase"] == "running" and (
            held := held_by(answer["status"]["manager"]["endpoint"], _secret_of(run_dir))
        ):
            ask_first(f"Stop {where}, which holds {held}?", yes=yes)
    unreached = _ask(run_dir, do="stop", until_gone=True).get("unreached")
    start = f"zkv-launch start --on {shlex.quote(on)}" if on else "zkv-launch start"
    if on and run_dir is not None:
        start += f" --run-dir {shlex.quote(str(run_dir))}"
    if unreached:
        text = f"what runs on {', '.join(unreached)} is out of reach: start and stop once more when that is back"
        click.echo(f"Warning: {text}", err=True)
    if not on and data_dir not in (None, str(_directory(run_dir).path / "data")):
        start += f" --data-dir {shlex.quote(str(data_dir))}"
    click.echo(f"{where} is stopped" + ("" if data_dir is None else f"; {start} gives it back, with its data"))


@main.command()
@click.argument("what", metavar="manager|NAME")
@_run_dir_option
def restart(what: str, run_dir: Path | None) -> None:
    """Start the manager again, on its port and with its state, or a node that has ended; returns when it listens.

    A manager that runs is ended first. A node comes back with the data on its disk, which is used if no other node has
    them; else the others fill it.
    """
    answer = _ask(run_dir, do="restart", name=what)
    started = answer if what == MANAGER else answer["nodes"][0]
    click.echo(f"{what} listens on {started['endpoint']} (pid {started['pid']})")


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
@_run_dir_option
def kill(names: tuple[str, ...], signal_name: str, after_s: float, yes: bool, run_dir: Path | None) -> None:
    """Send a signal to processes of the cluster: server1, server2, ..., manager.

    Several are signalled in the same instant. With KILL it returns when they are dead. On a terminal it asks first, if
    they are so many that keys are lost.
    """
    signal_name, directory = signal_name.upper(), _directory(run_dir)
    copies = directory.read().get("replicas")
    nodes = {name for name in names if not name.startswith(MANAGER)}
    if signal_name == "KILL" and copies and len(nodes) >= copies:
        lost = f"It has {counted(copies, 'copy', 'copies')} of each key, so keys may be lost."
        ask_first(f"Kill {counted(len(nodes), 'node')} of the cluster in {directory}? {lost}", yes=yes)
    answer = _ask(run_dir, do="kill", names=list(dict.fromkeys(names)), signal=signal_name, after_s=after_s)
    for name, pid in answer["pids"].items():
        when = f"will be sent SIG{signal_name} in {after_s:g} s" if after_s else f"was sent SIG{signal_name}"
        click.echo(f"{name} (pid {pid or 'none yet'}) of the cluster in {directory} {when}")


if __name__ == "__main__":
    main()
