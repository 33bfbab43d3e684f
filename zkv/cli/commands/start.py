"""`zkv start`: build a cluster spec from the options, start the launcher, and print how to use the cluster."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from zkv.cli.commands.remote_options import build_remote, check_options, memory_limit_for, remote_options
from zkv.cli.commands.start_report import print_ready, start_notes
from zkv.cli.common.backup_options import backup_options
from zkv.cli.common.launcher_context import resolve_run_dir, run_dir_option
from zkv.cli.common.options import CommandFailure, UserPath, select_settings, setting_options, was_given
from zkv.cli.common.output import echo, rewritten_output
from zkv.cli.common.server_command import ServerCommand, log_output
from zkv.cli.common.times import Time
from zkv.cli.common.unused_settings import describe_unknown_variables
from zkv.core.backups import DEFAULT_EVERY_S, DEFAULT_KEEP
from zkv.core.durations import exact_duration
from zkv.core.locations import GATEWAY_NAMESPACE
from zkv.core.settings import SECRET_ENV, ClusterSettings
from zkv.errors import LaunchError, SettingError
from zkv.launcher.files.backup_schedule import BackupOptions
from zkv.launcher.files.resume import DEFAULT_PORT, Options
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.fixed_ports import PORT_OPTIONS
from zkv.launcher.ports import parse_bind
from zkv.launcher.spec import HOLD_MODES, RESIZE, WRITES, Autoscale, ClusterSpec, Remote, web_flags
from zkv.runtime.files.places import expand_home
from zkv.runtime.logs.options import LogOptions

BRIEF: Final = """\
Start a cluster: a manager and N storage nodes. The next start resumes it
with its data.

  zkv start --detach

Common options:
  --nodes N            Number of storage nodes.  [default: 3]
  --rep K              Replicas of each key, at most N.  [default: 3]
  --detach             Run in the background, until `zkv stop`.
  --fresh              Delete the stored data and start empty.
  --port PORT          The manager's port; 0 picks a free one.  [default: 5550]
  --bind ADDRESS       Listen beyond loopback, for other machines.
  --run-dir DIR        Directory for data and logs.  [default: ~/.zkv/default]
  --memory-limit SIZE  Memory for the entries of each node, such as 512MiB.
  --backup-dir DIR     Write regular backups into this directory.
  --insecure           Run without a secret, open to all who can connect.
  --web                Also serve a live page and metrics.
  --gateway            Also serve Redis clients.
  --on WHERE           Run on other machines: ssh:FILE, slurm or allocation.
"""


class _StartCommand(ServerCommand):
    def begin_log(self, ctx: click.Context, options: LogOptions) -> None:
        """Pass the options on to `start`. Its own output is a log only in the foreground and in JSON."""
        for name, value in (("log_level", options.level), ("log_format", options.format)):
            ctx.params[name] = value if was_given(ctx, name) else None
        if options.is_json and not ctx.params["detach"]:
            super().begin_log(ctx, options)


def _port_option(flag: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    return click.option(
        flag, type=click.IntRange(0, 65535), metavar="PORT", help=f"{text}  [default: as at the last start, or 0]"
    )


@click.command(
    cls=_StartCommand,
    brief=BRIEF,
    epilog="""\
The command starts a manager on --port, and server1 ... serverN on free ports. The cluster is ready when all nodes
have joined and every shard is served. While nodes replay their WAL, the progress is printed on stderr. If the data
of some shards is missing, the cluster serves the others, and --detach exits with status 3.

Data is stored in the run directory, and the next start recovers it after `zkv stop` or a crash. Options that
are not given keep their values from the last start on this data, except for those that weaken the cluster, such as
--insecure and --durability. Use --fresh to start empty, and --restore to start from a copy or backup. With another
number of --shards, the start first copies all data into a new cluster.

A new cluster on this machine gets one shard if it has no more nodes than replicas and does not autoscale. That is
the fastest layout, but further nodes cannot share its data. Any other new cluster gets 1024 shards.

The cluster has a secret, which authenticates and encrypts all connections. Your own commands and programs on this
machine find it by themselves.

A manager that crashes is restarted with the same port and state. When a node crashes, the other nodes take over its
shards and re-replicate them; with --respawn, a new node replaces it under the same name. A node that was drained or
stopped with SIGTERM is not replaced.

Examples:

  zkv start --nodes 7 --rep 3 --detach --respawn
  zkv start --nodes 6 --rep 3 --zones rack1,rack2,rack3             keep the replicas of a key in different racks
  zkv start --nodes 3 --rep 2 --autoscale 3:8                       add and drain nodes as the load changes
  zkv start --shard-map launch/shardmaps/three.json                 place the shards as the file says
  zkv start --web --allow-faults                                    serve a web page that can inject faults
  zkv start --gateway                                               also serve Redis clients
  zkv start --backup-dir backups --backup-every 1h                  keep the last 24 hourly backups
  zkv start --restore --run-dir copy --port 0                       start from a copy of a run directory
  zkv start --bind 0.0.0.0                                          serve other machines and containers
  zkv start --on-loss reset --loss-grace 5                          recreate lost shards, for a cache
  zkv start --memory-limit 256MiB --eviction lru                    evict keys at the memory limit
  zkv start --memory-limit 256MiB --overflow disk                   spill values to disk at the memory limit
  zkv start --on ssh:hosts --detach                                 run a node on each host in the file
  zkv start --on slurm --nodes 12 --cpus 2 --mem 8G --time 2:00:00 --data-dir ~/zkv-data --detach
  zkv start --on allocation --durability none --detach              run inside an sbatch script

A cluster on other machines always has a secret and three managers, and replaces crashed nodes.

Ctrl-C, `zkv stop` and even SIGKILL of the launcher stop all processes. The exception is a cluster started
over ssh: it keeps running if the launcher is killed, and the next start reattaches to it.
""",
)
@click.option(
    "--nodes",
    type=int,
    default=None,
    envvar="ZKV_NODES",
    show_envvar=True,
    metavar="N",
    help="Number of storage nodes. If the last start had more, the others are drained.  "
    "[default: as at the last start, or 3, or as many as --rep, --zones, --weights, --autoscale or --shard-map need; "
    "with --on, one per host, or 5]",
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
    help=(
        "Replicas of each key, at most N. K replicas survive K - 1 simultaneous node failures.  [default: as last "
        "given, or 3, or N if that is lower, or from --shard-map]"
    ),
)
@click.option(
    "--shards",
    type=int,
    default=None,
    envvar="ZKV_SHARDS",
    show_envvar=True,
    metavar="S",
    help="Number of shards that keys are hashed to. A change needs downtime.  [default: as at the last start, or 1 if "
    "there are no more nodes than replicas, or 1024; always 1024 with --autoscale or --on]",
)
@click.option(
    "--bind",
    metavar="ADDRESS",
    default="",
    envvar="ZKV_BIND",
    show_envvar=True,
    help="The IP address on which the manager, the nodes, the gateway and the web page listen; 0.0.0.0 for all, or :: "
    "with IPv6. The gateway and the page need --insecure beyond loopback. Not kept for the next start.  "
    "[default: loopback]",
)
@click.option(
    "--insecure",
    is_flag=True,
    envvar="ZKV_INSECURE",
    show_envvar=True,
    help="Run without a secret, so that anyone who can connect can read and delete all data. With --secure or "
    "--secret, keep the secret, and allow passwords and tokens in clear text beyond loopback. Not kept for the next "
    "start.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=DEFAULT_PORT,
    show_default=True,
    envvar="ZKV_PORT",
    show_envvar=True,
    help="The manager's port; 0 picks a free port.",
)
@_port_option("--heartbeat-port", "The manager's port for heartbeats; 0 picks a free port.")
@_port_option("--map-port", "The manager's port for shard maps; 0 picks a free port.")
@click.option(
    "--port-range",
    metavar="FIRST-LAST",
    help="Ports of which each node takes the first two that are free; '' allows any.  [default: as at the last start]",
)
@click.option("--detach", is_flag=True, help="Run in the background, and return when the cluster is ready.")
@click.option(
    "--print-logs",
    is_flag=True,
    envvar="ZKV_PRINT_LOGS",
    show_envvar=True,
    help="Also print the logs of all processes on standard output. Not kept for the next start.",
)
@click.option(
    "--manager-restart/--no-manager-restart",
    default=None,
    help="Restart the manager if it crashes.  [default: as at the last start, or yes]",
)
@click.option(
    "--respawn/--no-respawn",
    default=None,
    help="Replace a crashed node with a new one of the same name.  [default: as at the last start, or no]",
)
@click.option(
    "--zones",
    default="",
    metavar="A,B,...",
    envvar="ZKV_ZONES",
    show_envvar=True,
    help="Failure domains, assigned to the nodes round-robin. The replicas of a key are placed in different zones.",
)
@click.option(
    "--weights",
    default="",
    metavar="W,...",
    envvar="ZKV_WEIGHTS",
    show_envvar=True,
    help="Weights, assigned to the nodes round-robin. A node's share of the shards is proportional to its weight.",
)
@click.option(
    "--autoscale",
    metavar="MIN:MAX",
    envvar="ZKV_AUTOSCALE",
    show_envvar=True,
    help="Add and drain nodes as `zkv admin advise` recommends, keeping between MIN and MAX nodes.",
)
@click.option("--no-autoscale", is_flag=True, help="Turn off the --autoscale of the last start.")
@click.option(
    "--autoscale-hold",
    "hold_s",
    type=Time(min=0),
    default=10.0,
    show_default=True,
    envvar="ZKV_AUTOSCALE_HOLD",
    show_envvar=True,
    help="How long the same advice must last before it is followed.",
)
@click.option(
    "--autoscale-cooldown",
    "cooldown_s",
    type=Time(min=0),
    default=30.0,
    show_default=True,
    envvar="ZKV_AUTOSCALE_COOLDOWN",
    show_envvar=True,
    help="Minimum time between two autoscaling changes.",
)
@click.option(
    "--shard-map",
    type=UserPath(dir_okay=False),
    metavar="FILE",
    envvar="ZKV_SHARD_MAP",
    show_envvar=True,
    help="JSON file that assigns shards to nodes. Changes to it are applied while the cluster runs.",
)
@click.option("--no-shard-map", is_flag=True, help="Turn off the --shard-map of the last start.")
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False),
    metavar="DIR",
    envvar="ZKV_DATA_DIR",
    show_envvar=True,
    help=(
        "Directory for persistent data.  [default: as at the last start, or data in the run directory; over ssh, "
        "~/.zkv/clusters on each host; on Slurm, required]"
    ),
)
@click.option(
    "--durability",
    type=click.Choice(("disk", "process", "none")),
    default="disk",
    show_default=True,
    envvar="ZKV_DURABILITY",
    show_envvar=True,
    help=(
        "What acknowledged writes survive. disk: a power failure of all machines at once. process: process crashes; "
        "a power failure can lose the last second. none: data is kept in memory only. Not kept for the next start."
    ),
)
@click.option(
    "--secure/--no-secure",
    default=None,
    help=(
        "Have a secret even with --insecure or in zkv scratch, at this start and the later ones. --no-secure undoes "
        "that, and runs this start without a secret."
    ),
)
@click.option(
    "--secret", metavar="FILE", envvar=SECRET_ENV, show_envvar=True, help="Like --secure, with an existing secret file."
)
@click.option(
    "--no-direct",
    is_flag=True,
    envvar="ZKV_NO_DIRECT",
    show_envvar=True,
    help="Start the nodes without direct connections, which speed up small calls. Not kept for the next start.",
)
@click.option(
    "--fresh",
    is_flag=True,
    help="Delete the data of an earlier cluster and start empty. On this machine, the --data-dir of the last start "
    "is neither used nor deleted unless you give it again.",
)
@click.option("--restore", is_flag=True, help="Start from a copy or backup of a run or data directory.")
@click.option("--web/--no-web", default=None, help="Also start zkv web, which serves a live page and metrics.")
@_port_option("--web-port", "The port of --web; 0 picks a free one, normally 8550.")
@click.option("--allow-changes", is_flag=True, help="Like --web, and allow the page to edit keys.")
@click.option(
    "--allow-faults",
    is_flag=True,
    help="Like --web, and allow the page to kill, pause, partition, add and drain nodes.",
)
@click.option("--gateway/--no-gateway", default=None, help="Also start zkv gateway, which serves Redis clients.")
@click.option(
    "--gateway-port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="Like --gateway, on this port; 0 picks a free one.  [default: 6379 if it is free and --port is not 0]",
)
@click.option(
    "--gateway-namespace",
    metavar="NAME",
    help="Like --gateway, with database 0 in this namespace. '{redis}' keeps all keys in one shard, which makes "
    f"transactions faster.  [default: {GATEWAY_NAMESPACE}]",
)
@click.option(
    "--gateway-hold",
    type=click.Choice(HOLD_MODES),
    help="Like --gateway, with this value for its --hold. With never, Redis clients get errors during an outage "
    "instead of waiting for its end.  [default: always]",
)
@backup_options(default_every=exact_duration(DEFAULT_EVERY_S), default_keep=str(DEFAULT_KEEP))
@click.option("--no-backup", is_flag=True, help="Turn off the --backup-dir of the last start.")
@remote_options
@run_dir_option
@setting_options(ClusterSettings, skip=("nodes", "replicas", "shards"))
@click.pass_context
def start(
    context: click.Context,
    /,
    nodes: int | None,
    replicas: int | None,
    bind: str,
    insecure: bool,
    port: int,
    detach: bool,
    print_logs: bool,
    manager_restart: bool | None,
    respawn: bool | None,
    zones: str,
    weights: str,
    autoscale: str | None,
    no_autoscale: bool,
    hold_s: float,
    cooldown_s: float,
    shard_map: str | None,
    no_shard_map: bool,
    data_dir: str | None,
    durability: str,
    secure: bool | None,
    secret: str | None,
    no_direct: bool,
    fresh: bool,
    restore: bool,
    web: bool | None,
    allow_changes: bool,
    allow_faults: bool,
    gateway: bool | None,
    gateway_port: int | None,
    gateway_namespace: str | None,
    gateway_hold: str | None,
    backup_dir: str | None,
    backup_every: float | None,
    backup_keep: int | None,
    no_backup: bool,
    log_level: str | None,
    log_format: str | None,
    run_dir: Path | None,
    **settings: Any,
) -> None:
    """Start a manager and N storage nodes."""
    from zkv.launcher.files import switch
    from zkv.launcher.files.last_start import LastStart, check_fresh_is_unambiguous, data_dir_to_resume, read_last_start
    from zkv.launcher.files.spec_builder import build_spec
    from zkv.launcher.scratch import is_scratch_cluster

    for line in describe_unknown_variables():
        echo(f"Warning: {line}", err=True)
    given = {
        name: value for name, value in select_settings(ClusterSettings, settings).items() if was_given(context, name)
    }
    for name, is_on, is_off in (
        ("shard-map", shard_map, no_shard_map),
        ("autoscale", autoscale, no_autoscale),
        ("web", allow_changes or allow_faults, web is False),
        ("gateway", gateway_port is not None or gateway_namespace is not None or gateway_hold, gateway is False),
        ("backup", backup_dir or backup_every or backup_keep, no_backup),
    ):
        if is_on and is_off:
            raise click.UsageError(f"--no-{name} conflicts with another option: remove one of them")
    if print_logs and detach:
        raise click.UsageError("--print-logs (ZKV_PRINT_LOGS) cannot be used with --detach: remove one of them")
    default_port = DEFAULT_PORT
    directory = _reachable_run_dir(run_dir)
    check_options(settings)
    remote = None
    running_on = directory.read().get("on") or ""
    if running_on.startswith("ssh:") and not (settings["on"] or "").startswith("ssh:"):
        raise CommandFailure(f"the cluster in {directory} still runs --on {running_on}: use another --run-dir", 2)
    last = LastStart() if data_dir or settings["on"] else read_last_start(directory)
    if last.data_dir:
        switch.recover(Path(last.data_dir))
    # `data_dir` keeps its ~, which with --on means the home directory on each of the other machines.
    expand = os.path.expanduser if settings["on"] else expand_home
    local_dir = str(Path(expand(data_dir or directory.data)).absolute())
    kept = None if durability == "none" else local_dir
    if kept and not data_dir and not fresh:  # outside the run directory, --fresh deletes only what --data-dir names
        kept = data_dir_to_resume(last, directory, restore=restore)
    if kept and not data_dir and fresh:
        check_fresh_is_unambiguous(last, directory)
    on = settings["on"]
    if on:
        is_unsupervised = manager_restart is False or respawn is False
        if secure is False or shard_map or is_unsupervised:
            raise click.UsageError(
                "--no-secure, --shard-map, --no-respawn and --no-manager-restart cannot be used with --on"
            )
        if bind:
            raise click.UsageError("--bind (ZKV_BIND) cannot be used with --on, which chooses each machine's address")
        kept = str(directory.path / ("ssh" if on.startswith("ssh:") else "slurm"))
        remote, size, fresh = _resolve_remote(settings, directory, kept, data_dir, durability, fresh=fresh)
        if remote.state and not insecure:
            from zkv.runtime.manager.stores.etcd import refuse_clear_password

            refuse_clear_password(remote.state)
        nodes = size if nodes is None else nodes
        secure = True
        respawn = True
        default_port = DEFAULT_PORT if on.startswith("ssh:") else 0  # Slurm machines are shared with other users
    times = {"hold_s": hold_s, "cooldown_s": cooldown_s}
    options = Options(
        nodes=nodes,
        replicas=replicas,
        port=port if was_given(context, "port") else None,
        ports={name: settings[name] for name in PORT_OPTIONS if settings[name] is not None},
        manager_restart=manager_restart,
        respawn=respawn,
        autoscale=False if no_autoscale else _parse_autoscale(autoscale, times),
        autoscale_times={name: seconds for name, seconds in times.items() if was_given(context, name)},
        shard_map=False if no_shard_map else shard_map,
        web=False if web is False else web_flags(bool(web), allow_changes, allow_faults),
        gateway=gateway,
        gateway_port=gateway_port,
        gateway_namespace=gateway_namespace,
        gateway_hold=gateway_hold,
        backup=BackupOptions(False if no_backup else backup_dir, backup_every, backup_keep),
        log_level=log_level,
        log_format=log_format,
        zones=zones.split(",") if zones else (),
        weights=_parse_weights(weights),
        durability=durability if durability != "none" and was_given(context, "durability") else None,
        secure=secure,
        secret=secret,
        settings=given,
        fresh=fresh,
        restore=restore,
    )
    built = build_spec(
        options,
        run_dir=str(directory.path),
        data_dir=kept,
        default_port=default_port,
        unused_data_dir=local_dir,
        last_security=last.security(),
        remote=remote,
        memory_settings=partial(memory_limit_for, settings["mem"]) if settings["mem"] else None,
        is_temporary=not on and is_scratch_cluster(directory, kept),
        no_direct=no_direct,
        bind=parse_bind(bind),
        insecure=insecure,
        unkept_flags=_unkept_flags(context),
    )
    spec = built.spec
    if not on and not data_dir and kept and not (fresh or restore or built.previous):
        _check_no_remote_data(directory)
    notes = start_notes(built, options, last, has_data_dir=bool(data_dir))

    def ready(status: dict[str, Any]) -> None:
        print_ready(spec, status, notes, detached=detach, has_old_data=built.previous is not None)

    show_progress = partial(echo, err=True)
    try:
        if spec.logs.is_json and not detach:  # the format or the level may be that of the last start
            log_output(context, spec.logs)
        # ZKV_SHARDS may be meant for new clusters, so only the flag asks for a change.
        is_asked = context.get_parameter_source("shards") is ParameterSource.COMMANDLINE
        if is_asked and built.previous and built.has_other_shards:
            from zkv.cli.common.signals import exit_on_signal
            from zkv.launcher.resharding.change import change_shards

            with exit_on_signal():
                change_shards(spec, built.previous, show_progress)
        if detach:
            from zkv.launcher.detached import start_in_background

            status = start_in_background(spec, echo, show_progress).status
            ready(status)
            if "lacks_data" in status:
                raise CommandFailure("the cluster keeps running, but does not serve every shard: see `zkv status`", 3)
            if WRITES in status.get("warnings", ()):
                raise CommandFailure("the cluster keeps running, but has too few nodes for writes: see `zkv status`", 3)
            if RESIZE in status.get("warnings", ()):
                raise CommandFailure("the cluster keeps running, but has not reached its new size: see `zkv status`", 3)
        elif print_logs:
            _run_and_print_logs(spec, ready)
        else:
            from zkv.launcher.factory import create_supervisor

            create_supervisor(spec, on_ready=ready, say=(lambda _: None) if spec.logs.is_json else echo).run(
                on_progress=show_progress
            )
    except LaunchError as error:
        raise CommandFailure(str(error), error.exit_status) from None


def _reachable_run_dir(run_dir: Path | None) -> RunDir:
    """Return the run directory of a start. Raises CommandFailure if the user has no home, or may not enter it."""
    if run_dir is None and os.path.expanduser("~") == "~":
        raise CommandFailure("this user has no home directory for the data: choose a directory with --run-dir", 2)
    directory = resolve_run_dir(run_dir)
    try:
        with suppress(FileNotFoundError):
            directory.lock_file.stat()
    except OSError as error:
        raise CommandFailure(directory.describe_failure(error), 2) from None
    return directory


def _check_no_remote_data(run_dir: RunDir) -> None:
    """Raise SettingError if a new, local cluster would take the place of one that has data on other machines."""
    from zkv.launcher.files.datadir import SPEC_FILE
    from zkv.launcher.remote.data_locations import DataLocations

    for folder in (run_dir.path / "ssh", run_dir.path / "slurm"):
        places = DataLocations.read(folder) if (folder / SPEC_FILE).exists() else None
        if places is not None and places.remote.directory:
            raise SettingError(
                f"the cluster in {run_dir} has its data on other machines: start it with --on "
                f"{shlex.quote(places.remote.on)}. To start an empty cluster on this machine instead, add --fresh, "
                "which leaves that data alone"
            )


def _unkept_flags(context: click.Context) -> list[str]:
    """Return the options on the command line that the next start needs again, to run the cluster in the same way."""
    typed = {
        name: value
        for name, value in context.params.items()
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    flags = []
    if typed.get("port") == 0:
        flags += ["--port", "0"]
    if typed.get("bind"):
        flags += ["--bind", typed["bind"]]
    if typed.get("durability") == "process":
        flags += ["--durability", "process"]
    if typed.get("insecure"):
        flags.append("--insecure")
    if typed.get("secure") is False:
        flags.append("--no-secure")
    if typed.get("no_direct"):
        flags.append("--no-direct")
    return flags


def _run_and_print_logs(spec: ClusterSpec, ready: Callable[[dict[str, Any]], None]) -> None:
    """Run the launcher in the foreground. All output goes through the printer, so that it cannot stall the launcher."""
    from zkv.launcher.factory import create_supervisor
    from zkv.launcher.log_printer import LogPrinter

    printer = LogPrinter(RunDir(Path(spec.run_dir)), spec.logs)
    with rewritten_output(lambda text, _: printer.say(text)):
        create_supervisor(spec, on_ready=ready, say=lambda _: None).run(on_progress=echo, printer=printer)


def _resolve_remote(
    given: dict[str, Any], run_dir: RunDir, kept: str, data_dir: str | None, durability: str, *, fresh: bool
) -> tuple[Remote, int | None, bool]:
    """Return the remote settings, the number of machines (None to keep the last), and whether to start empty."""
    from zkv.launcher.files.datadir import LOCATIONS_FILE, SPEC_FILE, previous_cluster
    from zkv.launcher.remote.backends import create_backend
    from zkv.launcher.remote.data_locations import DataLocations

    places = DataLocations.read(Path(kept))
    had_data = Path(kept, SPEC_FILE).exists() or run_dir.used_marker(Path(kept)).exists()
    if places is None and had_data and not fresh:
        raise SettingError(
            f"{kept}/{LOCATIONS_FILE}, which records the data's location, is missing: restore it. The data is still "
            "on the hosts; --fresh starts an empty cluster without it"
        )
    if places is None or not places.hosts or not (places.remote.directory or places.remote.on.startswith("ssh:")):
        fresh = True  # no earlier cluster has left data
    remote = build_remote(given, data_dir, durability, places.remote if places and not fresh else None)
    size = create_backend(remote).size()
    return remote, size if fresh or previous_cluster(kept) is None else None, fresh


def _parse_autoscale(text: str | None, times: dict[str, float]) -> Autoscale | None:
    return None if text is None else Autoscale.parse(text, **times)


def _parse_weights(text: str) -> tuple[float, ...]:
    try:
        return tuple(float(word) for word in text.split(",")) if text else ()
    except ValueError:
        raise SettingError(f"invalid --weights {text!r}: use numbers separated by commas, such as 1,1,2") from None
