"""`zkv hash`, `zkv deque`, `zkv set` and `zkv sorted-set`: a table of the commands that read and change items."""

from __future__ import annotations

from typing import Any, Final

import click

from zkv.cli.commands.client import streams
from zkv.cli.commands.client.items import ItemCall, Row, command_group, count_option, flag, parameter, several
from zkv.cli.common.client_context import Number, raw_option, ttl_option, type_option
from zkv.cli.common.times import Time

_ABSENT: Final = object()
_NAME_TYPES: Final = click.Choice(["str", "bytes", "int", "float"])
_SCORE_CONDITIONS: Final = {
    "if_absent": "Write only if MEMBER does not exist.",
    "if_present": "Write only if MEMBER exists.",
    "if_greater": "Change an existing MEMBER only if SCORE is higher than its score.",
    "if_less": "Change an existing MEMBER only if SCORE is lower than its score.",
}


_RAW: Final = parameter(raw_option)
_TTL: Final = parameter(ttl_option(help="Expire KEY this long after the write.  [default: keep its expiry]"))
_TYPE: Final = parameter(type_option())
_FIELD_TYPE: Final = click.Option(
    ["--field-type"], type=_NAME_TYPES, default="str", show_default=True, help="Type of the fields."
)
_MEMBER_TYPE: Final = click.Option(
    ["--type", "kind"], type=_NAME_TYPES, default="str", show_default=True, help="Type of the members."
)
_FIELD: Final = click.Argument(["field"]), _FIELD_TYPE
_MEMBER: Final = click.Argument(["member"]), _MEMBER_TYPE
_MEMBERS: Final = several("member"), _MEMBER_TYPE
_VALUE: Final = click.Argument(["value"]), _TYPE
_INDEX: Final = click.Argument(["index"], type=int)
_BY: Final = click.Argument(["by"], type=Number(), default=1)
_LEFT: Final = flag("left", "Use the left end, which has the index 0.")
_REVERSE: Final = flag("reverse", "Start with the highest score.")
_WAIT: Final = click.Option(
    ["--wait", "wait_s"],
    type=Time(min=0),
    default=0.0,
    help="How long to wait for an item; inf waits forever.  [default: 0]",
)

_LENGTH: Final = Row("length", "Print the number of items.", lambda items, call: call.number(length=len(items)))
_CONTAINS: Final = Row(
    "contains", "Print yes if MEMBER exists.", lambda items, call: call.confirm(items.contains(call["member"])), _MEMBER
)


# --- hashes -----------------------------------------------------------------------------------------------------------


def _get_field(hash_: Any, call: ItemCall) -> None:
    value = hash_.get(call["field"], _ABSENT)
    if value is _ABSENT:
        call.missing()
    call.show("found", value=value)


def _put_field(hash_: Any, call: ItemCall) -> None:
    is_new = hash_.put(call["field"], call["value"], if_absent=call["if_absent"])
    if call["if_absent"] and not is_new:
        call.unmet("if_absent", "the field already exists")
    call.done(new=is_new)


def _pop_field(hash_: Any, call: ItemCall) -> None:
    from zkv.client.internal.pops import field_pop

    call.pop(field_pop(hash_, call["field"]))


_HASH: Final = command_group(
    "hash",
    "Read and change the fields of a hash.",
    Row("get", "Print the value of FIELD.", _get_field, (*_FIELD, _RAW)),
    Row(
        "put",
        "Store VALUE in FIELD. If VALUE is -, it is read from standard input.",
        _put_field,
        (*_FIELD, *_VALUE, flag("if_absent", "Write only if FIELD does not exist."), _TTL),
    ),
    Row(
        "incr",
        "Add BY (default 1) to the number in FIELD, and print the sum.",
        lambda hash_, call: call.show("ok", value=hash_.incr(call["field"], call["by"])),
        (*_FIELD, _BY, _TTL, _RAW),
    ),
    Row(
        "delete",
        "Delete the FIELDs.",
        lambda hash_, call: call.removed(hash_.delete(*call["fields"]), call["fields"]),
        (several("field"), _FIELD_TYPE, _TTL),
    ),
    Row("pop", "Delete FIELD, and print its value.", _pop_field, (*_FIELD, _RAW)),
    Row("contains", "Print yes if FIELD exists.", lambda hash_, call: call.confirm(call["field"] in hash_), _FIELD),
    Row("list", "Print the fields and values.", lambda hash_, call: call.lines(("field", "value"), hash_.items())),
    _LENGTH,
    epilog="""\
  zkv hash put cart:1 lamp 2 --type int --ttl 600
  zkv hash incr cart:1 lamp -1                   cart:1, lamp, 1
  zkv hash get cart:1 lamp --raw                 print only the value
  zkv hash put photos 7 - --field-type int < photo.png
  zkv hash list cart:1 --json                    print one object per field
""",
)


# --- deques -----------------------------------------------------------------------------------------------------------


def _append(deque: Any, call: ItemCall) -> None:
    call.done(length=(deque.extendleft if call["left"] else deque.extend)(call["values"]))


def _pop_end(deque: Any, call: ItemCall) -> None:
    from zkv.client.internal.pops import end_pop

    call.pop(end_pop(deque, left=call["left"]))


def _get_index(deque: Any, call: ItemCall) -> None:
    with call.missing_on(IndexError):
        value = deque.get(call["index"])
    call.show("found", value=value)


def _put_index(deque: Any, call: ItemCall) -> None:
    with call.missing_on(IndexError):
        deque.put(call["index"], call["value"])
    call.done()


def _find(deque: Any, call: ItemCall) -> None:
    with call.missing_on(ValueError):
        index = deque.index(call["value"])
    call.show("found", index=index)


_DEQUE: Final = command_group(
    "deque",
    "Read and change the items of a deque.",
    Row(
        "append",
        "Add the VALUEs at the right end, one after the other.",
        _append,
        (several("value"), _TYPE, _LEFT, count_option("--maxlen", "Discard items beyond N at the other end."), _TTL),
    ),
    Row("pop", "Remove and print the item at the right end.", _pop_end, (_LEFT, _WAIT, _RAW)),
    Row("get", "Print the item at INDEX.", _get_index, (_INDEX, _RAW)),
    Row("put", "Replace the item at INDEX with VALUE.", _put_index, (_INDEX, *_VALUE, _TTL)),
    Row(
        "insert",
        "Add VALUE before INDEX.",
        lambda deque, call: call.done(length=deque.insert(call["index"], call["value"])),
        (_INDEX, *_VALUE, _TTL),
    ),
    Row(
        "remove",
        "Remove the first item that equals VALUE.",
        lambda deque, call: call.removed(deque.discard(call["value"], None if call["all"] else 1), [0]),
        (*_VALUE, flag("all", "Remove every such item."), _TTL),
    ),
    Row("index", "Print the first index of VALUE.", _find, (*_VALUE, _RAW)),
    Row(
        "count",
        "Print the number of items that equal VALUE.",
        lambda deque, call: call.number(count=deque.count(call["value"])),
        _VALUE,
    ),
    Row(
        "trim",
        "Keep only the items from START up to but excluding STOP.",
        lambda deque, call: call.done(removed=deque.trim(call["start"], call["stop"])),
        (click.Argument(["start"], type=int), click.Argument(["stop"], type=int, required=False), _TTL),
    ),
    Row("list", "Print the items from left to right.", lambda deque, call: call.lines(("value",), zip(deque))),
    _LENGTH,
    epilog="""\
  zkv deque append todo a b c --maxlen 100
  zkv deque get todo -1                          todo, -1, c
  zkv deque remove todo b
  zkv deque trim todo -10                        keep the last ten items
  while item=$(zkv deque pop todo --left --wait 5 --raw); do echo "$item"; done

A VALUE of - is read from standard input. Indices start at 0, and negative ones count from the right end.
""",
)


# --- sets -------------------------------------------------------------------------------------------------------------


def _add_members(set_: Any, call: ItemCall) -> None:
    if call["if_absent"] and len(call["members"]) > 1:
        raise click.UsageError("--if-absent takes one MEMBER: without it, --json prints how many were added")
    added = set_.update(call["members"])
    if call["if_absent"] and not added:
        call.unmet("if_absent", "the member already exists")
    call.done(added=added)


def _pop_member(set_: Any, call: ItemCall) -> None:
    from zkv.client.internal.pops import member_pop

    call.pop(member_pop(set_))


_SET: Final = command_group(
    "set",
    "Read and change the members of a set.\n\nTo store a value under a key, use `put`.",
    Row("add", "Add the MEMBERs.", _add_members, (*_MEMBERS, flag("if_absent", "Fail if MEMBER exists."), _TTL)),
    Row(
        "remove",
        "Remove the MEMBERs.",
        lambda set_, call: call.removed(set_.discard(*call["members"]), call["members"]),
        (*_MEMBERS, _TTL),
    ),
    Row("pop", "Remove and print the last member.", _pop_member, (_RAW,)),
    _CONTAINS,
    Row("list", "Print the members in order.", lambda set_, call: call.lines(("member",), zip(set_))),
    _LENGTH,
    epilog="""\
  zkv set add tags sale new
  zkv set contains tags sale                     yes
  zkv set add seen 42 --type int --if-absent && echo first time
""",
)


# --- sorted sets ------------------------------------------------------------------------------------------------------


def _add_scored(scores: Any, call: ItemCall) -> None:
    conditions = [name for name in _SCORE_CONDITIONS if call[name]]
    result = scores.add(call["member"], call["score"], **dict.fromkeys(conditions, True))
    if conditions and not result:
        flags = " and ".join(f"--{name.replace('_', '-')}" for name in conditions)
        call.unmet(" ".join(conditions), f"the member does not meet {flags}")
    call.done(**{} if conditions else {"new": result})


def _pop_scored(scores: Any, call: ItemCall) -> None:
    from zkv.client.internal.pops import scored_pop

    call.pop(scored_pop(scores, reverse=call["reverse"]))


def _range(scores: Any, call: ItemCall) -> None:
    options = {name: call[name] for name in ("reverse", "limit", "exclude_low", "exclude_high")}
    call.lines(("member", "score"), scores.range_by_score(call["low"], call["high"], **options))


_RANGE: Final = Row(
    "range",
    "Print the members and scores from --low to --high, lowest first.",
    _range,
    (
        click.Option(["--low"], type=Number(), metavar="SCORE", help="The lowest score to print."),
        click.Option(["--high"], type=Number(), metavar="SCORE", help="The highest score to print."),
        flag("exclude_low", "Leave out the score --low itself."),
        flag("exclude_high", "Leave out the score --high itself."),
        _REVERSE,
        count_option("--limit", "Print at most N members."),
    ),
)
_SORTED_SET: Final = command_group(
    "sorted_set",
    "Read and change the members and scores of a sorted set.",
    Row(
        "add",
        "Add MEMBER with SCORE, or change its score.",
        _add_scored,
        (
            *_MEMBER,
            click.Argument(["score"], type=Number()),
            *map(flag, _SCORE_CONDITIONS, _SCORE_CONDITIONS.values()),
            _TTL,
        ),
    ),
    Row(
        "incr",
        "Add BY (default 1) to the score of MEMBER, and print the sum.",
        lambda scores, call: call.show("ok", score=scores.incr(call["member"], call["by"])),
        (*_MEMBER, _BY, _TTL, _RAW),
    ),
    Row(
        "score",
        "Print the score of MEMBER.",
        lambda scores, call: call.found(score=scores.score(call["member"])),
        (*_MEMBER, _RAW),
    ),
    Row(
        "rank",
        "Print how many members come before MEMBER.",
        lambda scores, call: call.found(rank=scores.rank(call["member"], reverse=call["reverse"])),
        (*_MEMBER, _REVERSE, _RAW),
    ),
    Row(
        "remove",
        "Remove the MEMBERs.",
        lambda scores, call: call.removed(scores.remove(*call["members"]), call["members"]),
        (*_MEMBERS, _TTL),
    ),
    Row("pop", "Remove and print the member with the lowest score.", _pop_scored, (_REVERSE, _WAIT, _RAW)),
    _CONTAINS,
    _RANGE,
    _RANGE._replace(name="list", summary="The same as range."),
    _LENGTH,
    epilog="""\
  zkv sorted-set add board ada 30 --if-greater
  zkv sorted-set incr board ada -5               board, ada, 25
  zkv sorted-set range board --reverse --limit 10
  zkv sorted-set pop board --wait 5 --raw        print only the member
""",
)

COMMANDS: Final[tuple[click.Command, ...]] = (_HASH, _DEQUE, _SET, _SORTED_SET, streams.COMMAND)
