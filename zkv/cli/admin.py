"""`zkv-admin`: shows an operator the state of a cluster, and changes, dumps and loads it."""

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

  zkv-admin status                     health, and a line for each node
  zkv-admin status --watch             the same, live, with progress bars and events
  zkv-admin map                        which nodes hold which shards
  zkv-admin events --follow            joins, deaths, takeovers, fills as they happen
  zkv-admin drain server3              empty a node, then let it go
  zkv-admin rebalance --dry-run        what would move, and how much of it
  zkv-admin advise                     whether nodes should be added, or can go
  zkv-admin declare-dead server3       a silent node has ended for good, which nobody can prove
  zkv-admin dump backup.zkv            all keys into a file, from which any cluster can load them
  zkv-admin secret new cluster.secret  the one file that closes a cluster
  zkv-admin status --json              everything for programs
  zkv-admin status --manager tcp://10.0.0.1:5550

Each command has --help with examples of its own.

Exit status: 0 if the manager answered, whatever it said; 2 wrong usage, or something that the manager
refuses; 3 no manager answered; 77 the secret is missing, wrong, or a client's; 130 interrupted.
"""
EVENTS_SHOWN: Final = 8
"""Number of events that `status --watch` shows on a terminal."""
FOLLOW_INTERVAL_S: Final = 0.5
CONNECT_RETRY_S: Final = 2.0
"""How long to try if nothing listens at the manager's endpoint: it may be restarting. Else --timeout is the limit."""
_SHARDS = re.compile(r"(\d{1,6})(?:-(\d{1,6}))?", re.ASCII)


def _use_url_timeout(ctx: click.Context, _: click.Parameter, url: str | None) -> str | None:
    """Make `timeout_s` in the URL the default of --timeout."""
    with suppress(SettingError):  # `resolve_manager` reports it, if the command needs a cluster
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
            help="How long to wait for an answer.",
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
    """`admin_options` with a longer default timeout, for commands that may take long."""
    return admin_options(command, timeout_s=30.0)


def open_admin_link(manager: str | None, timeout_s: float) -> AdminLink:
    manager = resolve_manager(manager)
    from zkv.runtime.client.admin_link import AdminLink  # after the check, which needs no ZeroMQ

    return AdminLink(manager, timeout_s=timeout_s, absent_s=CONNECT_RETRY_S)


@click.group(cls=CommandGroup, epilog=EPILOG, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="zkv-admin")
def main() -> None:
    """Look at a zkv cluster, and change what it is made of."""


# --- looking ------------------------------------------------------------------------------------------------------


@main.command(
    epilog="""\
Health: healthy; healing (copies or primaries are being replaced); degraded (too few copies, and no node
that could take another; or a node's disk is full or has failed); unavailable (some shard has no copy that is
up, or is withheld); forming.

Where nodes have a memory limit, each node that holds more is named, and where all have one: whether all
copies would still fit after the loss of the node that holds most ("fits_after_loss" in JSON, null where
there is no telling).

Examples:

  zkv-admin status                       once
  zkv-admin status --watch               live, until Ctrl-C
  zkv-admin status --watch --json        one JSON object a line, each second
  zkv-admin status --json | jq .health
  zkv-admin status --json | jq .memory   bytes, limits, who is over, fits_after_loss
"""
)
@click.option("--watch", is_flag=True, help="Look again and again, until Ctrl-C.")
@click.option(
    "--interval",
    "interval_s",
    type=click.FloatRange(min=0.05),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="With --watch: how often.",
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
    epilog="Example:\n\n  until zkv-admin ready server3; do sleep 1; done     before the next machine is rebooted\n"
)
@admin_options
@click.argument("name", required=False)
@click.option("--ignore-disks", is_flag=True, help="Succeed if full or failed disks are the cluster's only trouble.")
def ready(manager: str | None, timeout: float, json_: bool, name: str | None, ignore_disks: bool) -> None:
    """For probes: succeed if the cluster is healthy, and the node NAME is up and stays; else exit status 3."""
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
A request has waited for its turn, for a takeover or for the disk. The rest of its time went into the work, and for
a write into its commit.

Examples:

  zkv-admin slow
  zkv-admin slow --json | jq '.[0].key'
"""
)
@admin_options
@click.option("--limit", type=click.IntRange(min=1), default=10, show_default=True, help="Each node knows ten.")
def slow(manager: str | None, timeout: float, json_: bool, limit: int) -> None:
    """Print the slowest requests of the last five minutes, as the nodes have timed them."""
    with open_admin_link(manager, timeout) as link:
        found = link.status()
        reports = link.timings(found)
    names = {node["boot"]: node["name"] for node in found["nodes"] if node["state"] == "up"}
    for boot in names.keys() - reports:
        echo(f"Warning: {names[boot]} does not answer", err=True)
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
    nothing = "no node has answered a request in five minutes" if reports else "no node could be asked"
    echo(as_json(slowest) if json_ else text if rows else nothing)


@main.command(
    epilog="""\
It strikes through the launcher, and brings the node back afterwards; with --by that is up to whatever runs your
nodes. Its load has keys of its own, zkv:canary:…, and deletes them. Exit status 1 if a write failed or was lost.

Examples:

  zkv-admin drill                        kills the node that leads most shards
  zkv-admin drill server2 --fault pause
  zkv-admin drill --by 'kubectl delete pod --force --grace-period 0 {name}'
"""
)
@slow_admin_options
@click.argument("name", required=False)
@click.option("--fault", type=click.Choice(("kill", "pause")), default="kill", show_default=True, help="What it does.")
@click.option("--by", metavar="COMMAND", help="Run this instead, with the node's {name} and {host} put in.")
@yes_option
def drill(
    manager: str | None, timeout: float, json_: bool, name: str | None, fault: str, by: str | None, yes: bool
) -> None:
    """Kill or pause the node NAME under a small load, and print what that has cost."""
    from zkv.cli.commands.drill import DrillProgress, choose_target, format_result, run_drill

    manager = resolve_manager(manager)
    with open_admin_link(manager, timeout) as link:
        node = choose_target(link.status(), name, by)
        what = f"{fault} {node['name']} of the cluster at {manager}"
        if not (yes or sys.stdin.isatty()):
            raise click.UsageError(f"this would {what}: say --yes")
        confirm_or_exit(f"Really {what}? Writes of others wait for a moment, too.", yes=yes)
        if not json_:
            echo(f"drill: {what}, and wait until it has healed")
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
                    echo(f"{error}; still trying", err=True)
                time.sleep(interval_s)
    except KeyboardInterrupt:
        return


def _status_printer(link: AdminLink, screen: Screen | None, json_: bool) -> Callable[[], None]:
    """Return a function that asks for the status once, and shows it."""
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
            if last < shown:  # the log of another cluster
                events.clear()
                shown = 0
            events.extend(link.events(max(shown, last - EVENTS_SHOWN))[0])
            screen.show(reply, tracker.update(reply), list(events))

    return show


@main.command(
    "map",
    epilog="""\
Shards with the same holders and epoch share a line. A node that is being filled is no holder yet; a shard
that is withheld is kept by its last holders, and served by nobody.

Examples:

  zkv-admin map
  zkv-admin map --json | jq '.shards[] | select(.learners != [])'
""",
)
@admin_options
def map_(manager: str | None, timeout: float, json_: bool) -> None:
    """Print which nodes hold which shards, the primary first."""
    with open_admin_link(manager, timeout) as link:
        current = link.map()
    from zkv.text.cluster import map_json, map_text

    echo(as_json(map_json(current)) if json_ else map_text(current))


@main.command(
    epilog="""\
The log is durable: it outlives the manager. Each event has a number, so that a program can go on where it
stopped. Kinds: formed, join, suspect, down, back, death, takeover, fill, healed, drain, drained, move,
handover, memory, reset, lost, layout, layout_refused, manager, doubt, isolated, pardoned, shunned.

Examples:

  zkv-admin events                       the last 50
  zkv-admin events --limit 1000          the last 1000
  zkv-admin events --after 120           from number 121 on
  zkv-admin events --follow              the last ones, and more as they come, until Ctrl-C
  zkv-admin events --json | jq 'select(.kind == "takeover") | .duration_ms'
"""
)
@click.option("--after", type=click.IntRange(min=0), metavar="NUMBER", help="Those after this one, the oldest first.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=50,
    show_default=True,
    metavar="N",
    help="How many; with --follow, how many of those that are there already.",
)
@click.option("--follow", is_flag=True, help="Go on with what happens, until Ctrl-C.")
@admin_options
def events(manager: str | None, timeout: float, json_: bool, after: int | None, limit: int, follow: bool) -> None:
    """Print what happened: joins, deaths with their evidence, takeovers, fills, resets.

    With --json one object a line.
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
                    echo(f"{error}; still trying", err=True)
        except KeyboardInterrupt:
            if not follow:
                raise


def _print_events(link: AdminLink, after: int, limit: int, json_: bool, *, follow: bool) -> int:
    """Print up to `limit` events after number `after`; returns the number of the last one."""
    from zkv.text.cluster import event_line

    while limit > 0:
        found, last = link.events(after, min(limit, 1000))
        if last < after and follow:  # another cluster has this endpoint now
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
Each copy that the node holds is first made elsewhere; then the node leaves, and its process ends. Clients
notice nothing. Refused if fewer nodes would remain than each shard is to have copies, or if this drain and
those in progress would fill a node beyond 85 % of its memory limit. With --force, shards keep as many
copies as there are nodes, and nodes may exceed their limits.

Examples:

  zkv-admin drain server3                returns when server3 has left
  zkv-admin drain server3 --no-wait      returns at once
  zkv-admin join server3                 takes it back
"""
)
@click.argument("name")
@click.option("--force", is_flag=True, help="Even if too few nodes or too little memory remain.")
@click.option("--wait/--no-wait", default=True, show_default=True, help="Return when the node has left.")
@admin_options
def drain(manager: str | None, timeout: float, json_: bool, name: str, force: bool, wait: bool) -> None:
    """Empty the node NAME, then let it go."""
    manager = resolve_manager(manager)
    tally = Tally(1)

    def report() -> Report:
        text, fields = describe_tally(tally, "drain", "begun")
        if tally.counts.done:
            text = f"the drain of {name} has begun: `zkv-admin status --watch` shows it"
            text += f", and `zkv-admin join {name}` cancels it"
        return Report(text, fields)

    with report_on_failure(report, json=json_, about=[{"name": name}]), open_admin_link(manager, timeout) as link:
        with tally.atomically(1):
            reply = link.drain(name, force=force)
        if not json_:
            held = f"{counted(reply['shards'], 'copy', 'copies')}, {byte_count(reply['bytes'])}"
            echo(f"{name} of the cluster at {manager} is being drained: it holds {held}")
        if wait:
            _wait_for_drain(link, name, reply["boot"], reply["shards"], quiet=json_)
    if json_:
        print_result(as_json({**reply, "drained": wait}))
    elif wait:
        print_result(f"{name} has left")


def _wait_for_drain(link: AdminLink, name: str, boot: str | None, total: int, *, quiet: bool) -> None:
    from zkv.cli.common.live import progress
    from zkv.runtime.client.admin_waits import poll_until_drained

    if quiet:
        deque(poll_until_drained(link, name, boot), maxlen=0)
        return
    with progress(f"{name} emptied", "copies") as show:
        for left in poll_until_drained(link, name, boot):
            show(max(0, total - left), total)
        show(total, total)


@main.command(
    "prepare-stop",
    epilog="""\
Begins to drain the node, and returns as soon as each of its shards has all copies but one (and at least
min_in_sync) on nodes that are not draining. For one node of a healthy cluster that is at once. If several
nodes stop together, it waits for the copies that have to move first. Stop the node afterwards, or cancel
the drain with `zkv-admin join`. The node's next start is not drained.

Exit status: 0 if the node can be stopped; 2 if the drain is refused; 3 if it cannot finish, or not in time.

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
    help="How long to wait for copies to move.",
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
                    f"{name} is still needed by {counted(shard_count, 'shard')} after {max_wait_s:g} s. Its drain goes on: "
                    f"repeat this command, or cancel the drain with `zkv-admin join {name}`"
                )
    print_result(as_json({"name": name, "can_stop": True}) if json_ else f"{name} can be stopped")


@contextmanager
def reporting_change(number: int, noun: str, verb: str, json_: bool) -> Iterator[None]:
    """Report the outcome if the block, which changes `number` things with one request, ends early."""
    tally = Tally(number)
    report = partial(describe_tally, tally, noun, verb, "`zkv-admin events` shows what happened")
    with report_on_failure(report, json=json_), tally.atomically(number):
        yield


@main.command(
    epilog="""\
Examples:

  zkv-admin join server3                 server3 stays, and is given its share again

A new node joins by itself: zkv-launch add, or zkv-node --name NAME --manager ENDPOINT on any machine.
"""
)
@click.argument("name")
@admin_options
def join(manager: str | None, timeout: float, json_: bool, name: str) -> None:
    """Take the drain of the node NAME back."""
    with open_admin_link(manager, timeout) as link, reporting_change(1, "drain", "cancelled", json_):
        reply = link.join(name)
    print_result(as_json(reply) if json_ else f"{name} stays")


@main.command(
    epilog="""\
The manager rebalances by itself when nodes come and go. This places everything anew from where it is now,
and does not wait for nodes that came back a short while ago to prove that they are steady.

Examples:

  zkv-admin rebalance --dry-run          what would move from whom to whom, and how many bytes
  zkv-admin rebalance                    do it; zkv-admin status --watch shows it
"""
)
@click.option("--dry-run", is_flag=True, help="Only say what would move.")
@slow_admin_options
def rebalance(manager: str | None, timeout: float, json_: bool, dry_run: bool) -> None:
    """Move shards until each node has its share."""
    with (
        open_admin_link(manager, timeout) as link,
        nullcontext() if dry_run else reporting_change(1, "rebalance", "begun", json_),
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
From how busy the nodes are, and from their memory. Nothing is done about it: zkv-launch add, zkv-admin
drain, or zkv-launch start --autoscale MIN:MAX, which follows the advice by itself.

Examples:

  zkv-admin advise
  zkv-admin advise --json | jq -r .advice      add, drain or none
"""
)
@admin_options
def advise(manager: str | None, timeout: float, json_: bool) -> None:
    """Say whether nodes should be added, or can be drained."""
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
A shard is lost when no copy of it is up. Its requests fail, and its data is awaited: a node that was only
paused or cut off may bring it back. To create it anew, empty, is refused as long as anyone who held all of
it is not proven dead; the refusal names him, and what to do. Who is silent while a new process has his name and
address counts as dead by this. Caches may want --on-loss reset, which does it by itself.

Examples:

  zkv-admin reset-shards --all-lost      shows what is lost, and asks
  zkv-admin reset-shards 17 20-23        these
  zkv-admin reset-shards --all-lost --yes
""",
)
@click.argument("shards", nargs=-1, metavar="[SHARD...]")
@click.option("--all-lost", is_flag=True, help="All shards that are lost at present.")
@yes_option
@admin_options
def reset_shards(
    manager: str | None, timeout: float, json_: bool, shards: tuple[str, ...], all_lost: bool, yes: bool
) -> None:
    """Create lost shards anew, empty. Their data is given up for ever."""
    if bool(shards) == all_lost:
        raise UsageError("name the shards (17, 20-23), or say --all-lost")
    from zkv.text.cluster import loss_text, lost_shards, spans

    manager = resolve_manager(manager)
    where = f"the cluster at {manager}"
    with open_admin_link(manager, timeout) as link:
        current = link.map()
        numbers = lost_shards(current) if all_lost else _parse_shards(shards)
        out_of_range = [number for number in numbers if number >= len(current.shards)]
        if out_of_range:
            raise UsageError(f"there is no shard {out_of_range[0]}: there are 0 to {len(current.shards) - 1}")
        if not numbers:
            raise UsageError("no shard is lost")
        served = sorted(set(numbers).difference(lost_shards(current)))
        if served:
            raise UsageError(f"shard {served[0]} is not lost")
        if not json_:
            echo(loss_text(current, numbers))
        if not yes and (json_ or not sys.stdin.isatty()):
            raise UsageError(f"nobody can be asked here: repeat it with --yes to give up this data of {where}")
        confirm_or_exit(f"Give up this data of {where}?", yes=yes)
        # Only the shards that were shown, not those lost since then.
        with reporting_change(len(numbers), "shard", "reset", json_):
            done = link.reset(numbers)
    if json_:
        print_result(as_json({"reset": done}))
    else:
        print_result(f"{counted(len(done), 'shard')} created anew, empty: {spans(done)}")


def _parse_shards(words: tuple[str, ...]) -> list[int]:
    """`17 20-23` -> [17, 20, 21, 22, 23]. Raises UsageError."""
    found: set[int] = set()
    for word in words:
        match = _SHARDS.fullmatch(word)
        if match is None or int(match[1]) > int(match[2] or match[1]):
            raise UsageError(f"{word!r} is neither a shard number nor a range like 4-7")
        found.update(range(int(match[1]), int(match[2] or match[1]) + 1))
    return sorted(found)


@main.command(
    "declare-dead",
    epilog="""\
The manager knows by itself that a process has ended where a launcher started it, or where both are on one machine
and the node listens there itself. Of all others it knows only that they are silent, and waits for the data that they
alone had. Say so if such a process has ended for good: its machine is gone, or its container was started anew. What
is lost with it can then be created anew: zkv-admin reset-shards, or --on-loss reset.

If it still runs somewhere it may answer clients with old data, and what it alone holds is given up with the shards.
So one that has spoken to the manager a moment ago is refused.

Examples:

  zkv-admin declare-dead server3              shows whom that means, and asks
  zkv-admin declare-dead server1 server2 --yes
  zkv-admin declare-dead 01b8d77bef21cf0d     by boot id, as zkv-admin status --json and events show it
""",
)
@click.argument("nodes", nargs=-1, required=True, metavar="NAME|BOOT...")
@yes_option
@admin_options
def declare_dead(manager: str | None, timeout: float, json_: bool, nodes: tuple[str, ...], yes: bool) -> None:
    """Say that silent nodes have ended for good."""
    from zkv.text.cluster import declare_dead_text, resolve_members

    manager = resolve_manager(manager)
    where = f"the cluster at {manager}"
    with open_admin_link(manager, timeout) as link:
        current = link.map()
        members = resolve_members(current, nodes)
        if not json_:
            echo(declare_dead_text(current, members))
        if not yes and (json_ or not sys.stdin.isatty()):
            raise UsageError(f"nobody can be asked here: repeat it with --yes to declare this dead in {where}")
        confirm_or_exit(f"Have these processes ended for good, in {where}?", yes=yes)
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
