"""The `zkv admin` commands that act on shards: rebalance them, or adopt or reset lost ones."""

from __future__ import annotations

import re
from contextlib import nullcontext
from typing import Any, Final

import click

from zkv.cli.common.admin_context import admin_options, open_admin_link, reporting_change, slow_admin_options
from zkv.cli.common.options import Command, confirm_loss, resolve_manager, yes_option
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import print_result
from zkv.errors import UsageError
from zkv.text.render import as_json, counted
from zkv.text.stale_copies import ADOPT_COMMAND, absent_disks, describe_copy

_SHARDS = re.compile(r"(\d{1,6})(?:-(\d{1,6}))?", re.ASCII)


@click.command(
    cls=Command,
    epilog="""\
The manager rebalances automatically when nodes join or leave. This command recomputes the placement from the
current one, and does not wait for nodes that have recently returned to prove stable.

Examples:

  zkv admin rebalance --dry-run          show which replicas would move, and their size
  zkv admin rebalance                    start moving them; follow with zkv status --watch
""",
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


@click.command(
    "adopt-shards",
    cls=Command,
    epilog="""\
A node that falls out of sync keeps its copy of a shard, but never serves it by itself. If no in-sync replica can
return, this command continues the shard from the newest such copy on a running node. The writes that the copy lacks are
lost permanently, even if a node returns with them later, so first start every node that still has its data. The command
is refused until the in-sync replicas are proven dead. It also adopts a copy whose WAL is damaged. Like a restore, it
takes these shards back in time, so a transaction across shards may be left in part.

Examples:

  zkv admin adopt-shards --all-lost                  list the newest copies and ask for confirmation
  zkv admin adopt-shards 17 20-23 --yes              adopt only these shards
  zkv admin adopt-shards --all-lost --node server2   use the copies of server2, even if others are newer
""",
)
@click.argument("shards", nargs=-1, metavar="[SHARD...]")
@click.option("--all-lost", is_flag=True, help="Adopt all lost shards of which a running node has a copy.")
@click.option("--node", metavar="NAME", help="Use the copies on this node instead of the newest.")
@yes_option
@admin_options
def adopt_shards(
    manager: str | None,
    timeout: float,
    json_: bool,
    shards: tuple[str, ...],
    all_lost: bool,
    node: str | None,
    yes: bool,
) -> None:
    """Continue lost shards from copies that are out of sync."""
    if bool(shards) == all_lost:
        raise UsageError("pass either shard numbers (17 20-23) or --all-lost")
    from zkv.text.cluster import spans

    manager = resolve_manager(manager)
    with open_admin_link(manager, timeout) as link:
        copies = link.adopt(None if all_lost else _parse_shards(shards), node, dry_run=True)
        if node is None:
            _refuse_to_guess(copies)
        numbers = sorted(number for copy in copies for number in copy["shards"])
        if not json_:
            echo("These shards will continue from older copies, and any later writes will be lost permanently:")
            echo("\n".join(f"  {spans(copy['shards'])}: {describe_copy(copy)}" for copy in copies))
            absent = absent_disks(link.status())
            if absent:
                echo(f"These nodes are not running, and may have newer data: {', '.join(absent)}")
        confirm_loss(f"adopt these copies in the cluster at {manager}", yes=yes, json_=json_)
        with reporting_change(len(numbers), "shard", "adopted", json_):
            link.adopt(numbers, node, confirmed=copies)
    text = f"{counted(len(numbers), 'shard')} adopted: {spans(numbers)}"
    print_result(as_json({"adopted": numbers, "copies": copies}) if json_ else text)


def _refuse_to_guess(copies: list[dict[str, Any]]) -> None:
    """Raise UsageError if one copy of a shard is whole and another has later writes, since either may lack more."""
    from zkv.text.cluster import spans

    for copy in copies:
        if copy["later_writes_on"]:
            raise UsageError(
                f"choose the copy of shards {spans(copy['shards'])} with --node: "
                f"the newest whole one is {describe_copy(copy)}"
            )


@click.command(
    "reset-shards",
    cls=Command,
    epilog="""\
A shard is lost when none of its replicas is up or starting. Requests for it fail while the manager waits, because a
node that was only paused or partitioned may return with the data. The reset is refused until every node that had a
complete replica is proven dead; the error names the node and says what to do. For this purpose, an unresponsive node
counts as dead if a new process has its name and address. For a cache, --on-loss reset does the reset automatically.
The other shards keep their parts of transactions across shards.

Examples:

  zkv admin reset-shards --all-lost      list the lost shards and ask for confirmation
  zkv admin reset-shards 17 20-23        reset only these shards
  zkv admin reset-shards --all-lost --yes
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
    from zkv.core.manager.event_log import join_names
    from zkv.text.cluster import loss_text, lost_shards, spans

    manager = resolve_manager(manager)
    where = f"the cluster at {manager}"
    with open_admin_link(manager, timeout) as link:
        current = link.map()
        status = link.status()
        starting = status["starting_nodes"]
        lost = lost_shards(current, starting)
        wait = f": wait for {join_names(starting)} to start" if starting else ""
        if status.get("unheard"):
            wait = ", but the manager waits for nodes that may have newer data: see `zkv status`"
        numbers = lost if all_lost else _parse_shards(shards)
        out_of_range = [number for number in numbers if number >= len(current.shards)]
        if out_of_range:
            raise UsageError(f"shard {out_of_range[0]} does not exist: the cluster has 0 to {len(current.shards) - 1}")
        if not numbers:
            raise UsageError(f"no shard is lost{wait}")
        served = sorted(set(numbers).difference(lost))
        if served:
            raise UsageError(f"shard {served[0]} is not lost{wait}")
        if not json_:
            echo(loss_text(current, numbers, status))
            if any(not set(copy["shards"]).isdisjoint(numbers) for copy in status.get("stale_copies", ())):
                echo(f"Running nodes have older copies, which are lost too. To use those instead, run {ADOPT_COMMAND}.")
        confirm_loss(f"discard this data of {where}", yes=yes, json_=json_)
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


COMMANDS: Final[tuple[click.Command, ...]] = (rebalance, adopt_shards, reset_shards)
