"""`zkv-admin`: inspect and administer a cluster. The subcommands are defined in `zkv.cli.commands`."""

from __future__ import annotations

import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from zkv import __version__
from zkv.cli.commands.datadir import recover, verify
from zkv.cli.commands.dump import dump, load
from zkv.cli.commands.secret import secret
from zkv.cli.common.options import (
    CONTEXT,
    EXIT_UNAVAILABLE,
    MANAGER_HELP,
    SECRET_OPTION,
    CommandGroup,
    confirm_or_exit,
    resolve_manager,
    yes_option,
)
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import Report, describe_tally, print_result, report_on_failure
from zkv.core.locations import parse_location
from zkv.dump.tally import Tally
from zkv.errors import ManagerUnreachable, SettingError, Unavailable, UsageError
from zkv.text.render import as_json, byte_count, counted, table

if TYPE_CHECKING:
    from zkv.cli.common.live import Screen
    from zkv.runtime.client.admin_link import AdminLink

EPILOG = """\
Examples:

  zkv-admin status                     show the cluster's health and its nodes
  zkv-admin status --watch             show them live, with progress bars and events
  zkv-admin map                        show which nodes hold which shards
  zkv-admin events --follow            print joins, failures, takeovers and backfills as they happen
  zkv-admin drain server3              move all data off a node and remove it
  zkv-admin rebalance --dry-run        show what a rebalance would move
  zkv-admin advise                     recommend whether to add or remove nodes
  zkv-admin declare-dead server3       declare an unresponsive node permanently dead
  zkv-admin dump backup.zkv            write all keys to a file that any cluster can load
  zkv-admin secret new cluster.secret  create a secret for authentication and encryption
  zkv-admin status --json              print the full status as JSON
  zkv-admin status --manager tcp://10.0.0.1:5550

Run `zkv-admin COMMAND --help` for the options and examples of a command.

Exit status: 0 the manager replied, whatever the cluster's health; 2 usage error, or the manager refused the
request; 3 no manager replied; 77 the secret is missing, wrong, or a client secret; 130 interrupted.
"""
EVENTS_SHOWN: Final = 8
"""Number of events that `status --watch` shows on a terminal."""
FOLLOW_INTERVAL_S: Final = 0.5
CONNECT_RETRY_S: Final = 2.0
"""How long to retry while nothing listens at the manager's endpoint, in case the manager is restarting. Other failures
are retried until --timeout.
"""
_SHARDS = re.compile(r"(\d{1,6})(?:-(\d{1,6}))?", re.ASCII)


def _use_url_timeout(ctx: click.Context, _: click.Parameter, url: str | None) -> str | None:
    """Make `timeout_s` in the URL the default of --timeout."""
    with suppress(SettingError):  # `resolve_manager` reports the error if the command needs a cluster
        if url and (timeout_s := parse_location(url).timeout_s) is not None:
            ctx.default_map = {"timeout": timeout_s}
    return url


def admin_options(command: Any, *, timeout_s: float = 5.0) -> Any:
    for option in (
        click.option("--json", "json_", is_flag=True, help="Print JSON."),
        click.option(
            "--timeout",
            type=click.FloatRange(min=0, min_open=True),
            metavar="SECONDS",
            default=timeout_s,
            show_default=True,
            envvar="ZKV_TIMEOUT",
            show_envvar=True,
            help="How long to wait for a reply.",
        ),
        click.option("--secret", **SECRET_OPTION),
        click.option(
            "--manager",
            metavar="ENDPOINT",
            envvar="ZKV_MANAGER",
            show_envvar=True,
            help=MANAGER_HELP,
            is_eager=True,
            callback=_use_url_timeout,
        ),
    ):
        command = option(command)
    return command


def slow_admin_options(command: Any) -> Any:
    """Like `admin_options`, with a longer default timeout for commands whose requests can be slow."""
    return admin_options(command, timeout_s=30.0)


def open_admin_link(manager: str | None, timeout_s: float) -> AdminLink:
    manager = resolve_manager(manager)
    from zkv.runtime.client.admin_link import AdminLink  # imported late: a usage error need not load ZeroMQ

    return AdminLink(manager, timeout_s=timeout_s, absent_s=CONNECT_RETRY_S)


@click.group(cls=CommandGroup, epilog=EPILOG, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="zkv-admin")
def main() -> None:
    """Inspect and administer a zkv cluster."""


# --- looking ------------------------------------------------------------------------------------------------------


@main.command(
    epilog="""\
Health is one of:

  healthy       every shard is served and has all its replicas
  healing       replicas or primaries are being replaced
  degraded      replicas are missing and no node can take them, or a node's disk is full or has failed
  unavailable   a shard has no replica that is up, or is withheld by the shard map file
  forming       the cluster is waiting for its nodes to join

The status lists the nodes that exceed their memory limit. If every node has a limit, it also says whether all
replicas would still fit after the loss of the largest node ("fits_after_loss" in JSON; null if unknown).

Examples:

  zkv-admin status                       print the status once
  zkv-admin status --watch               update it until Ctrl-C
  zkv-admin status --watch --json        print one JSON object per second
  zkv-admin status --json | jq .health
  zkv-admin status --json | jq .memory   usage, limits, nodes over their limit, and fits_after_loss
"""
)
@click.option("--watch", is_flag=True, help="Refresh the status until Ctrl-C.")
@click.option(
    "--interval",
    "interval_s",
    type=click.FloatRange(min=0.05),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="Refresh interval of --watch.",
)
@admin_options
def status(manager: str | None, timeout: float, json_: bool, watch: bool, interval_s: float) -> None:
    """Print the cluster's health and its nodes."""
    with open_admin_link(manager, timeout) as link:
        if watch:
            _watch(link, interval_s, json_)
            return
        reply = link.status()
        reply["standbys"] = link.standbys(reply)
    if json_:
        echo(as_json(reply))
    else:
        from zkv.text.cluster import status_text

        echo(status_text(reply))


@main.command(
    epilog="Example:\n\n  until zkv-admin ready server3; do sleep 1; done     wait before rebooting the next machine\n"
)
@admin_options
@click.argument("name", required=False)
@click.option("--ignore-disks", is_flag=True, help="Succeed if the only problem is a full or failed disk.")
def ready(manager: str | None, timeout: float, json_: bool, name: str | None, ignore_disks: bool) -> None:
    """Check that the cluster is healthy.

    If NAME is given, also check that this node is up and not being drained. The exit status is 3 if a check fails, so
    the command can serve as a readiness probe.
    """
    with open_admin_link(manager, timeout) as link:
        found = link.status()
    only_disks = found["health"] == "degraded" and not found["short_shards"]
    why = "" if found["health"] == "healthy" or (ignore_disks and only_disks) else f"the cluster is {found['health']}"
    if name and not any((one["name"], one["state"], one["draining"]) == (name, "up", False) for one in found["nodes"]):
        why = f"{name} is not up, or is being drained"
    echo(as_json({"ready": not why, "why": why}) if json_ else f"not ready: {why}" if why else "ready")
    raise click.exceptions.Exit(EXIT_UNAVAILABLE if why else 0)


@main.command(
    epilog="""\
"waited ms" is the time that the request spent queued, or waiting for a takeover or for the disk. The rest of
"took ms" is execution and, for a write, the commit.

Examples:

  zkv-admin slow
  zkv-admin slow --json | jq '.[0].key'
"""
)
@admin_options
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=10,
    show_default=True,
    help="Number of requests to print. Each node keeps its ten slowest.",
)
def slow(manager: str | None, timeout: float, json_: bool, limit: int) -> None:
    """Print the slowest recent requests.

    The list covers the last five minutes, and times are measured at the nodes.
    """
    with open_admin_link(manager, timeout) as link:
        found = link.status()
        reports = link.timings(found)
    names = {node["boot"]: node["name"] for node in found["nodes"] if node["state"] == "up"}
    for boot in names.keys() - reports:
        echo(f"Warning: {names[boot]} did not reply", err=True)
    known = [{"node": names[boot], **one} for boot, report in reports.items() for one in report["slow"]]
    slowest = sorted(known, key=lambda one: -one["took_ms"])[:limit]
    rows = [
        (
            round(one["took_ms"], 1),
            round(one["waited_ms"], 1),
            round(one["ago_ms"] / 1000),
            one["node"],
            one["op"],
            one["keys"],
            one["key"],
        )
        for one in slowest
    ]
    text = table(("took ms", "waited ms", "s ago", "node", "op", "keys", "first key"), rows)
    nothing = "no requests in the last five minutes" if reports else "no node replied"
    echo(as_json(slowest) if json_ else text if rows else nothing)


@main.command(
    epilog="""\
The drill injects the fault through the launcher and restores the node afterwards. With --by, restoring it is left
to the system that runs your nodes. The test load uses its own keys, zkv:canary:…, and deletes them afterwards.

Exit status: 1 if a write failed, was lost or was applied twice.

Examples:

  zkv-admin drill                        kill the node that is primary of the most shards
  zkv-admin drill server2 --fault pause
  zkv-admin drill --by 'kubectl delete pod --force --grace-period 0 {name}'
"""
)
@slow_admin_options
@click.argument("name", required=False)
@click.option(
    "--fault", type=click.Choice(("kill", "pause")), default="kill", show_default=True, help="The fault to inject."
)
@click.option(
    "--by", metavar="COMMAND", help="Inject the fault with this shell command; {name} and {host} are substituted."
)
@yes_option
def drill(
    manager: str | None, timeout: float, json_: bool, name: str | None, fault: str, by: str | None, yes: bool
) -> None:
    """Test failover by killing or pausing a node.

    The drill runs a small write load during the failure of the node NAME, and reports the impact on that load.
    """
    from zkv.cli.commands.drill import DrillProgress, choose_target, format_result, run_drill

    manager = resolve_manager(manager)
    with open_admin_link(manager, timeout) as link:
        node = choose_target(link.status(), name, by)
        what = f"{fault} {node['name']} of the cluster at {manager}"
        if not (yes or sys.stdin.isatty()):
            raise click.UsageError(f"this would {what}: pass --yes to confirm")
        confirm_or_exit(f"Really {what}? Writes of other clients will stall briefly.", yes=yes)
        if not json_:
            echo(f"drill: {what}, then wait for the cluster to heal")
        steps = DrillProgress(node["name"])
        with report_on_failure(steps.report, json=json_, about=[{"node": node["name"]}]):
            receipt = run_drill(link, manager, node, fault, by, steps)
    print_result(as_json(receipt) if json_ else format_result(receipt))
    raise click.exceptions.Exit(int(any(receipt[kind] for kind in ("errors", "lost", "doubled", "vanished"))))


def _watch(link: AdminLink, interval_s: float, json_: bool) -> None:
    from zkv.cli.common.live import Screen, is_terminal

    screen: AbstractContextManager[Screen | None] = nullcontext()
    if is_terminal() and not json_:
        screen = Screen()
    try:
        with screen as shown:
            show = _status_printer(link, shown, json_)
            while True:
                try:
                    show()
                except ManagerUnreachable as error:  # the manager may be restarting
                    echo(f"{error}; retrying", err=True)
                time.sleep(interval_s)
    except KeyboardInterrupt:
        return


def _status_printer(link: AdminLink, screen: Screen | None, json_: bool) -> Callable[[], None]:
    """Return a function that fetches the status once and displays it."""
    from zkv.cli.common.progress_bars import ProgressTracker
    from zkv.text.cluster import local_time, status_text

    tracker = ProgressTracker()
    events: deque[dict[str, Any]] = deque(maxlen=EVENTS_SHOWN)

    def show() -> None:
        reply = link.status()
        if json_:
            echo(as_json(reply))
        elif screen is None:
            echo(f"{local_time(int(time.time() * 1000))}  {status_text(reply)}\n")
        else:
            last = link.events(limit=0)[1]
            shown = events[-1]["number"] if events else 0
            if last < shown:  # another cluster now uses this endpoint
                events.clear()
                shown = 0
            events.extend(link.events(max(shown, last - EVENTS_SHOWN))[0])
            screen.show(reply, tracker.update(reply), list(events))

    return show


@main.command(
    "map",
    epilog="""\
Consecutive shards with the same replicas and epoch share a line. A node marked "backfilling" is not an in-sync
replica yet. A withheld shard stays on its last replicas but is not served.

Examples:

  zkv-admin map
  zkv-admin map --json | jq '.shards[] | select(.learners != [])'
""",
)
@admin_options
def map_(manager: str | None, timeout: float, json_: bool) -> None:
    """Print the replicas of each shard, primary first."""
    with open_admin_link(manager, timeout) as link:
        current = link.map()
    from zkv.text.cluster import map_json, map_text

    echo(as_json(map_json(current)) if json_ else map_text(current))


@main.command(
    epilog="""\
The event log survives restarts of the manager. Events are numbered, so a script can resume where it stopped.
Kinds: formed, join, suspect, down, back, death, takeover, fill, healed, drain, drained, move, handover, memory,
reset, lost, layout, layout_refused, manager, doubt, isolated, pardoned, shunned.

Examples:

  zkv-admin events                       print the last 50 events
  zkv-admin events --limit 1000          print the last 1000
  zkv-admin events --after 120           start at event 121
  zkv-admin events --follow              print recent events, then new ones until Ctrl-C
  zkv-admin events --json | jq 'select(.kind == "takeover") | .duration_ms'
"""
)
@click.option(
    "--after", type=click.IntRange(min=0), metavar="NUMBER", help="Print the events after this one, oldest first."
)
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=50,
    show_default=True,
    metavar="N",
    help="Maximum number of events to print; with --follow, of past events.",
)
@click.option("--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@admin_options
def events(manager: str | None, timeout: float, json_: bool, after: int | None, limit: int, follow: bool) -> None:
    """Print the cluster's event log.

    It records joins, node failures with their evidence, takeovers, backfills and resets. With --json, each event is one
    object on a line.
    """
    with open_admin_link(manager, timeout) as link:
        try:
            start = max(0, link.events(limit=0)[1] - limit) if after is None else after
            newest = _print_events(link, start, limit, json_, follow=follow)
            while follow:
                time.sleep(FOLLOW_INTERVAL_S)
                try:
                    newest = _print_events(link, newest, sys.maxsize, json_, follow=True)
                except ManagerUnreachable as error:  # the manager may be restarting
                    echo(f"{error}; retrying", err=True)
        except KeyboardInterrupt:
            if not follow:
                raise


def _print_events(link: AdminLink, after: int, limit: int, json_: bool, *, follow: bool) -> int:
    """Print up to `limit` events after number `after`, and return the number of the last one printed."""
    from zkv.text.cluster import event_line

    while limit > 0:
        found, last = link.events(after, min(limit, 1000))
        if last < after and follow:  # another cluster now uses this endpoint
            after = 0
            continue
        for event in found:
            echo(as_json(event) if json_ else event_line(event))
        if not found:
            break
        after, limit = found[-1]["number"], limit - len(found)
    return after


# --- changing -----------------------------------------------------------------------------------------------------


@main.command(
    epilog="""\
Each replica on the node is first copied to another node. The node then leaves the cluster and its process exits.
Clients are not affected.

The drain is refused if fewer nodes would remain than a shard has replicas, or if it and the drains in progress
would take a node beyond 85 % of its memory limit. With --force, shards keep one replica per remaining node, and
nodes may exceed their limits.

Examples:

  zkv-admin drain server3                return when server3 has left
  zkv-admin drain server3 --no-wait      return immediately
  zkv-admin join server3                 cancel the drain
"""
)
@click.argument("name")
@click.option("--force", is_flag=True, help="Drain even if too few nodes or too little memory would remain.")
@click.option("--wait/--no-wait", default=True, show_default=True, help="Wait until the node has left.")
@admin_options
def drain(manager: str | None, timeout: float, json_: bool, name: str, force: bool, wait: bool) -> None:
    """Move all data off the node NAME and remove it."""
    manager = resolve_manager(manager)
    tally = Tally(1)

    def report() -> Report:
        text, fields = describe_tally(tally, "drain", "started")
        if tally.counts.done:
            text = f"the drain of {name} has started: follow it with `zkv-admin status --watch`"
            text += f", or cancel it with `zkv-admin join {name}`"
        return Report(text, fields)

    with report_on_failure(report, json=json_, about=[{"name": name}]), open_admin_link(manager, timeout) as link:
        with tally.atomically(1):
            reply = link.drain(name, force=force)
        if not json_:
            held = f"{counted(reply['shards'], 'replica')}, {byte_count(reply['bytes'])}"
            echo(f"draining {name} of the cluster at {manager}: it holds {held}")
        if wait:
            _wait_for_drain(link, name, reply["boot"], reply["shards"], quiet=json_)
    if json_:
        print_result(as_json({**reply, "drained": wait}))
    elif wait:
        print_result(f"{name} has left the cluster")


def _wait_for_drain(link: AdminLink, name: str, boot: str | None, total: int, *, quiet: bool) -> None:
    from zkv.cli.common.live import progress
    from zkv.runtime.client.admin_waits import poll_until_drained

    if quiet:
        deque(poll_until_drained(link, name, boot), maxlen=0)
        return
    with progress(f"draining {name}", "replicas") as show:
        for left in poll_until_drained(link, name, boot):
            show(max(0, total - left), total)
        show(total, total)


@main.command(
    "prepare-stop",
    epilog="""\
The command starts a drain and returns as soon as each of the node's shards has all but one of its replicas (and
at least min_in_sync) on nodes that are not draining. For a single node of a healthy cluster, it returns
immediately. If several nodes stop together, it waits for the replicas that must move first. Afterwards, stop the
node or cancel the drain with `zkv-admin join`. The drain does not apply to the node's next start.

Exit status: 0 the node can be stopped; 2 the drain was refused; 3 it cannot finish, or --max-wait has passed.

Examples:

  zkv-admin prepare-stop server3 && systemctl restart zkv-node@server3
""",
)
@click.argument("name")
@click.option(
    "--max-wait",
    "max_wait_s",
    type=click.FloatRange(min=0),
    default=600.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for replicas to move.",
)
@admin_options
def prepare_stop(manager: str | None, timeout: float, json_: bool, name: str, max_wait_s: float) -> None:
    """Wait until the node NAME can be stopped, without a full drain."""
    from zkv.runtime.client.admin_waits import poll_until_stoppable

    deadline_s = time.monotonic() + max_wait_s
    with open_admin_link(manager, timeout) as link:
        for shard_count in poll_until_stoppable(link, name):
            if time.monotonic() >= deadline_s:
                raise Unavailable(
                    f"{name} is still needed by {counted(shard_count, 'shard')} after {max_wait_s:g} s. The drain "
                    f"continues: repeat this command, or cancel the drain with `zkv-admin join {name}`"
                )
    print_result(as_json({"name": name, "can_stop": True}) if json_ else f"{name} can be stopped")


@contextmanager
def reporting_change(number: int, noun: str, verb: str, json_: bool) -> Iterator[None]:
    """Wrap a single request that changes `number` things, and report its outcome if it fails or is interrupted."""
    tally = Tally(number)
    report = partial(describe_tally, tally, noun, verb, "check the outcome with `zkv-admin events`")
    with report_on_failure(report, json=json_), tally.atomically(number):
        yield


@main.command(
    epilog="""\
Examples:

  zkv-admin join server3                 keep server3 and move its share of the shards back to it

New nodes do not need this command. They join when started with `zkv-launch add`, or on any machine with
`zkv-node --name NAME --manager ENDPOINT`.
"""
)
@click.argument("name")
@admin_options
def join(manager: str | None, timeout: float, json_: bool, name: str) -> None:
    """Cancel the drain of the node NAME."""
    with open_admin_link(manager, timeout) as link, reporting_change(1, "drain", "cancelled", json_):
        reply = link.join(name)
    print_result(as_json(reply) if json_ else f"the drain of {name} is cancelled")


@main.command(
    epilog="""\
The manager rebalances automatically when nodes join or leave. This command recomputes the placement from the
current one, and does not wait for nodes that have recently returned to prove stable.

Examples:

  zkv-admin rebalance --dry-run          show which replicas would move, and their size
  zkv-admin rebalance                    start moving them; follow with zkv-admin status --watch
"""
)
@click.option("--dry-run", is_flag=True, help="Show what would move, without moving it.")
@slow_admin_options
def rebalance(manager: str | None, timeout: float, json_: bool, dry_run: bool) -> None:
    """Move shards until each node has its share."""
    with (
        open_admin_link(manager, timeout) as link,
        nullcontext() if dry_run else reporting_change(1, "rebalance", "started", json_),
    ):
        reply = link.plan() if dry_run else link.rebalance()
    show = echo if dry_run else print_result
    if json_:
        show(as_json(reply))
    else:
        from zkv.text.cluster import rebalance_text

        show(rebalance_text(reply, begun=not dry_run))


@main.command(
    epilog="""\
The advice is based on the load and memory use of the nodes. The command changes nothing. To act on the advice, use
`zkv-launch add` or `zkv-admin drain`; `zkv-launch start --autoscale MIN:MAX` follows it automatically.

Examples:

  zkv-admin advise
  zkv-admin advise --json | jq -r .advice      prints add, drain or none
"""
)
@admin_options
def advise(manager: str | None, timeout: float, json_: bool) -> None:
    """Recommend whether to add or drain nodes."""
    with open_admin_link(manager, timeout) as link:
        reply = link.advise()
    if json_:
        echo(as_json(reply))
    else:
        from zkv.text.cluster import advice_text

        echo(advice_text(reply))


@main.command(
    "reset-shards",
    epilog="""\
A shard is lost when none of its replicas is up. Requests for it fail while the manager waits, because a node that
was only paused or partitioned may return with the data. The reset is refused until every node that had a complete
replica is proven dead; the error names the node and says what to do. For this purpose, an unresponsive node counts
as dead if a new process has its name and address. For a cache, --on-loss reset does the reset automatically.

Examples:

  zkv-admin reset-shards --all-lost      list the lost shards and ask for confirmation
  zkv-admin reset-shards 17 20-23        reset only these shards
  zkv-admin reset-shards --all-lost --yes
""",
)
@click.argument("shards", nargs=-1, metavar="[SHARD...]")
@click.option("--all-lost", is_flag=True, help="Reset all shards that are currently lost.")
@yes_option
@admin_options
def reset_shards(
    manager: str | None, timeout: float, json_: bool, shards: tuple[str, ...], all_lost: bool, yes: bool
) -> None:
    """Recreate lost shards as empty shards.

    Their data is discarded permanently.
    """
    if bool(shards) == all_lost:
        raise UsageError("pass either shard numbers (17 20-23) or --all-lost")
    from zkv.text.cluster import loss_text, lost_shards, spans

    manager = resolve_manager(manager)
    where = f"the cluster at {manager}"
    with open_admin_link(manager, timeout) as link:
        current = link.map()
        numbers = lost_shards(current) if all_lost else _parse_shards(shards)
        out_of_range = [number for number in numbers if number >= len(current.shards)]
        if out_of_range:
            raise UsageError(f"shard {out_of_range[0]} does not exist: the cluster has 0 to {len(current.shards) - 1}")
        if not numbers:
            raise UsageError("no shard is lost")
        served = sorted(set(numbers).difference(lost_shards(current)))
        if served:
            raise UsageError(f"shard {served[0]} is not lost")
        if not json_:
            echo(loss_text(current, numbers))
        if not yes and (json_ or not sys.stdin.isatty()):
            raise UsageError(f"cannot ask for confirmation: pass --yes to discard this data of {where}")
        confirm_or_exit(f"Discard this data of {where}?", yes=yes)
        # Reset only the shards that were shown, not any that have been lost since.
        with reporting_change(len(numbers), "shard", "reset", json_):
            done = link.reset(numbers)
    if json_:
        print_result(as_json({"reset": done}))
    else:
        print_result(f"{counted(len(done), 'shard')} reset to empty: {spans(done)}")


def _parse_shards(words: tuple[str, ...]) -> list[int]:
    """Parse shard numbers and ranges: `17 20-23` gives [17, 20, 21, 22, 23]. Raises UsageError."""
    found: set[int] = set()
    for word in words:
        match = _SHARDS.fullmatch(word)
        if match is None or int(match[1]) > int(match[2] or match[1]):
            raise UsageError(f"invalid shard {word!r}: use a number, or a range such as 4-7")
        found.update(range(int(match[1]), int(match[2] or match[1]) + 1))
    return sorted(found)


@main.command(
    "declare-dead",
    epilog="""\
The manager can prove that a process has exited if a launcher started it, or if the node listens directly on the
manager's machine. Of any other node it knows only that it does not respond, so it waits for data that only this
node had. Use this command if such a process is gone for good, for example because its machine was removed or its
container was replaced. Shards that were lost with it can then be recreated with `zkv-admin reset-shards` or by
--on-loss reset.

A node that is in fact still running may serve stale data, and data that only it holds is discarded when the shards
are reset. The manager therefore refuses the command for a node that it has heard from recently.

Examples:

  zkv-admin declare-dead server3              show the process and ask for confirmation
  zkv-admin declare-dead server1 server2 --yes
  zkv-admin declare-dead 01b8d77bef21cf0d     use a boot id from zkv-admin status --json or events
""",
)
@click.argument("nodes", nargs=-1, required=True, metavar="NAME|BOOT...")
@yes_option
@admin_options
def declare_dead(manager: str | None, timeout: float, json_: bool, nodes: tuple[str, ...], yes: bool) -> None:
    """Declare unresponsive nodes permanently dead."""
    from zkv.text.cluster import declare_dead_text, resolve_members

    manager = resolve_manager(manager)
    where = f"the cluster at {manager}"
    with open_admin_link(manager, timeout) as link:
        current = link.map()
        members = resolve_members(current, nodes)
        if not json_:
            echo(declare_dead_text(current, members))
        if not yes and (json_ or not sys.stdin.isatty()):
            raise UsageError(f"cannot ask for confirmation: pass --yes to declare these nodes dead in {where}")
        confirm_or_exit(f"Declare these nodes permanently dead in {where}?", yes=yes)
        with reporting_change(len(members), "node", "declared dead", json_):
            reply = link.declare_dead([member.boot for member in members])
    if json_:
        print_result(as_json({"dead": reply}))
    else:
        print_result(f"declared dead: {', '.join(one['name'] for one in reply)}")


# --- saving -------------------------------------------------------------------------------------------------------

main.add_command(slow_admin_options(dump))
main.add_command(slow_admin_options(load))

main.add_command(secret)
main.add_command(verify)
main.add_command(recover)

if __name__ == "__main__":
    main()
