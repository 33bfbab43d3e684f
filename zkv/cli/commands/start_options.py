"""The options and the help texts of `zkv start`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import click
from click.core import ParameterSource

from zkv.cli.commands.remote_options import remote_options
from zkv.cli.common.backup_options import backup_options
from zkv.cli.common.launcher_context import run_dir_option
from zkv.cli.common.options import UserPath, setting_options
from zkv.cli.common.times import Time
from zkv.core.backups import DEFAULT_EVERY_S, FULL_EVERY_S
from zkv.core.durations import exact_duration
from zkv.core.locations import GATEWAY_NAMESPACE
from zkv.core.settings import SECRET_ENV, ClusterSettings
from zkv.launcher.files.resume import DEFAULT_PORT
from zkv.launcher.spec import HOLD_MODES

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
EPILOG: Final = """\
The command starts a manager on --port, and server1 ... serverN on free ports. The cluster is ready when all nodes
have joined and every shard is served. While nodes replay their WAL, the progress is printed on stderr. If the data
of some shards is missing, the cluster serves the others, and --detach exits with status 3.

Data is stored in the run directory, and the next start recovers it after `zkv stop` or a crash. Options that
are not given keep their values from the last start on this data, except for those that weaken the cluster, such as
--insecure and --durability. Use --fresh to start empty, and --restore to start from a copy or backup. With another
number of --shards, the start first copies all data into a new cluster.

A new cluster has 1024 shards. On this machine, it gets --joint-shards auto unless you give --shards, --shard-map or
--autoscale. A stored cluster with one shard gets 1024 if it has more nodes than replicas, unless a start with this
release has given --shards 1.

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
  zkv start --backup-dir backups                                    make a backup every minute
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
"""


def _port_option(flag: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    return click.option(
        flag, type=click.IntRange(0, 65535), metavar="PORT", help=f"{text}  [default: as at the last start, or 0]"
    )


def start_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of `zkv start` to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def unkept_flags(context: click.Context) -> list[str]:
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


_OPTIONS: Final[tuple[Callable[[Any], Any], ...]] = (
    click.option(
        "--nodes",
        type=int,
        default=None,
        envvar="ZKV_NODES",
        show_envvar=True,
        metavar="N",
        help="Number of storage nodes. If the last start had more, the others are drained.  "
        "[default: as at the last start, or 3, or as many as --rep, --zones, --weights, --autoscale or --shard-map "
        "need; with --on, one per host, or 5]",
    ),
    click.option(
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
    ),
    click.option(
        "--shards",
        type=int,
        default=None,
        envvar="ZKV_SHARDS",
        show_envvar=True,
        metavar="S",
        help="Number of shards that keys are hashed to. A change needs downtime.  [default: as at the last start, or "
        "1024]",
    ),
    click.option(
        "--bind",
        metavar="ADDRESS",
        default="",
        envvar="ZKV_BIND",
        show_envvar=True,
        help="The IP address on which the manager, the nodes, the gateway and the web page listen; 0.0.0.0 for all, "
        "or :: with IPv6. The gateway and the page need --insecure beyond loopback. Not kept for the next start.  "
        "[default: loopback]",
    ),
    click.option(
        "--insecure",
        is_flag=True,
        envvar="ZKV_INSECURE",
        show_envvar=True,
        help="Run without a secret, so that anyone who can connect can read and delete all data. With --secure or "
        "--secret, keep the secret, and allow passwords and tokens in clear text beyond loopback. Not kept for the "
        "next start.",
    ),
    click.option(
        "--port",
        type=click.IntRange(0, 65535),
        default=DEFAULT_PORT,
        show_default=True,
        envvar="ZKV_PORT",
        show_envvar=True,
        help="The manager's port; 0 picks a free port.",
    ),
    _port_option("--heartbeat-port", "The manager's port for heartbeats; 0 picks a free port."),
    _port_option("--map-port", "The manager's port for shard maps; 0 picks a free port."),
    click.option(
        "--port-range",
        metavar="FIRST-LAST",
        help="Ports of which each node takes the first two that are free; '' allows any.  "
        "[default: as at the last start]",
    ),
    click.option("--detach", is_flag=True, help="Run in the background, and return when the cluster is ready."),
    click.option(
        "--print-logs",
        is_flag=True,
        envvar="ZKV_PRINT_LOGS",
        show_envvar=True,
        help="Also print the logs of all processes on standard output. Not kept for the next start.",
    ),
    click.option(
        "--manager-restart/--no-manager-restart",
        default=None,
        help="Restart the manager if it crashes.  [default: as at the last start, or yes]",
    ),
    click.option(
        "--respawn/--no-respawn",
        default=None,
        help="Replace a crashed node with a new one of the same name.  [default: as at the last start, or no]",
    ),
    click.option(
        "--zones",
        default="",
        metavar="A,B,...",
        envvar="ZKV_ZONES",
        show_envvar=True,
        help="Failure domains, assigned to the nodes round-robin. The replicas of a key are placed in different zones.",
    ),
    click.option(
        "--weights",
        default="",
        metavar="W,...",
        envvar="ZKV_WEIGHTS",
        show_envvar=True,
        help="Weights, assigned to the nodes round-robin. A node's share of the shards is proportional to its weight.",
    ),
    click.option(
        "--autoscale",
        metavar="MIN:MAX",
        envvar="ZKV_AUTOSCALE",
        show_envvar=True,
        help="Add and drain nodes as `zkv admin advise` recommends, keeping between MIN and MAX nodes.",
    ),
    click.option("--no-autoscale", is_flag=True, help="Turn off the --autoscale of the last start."),
    click.option(
        "--autoscale-hold",
        "hold_s",
        type=Time(min=0),
        default=10.0,
        show_default=True,
        envvar="ZKV_AUTOSCALE_HOLD",
        show_envvar=True,
        help="How long the same advice must last before it is followed.",
    ),
    click.option(
        "--autoscale-cooldown",
        "cooldown_s",
        type=Time(min=0),
        default=30.0,
        show_default=True,
        envvar="ZKV_AUTOSCALE_COOLDOWN",
        show_envvar=True,
        help="Minimum time between two autoscaling changes.",
    ),
    click.option(
        "--shard-map",
        type=UserPath(dir_okay=False),
        metavar="FILE",
        envvar="ZKV_SHARD_MAP",
        show_envvar=True,
        help="JSON file that assigns shards to nodes. Changes to it are applied while the cluster runs.",
    ),
    click.option("--no-shard-map", is_flag=True, help="Turn off the --shard-map of the last start."),
    click.option(
        "--data-dir",
        type=click.Path(file_okay=False),
        metavar="DIR",
        envvar="ZKV_DATA_DIR",
        show_envvar=True,
        help=(
            "Directory for persistent data.  [default: as at the last start, or data in the run directory; over ssh, "
            "~/.zkv/clusters on each host; on Slurm, required]"
        ),
    ),
    click.option(
        "--durability",
        type=click.Choice(("disk", "process", "none")),
        default="disk",
        show_default=True,
        envvar="ZKV_DURABILITY",
        show_envvar=True,
        help=(
            "What acknowledged writes survive. disk: a power failure of all machines at once. process: process "
            "crashes; a power failure can lose the last second. none: data is kept in memory only. Not kept for the "
            "next start."
        ),
    ),
    click.option(
        "--secure/--no-secure",
        default=None,
        help=(
            "Have a secret even with --insecure or in zkv scratch, at this start and the later ones. --no-secure "
            "undoes that, and runs this start without a secret."
        ),
    ),
    click.option(
        "--secret",
        metavar="FILE",
        envvar=SECRET_ENV,
        show_envvar=True,
        help="Like --secure, with an existing secret file.",
    ),
    click.option(
        "--no-direct",
        is_flag=True,
        envvar="ZKV_NO_DIRECT",
        show_envvar=True,
        help="Start the nodes without direct connections, which speed up small calls. Not kept for the next start.",
    ),
    click.option(
        "--fresh",
        is_flag=True,
        help="Delete the data of an earlier cluster and start empty. On this machine, the --data-dir of the last start "
        "is neither used nor deleted unless you give it again.",
    ),
    click.option("--restore", is_flag=True, help="Start from a copy or backup of a run or data directory."),
    click.option("--web/--no-web", default=None, help="Also start zkv web, which serves a live page and metrics."),
    _port_option("--web-port", "The port of --web; 0 picks a free one, normally 8550."),
    click.option("--allow-changes", is_flag=True, help="Like --web, and allow the page to edit keys."),
    click.option(
        "--allow-faults",
        is_flag=True,
        help="Like --web, and allow the page to kill, pause, partition, add and drain nodes.",
    ),
    click.option("--gateway/--no-gateway", default=None, help="Also start zkv gateway, which serves Redis clients."),
    click.option(
        "--gateway-port",
        type=click.IntRange(0, 65535),
        metavar="PORT",
        help="Like --gateway, on this port; 0 picks a free one.  [default: 6379 if it is free and --port is not 0]",
    ),
    click.option(
        "--gateway-namespace",
        metavar="NAME",
        help="Like --gateway, with database 0 in this namespace. '{redis}' keeps all keys in one shard, which makes "
        f"transactions faster.  [default: {GATEWAY_NAMESPACE}]",
    ),
    click.option(
        "--gateway-hold",
        type=click.Choice(HOLD_MODES),
        help="Like --gateway, with this value for its --hold. With never, Redis clients get errors during an outage "
        "instead of waiting for its end.  [default: always]",
    ),
    backup_options(
        default_every=f"{exact_duration(DEFAULT_EVERY_S)}, or {exact_duration(FULL_EVERY_S)} with --backup-keep"
    ),
    click.option("--no-backup", is_flag=True, help="Turn off the --backup-dir of the last start."),
    remote_options,
    run_dir_option,
    setting_options(ClusterSettings, skip=("nodes", "replicas", "shards")),
)
