"""`zkv stream`: the commands that add, read, follow and trim a stream's entries, and list and delete its groups."""

from __future__ import annotations

import errno
import sys
from contextlib import suppress
from typing import Any, Final

import click

from zkv.cli.commands.client.items import ItemCall, Row, command_group, count_option, flag, parameter, several
from zkv.cli.commands.client.queue_output import print_groups
from zkv.cli.common.client_context import type_option
from zkv.cli.common.output import echo
from zkv.cli.common.times import Time
from zkv.errors import EntriesLost
from zkv.text.key_lines import key_text

_PIPE_CHECK_S: Final = 1.0
"""How often a follower of a silent stream checks whether its output still has a reader."""
_PAGE_ENTRIES: Final = 1024
_NAMES: Final = ("id", "value")
_STATUSES: Final = """\
Exit status: 1 the group does not exist; 6 KEY holds something else; 7 entries were removed before `follow` read
them. A missing KEY counts as empty. A VALUE of - is read from standard input.
"""


def _id_option(name: str, text: str) -> click.Parameter:
    return click.Option([name], metavar="ID", help=text)


def _add(stream: Any, call: ItemCall) -> None:
    if call["id"] is not None and len(call["values"]) > 1:
        raise click.UsageError("--id takes one VALUE: run the command once for each entry")
    for entry_id in stream.add_many(call["values"], ids=None if call["id"] is None else [call["id"]]):
        call.context.show(entry_id, key=call.key, ok=True, id=str(entry_id))


def _print(call: ItemCall, entries: Any) -> None:
    call.lines(_NAMES, ((str(entry.id), entry.value) for entry in entries))


def _read(stream: Any, call: ItemCall) -> None:
    """Print the entries that the stream has now, a page at a time."""
    from zkv.client.internal.streams import packed_id

    after = call["after"]
    before = call["before"]
    reverse = call["reverse"]
    left = sys.maxsize if call["limit"] is None else call["limit"]
    last = packed_id(stream.last_id())
    while page := stream.read(after, wanted := min(left, _PAGE_ENTRIES), before=before, reverse=reverse):
        _print(call, page)
        if len(page) < wanted or (not reverse and packed_id(page[-1].id) >= last):
            return
        left -= len(page)
        after, before = (after, page[-1].id) if reverse else (page[-1].id, before)


def _check_pipe() -> None:
    """Raise BrokenPipeError if standard output is a pipe without a reader."""
    import select

    poller = select.poll()
    with suppress(OSError, ValueError):  # it is not a file
        poller.register(sys.stdout, 0)
    if poller.poll(0):
        raise BrokenPipeError(errno.EPIPE, "the output has been closed")


def _follow(stream: Any, call: ItemCall) -> None:
    from zkv.cli.common.signals import exit_on_signal

    if sys.stdout is None:
        raise click.UsageError("standard output is closed: redirect it to a pipe or a file")
    if call["from_start"] and call["after"] is not None:
        raise click.UsageError("--after and --from-start cannot be used together")
    printed = call["after"]
    count = 0
    with exit_on_signal(lambda: f"continue with --after {printed}" if printed else ""):
        follower = stream.follow(call["after"], from_start=call["from_start"])
        printed = follower.position
        echo(f"following {key_text(call.key)} after {printed}; press Ctrl-C to stop", err=True)
        try:
            while count != call["limit"]:
                entry = follower.poll(_PIPE_CHECK_S)
                if entry is None:
                    _check_pipe()
                else:
                    _print(call, [entry])
                    printed = entry.id
                    count = count + 1
        except EntriesLost as error:
            error.args = (f"{str(error).rpartition(': continue')[0]}: continue with --after {error.resume_after}",)
            raise


def _trim(stream: Any, call: ItemCall) -> None:
    if call["maxlen"] is None and call["before"] is None:
        raise click.UsageError("give --maxlen or --before: --maxlen 0 removes all entries")
    call.done(removed=stream.trim(call["maxlen"], before=call["before"]))


def _list_groups(stream: Any, call: ItemCall) -> None:
    from zkv.client.internal.listing import GroupId, GroupSummary

    namespace = call.kv.namespace or ""
    groups = stream.groups()
    print_groups(call.context, {GroupId(namespace, call.key, name): GroupSummary(**groups[name]) for name in groups})


def _delete_group(_: Any, call: ItemCall) -> None:
    from zkv.client.internal.inspection import GroupInspector

    if not GroupInspector(call.kv, call.key, call["group"]).source.delete():
        call.missing(f"no group {key_text(call['group'])}", group=call["group"])
    call.done(group=call["group"])


_AFTER: Final = _id_option("--after", "Print only the entries after this id.")
_LIMIT: Final = count_option("--limit", "Print at most N entries, and then exit.")
_MAXLEN: Final = count_option("--maxlen", "Remove the entries beyond the newest N.")
_MAX_AGE: Final = click.Option(
    ["--max-age", "max_age_s"],
    type=Time(min=0.001),
    help="From now on, remove entries at this age.  [default: keep the stream's setting]",
)
_READ: Final = Row(
    "read",
    "Print the ids and values of the entries, oldest first.",
    _read,
    (
        _AFTER,
        _id_option("--before", "Print only the entries before this id."),
        flag("reverse", "Print the newest entry first."),
        _LIMIT,
    ),
)
COMMAND: Final = command_group(
    "stream",
    "Add, read and follow the entries of a stream.",
    Row(
        "add",
        "Add an entry for each VALUE, and print its id.",
        _add,
        (
            several("value"),
            parameter(type_option()),
            _id_option("--id", "Use this id, such as 5-0 or '5-*', which must be greater than all earlier ids."),
            _MAXLEN,
            _MAX_AGE,
        ),
    ),
    Row(
        "follow",
        "Print new entries as they are added, until Ctrl-C.\n\nEach entry is printed once and in order, even if "
        "servers fail. A line on stderr reports where the command starts, and after a signal, where it has stopped.",
        _follow,
        (_AFTER, flag("from_start", "Start with the oldest entry."), _LIMIT),
    ),
    _READ,
    _READ._replace(name="list", summary="The same as read."),
    Row(
        "trim",
        "Remove the oldest entries.\n\nIf the stream keeps unhandled entries, the command stops at the first entry "
        "that a consumer group has not handled.",
        _trim,
        (_MAXLEN, _id_option("--before", "Remove the entries before this id.")),
    ),
    Row("length", "Print the number of entries.", lambda stream, call: call.number(length=len(stream))),
    Row(
        "groups",
        "Print the counts of the stream's consumer groups.\n\n`zkv queue` shows and changes their dead letters.",
        _list_groups,
    ),
    Row(
        "delete-group",
        "Delete the consumer group GROUP. The stream keeps its entries.",
        _delete_group,
        (click.Argument(["group"]),),
    ),
    epilog="""\
  zkv stream add chat hello --max-age 3600       1700000000000-0
  zkv stream follow chat --after 1700000000000-0
  zkv stream follow chat --from-start --json | jq .value
  zkv stream read chat --reverse --limit 10
  zkv stream trim chat --maxlen 1000
  zkv stream groups orders
""",
    statuses=_STATUSES,
)
