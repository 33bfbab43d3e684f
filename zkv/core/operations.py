"""Defines each operation once: its number, its arguments, its effect on an entry, and its answer.

To add an operation, write its evaluation function and a line in the table at the end, with a new feature from
`zkv.core.features`. Then give users a method (`zkv/client/operations.py`) and a command (`zkv/cli/commands/keys.py`, with
its `COMMANDS`), have the simulator's clients ask for it (`zkv/sim/run.py`), add its row to docs/PROTOCOL.md, and
run `make reference`; tests fail where one of the last three is missing. All else follows the table: an operation that
writes is applied once however often it is sent, because the table says so.

The evaluation functions are pure. Only the primary calls them, and it replicates their outcomes: backups never see a
condition or an increment (SAFETY 9). An answer whose status, version or result depends on the former state waits until
that state is committed.
"""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite
from typing import Any, Final, NamedTuple

from zkv.core import features
from zkv.core.protocol import wire

INT_MIN: Final = -(2**63)
INT_MAX: Final = 2**64 - 1
MISSING_VERSION: Final = 0
"""The version of a key that was never written. As a condition it matches any key that does not exist."""


class Outcome(NamedTuple):
    """The outcome of one operation."""

    status: int = wire.OK
    """OK, or one of `wire.FAILED`: then nothing changes."""
    changes: bool = False
    """Whether the entry gets a new version, with `value`."""
    value: Any = None
    """The new value; None: a tombstone."""
    result: Any = None
    """What the caller is told besides the version."""
    expires_ms: int = 0
    """When the new entry expires, in cluster time; 0: never."""


UNMET: Final = Outcome(wire.UNMET)
WRONG_TYPE: Final = Outcome(wire.WRONG_TYPE)
TOO_LARGE: Final = Outcome(wire.TOO_LARGE)
DELETED: Final = Outcome(changes=True)


class Arguments(NamedTuple):
    """The arguments of one operation."""

    value: Any
    operand: int
    expires_ms: int
    """When the entry that it writes expires, in cluster time; 0: never."""
    limit_bytes: int
    """Longest value allowed."""
    now_ms: int
    """Cluster time."""


Evaluation = Callable[[int, Any, int, Arguments], Outcome]
"""Takes version, value (None: missing) and expiry of the entry, and the operation's arguments."""
NO_EXPIRY: Final = -1
"""What `TTL` says of an entry without an expiry."""


def _write(args: Arguments, result: Any = None) -> Outcome:
    return Outcome(changes=True, value=args.value, result=result, expires_ms=args.expires_ms)


def _get(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return Outcome(result=value)


def _exists(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return Outcome(result=value is not None)


def _put(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return _write(args)


def _put_if_absent(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return _write(args) if value is None else UNMET


def _put_if_present(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return UNMET if value is None else _write(args)


def matches_version(version: int, value: Any, operand: int) -> bool:
    """Whether an entry has the version that a condition names. A missing key matches `MISSING_VERSION`, and the version
    of its tombstone while that is kept (SAFETY 10)."""
    return version == operand or (value is None and operand == MISSING_VERSION)


def _put_if_version(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return _write(args) if matches_version(version, value, args.operand) else UNMET


def _put_keeping_ttl(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return _put_if_version(version, value, expires_ms, args._replace(expires_ms=0 if value is None else expires_ms))


def _delete(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return UNMET if value is None else DELETED


def _delete_if_version(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return DELETED if value is not None and version == args.operand else UNMET


def _incr(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    given = args.value
    if value is None:
        value = 0
    if type(value) not in (int, float) or type(given) not in (int, float):
        return WRONG_TYPE
    try:
        total = value + given
    except OverflowError:  # an int that no float can hold, plus a float
        return TOO_LARGE
    if not (INT_MIN <= total <= INT_MAX if type(total) is int else isfinite(total)):
        return TOO_LARGE
    return Outcome(changes=True, value=total, result=total, expires_ms=expires_ms)


def _incr_with_ttl(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return _incr(version, value, args.expires_ms if value is None else expires_ms, args)


def _incr_if_present(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return UNMET if value is None else _incr(version, value, expires_ms, args)


def _append(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    given, limit_bytes = args.value, args.limit_bytes
    if type(given) not in (str, bytes) or (value is not None and type(value) is not type(given)):
        return WRONG_TYPE
    combined = given if value is None else value + given
    length = len(combined)
    if length > limit_bytes or (type(combined) is str and 4 * length > limit_bytes < len(combined.encode())):
        return TOO_LARGE
    return Outcome(changes=True, value=combined, result=length, expires_ms=expires_ms)


def _getset(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return _write(args, value)


def _touch(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    return UNMET if value is None else Outcome(changes=True, value=value, expires_ms=args.expires_ms)


def _ttl(version: int, value: Any, expires_ms: int, args: Arguments) -> Outcome:
    if value is None:
        return Outcome()
    return Outcome(result=max(0, expires_ms - args.now_ms) if expires_ms else NO_EXPIRY)


class Operation(NamedTuple):
    """A row of the table. docs/PROTOCOL.md has the same table for authors of clients."""

    number: int
    """On the wire."""
    name: str
    effect: str
    """Its effect in the history of its key: get, put, delete, incr, append or touch."""
    result: str
    """What it returns besides a version; "": nothing."""
    compares: bool
    """Whether it has a condition: its operand is the version that the entry must have."""
    takes_value: bool
    takes_ttl: bool
    replica_read: bool
    """Whether any in-sync replica may answer it."""
    shard_read: bool
    """Whether it reads whole shards; its keys are prefixes then."""

    @property
    def writes(self) -> bool:
        """Whether it may change something: then it is replicated, and a retry is recognised (SAFETY 24)."""
        return self.effect != "get"


TABLE: Final[dict[int, Operation]] = {}
# The same table by property, for the hot paths. `add` fills these.
EVALUATIONS: Final[dict[int, Evaluation]] = {}
"""The functions of operations on one entry. A request may mix these. `Executor` executes the others separately."""
WRITES: Final[set[int]] = set()
COMPARING: Final[set[int]] = set()
RETURNING: Final[set[int]] = set()
"""Writes that return more than a version. Their results are kept in the session, for retries."""
TAKES_VALUE: Final[set[int]] = set()
TAKES_TTL: Final[set[int]] = set()
REPLICA_READS: Final[set[int]] = set()
SHARD_READS: Final[set[int]] = set()
FEATURE_OF: Final[dict[int, str]] = {}
"""Operations that a client may send only after the cluster has enabled their feature (`zkv.core.features`)."""


def add(
    number: int,
    name: str,
    evaluate: Evaluation | None = None,
    *,
    effect: str = "get",
    result: str = "",
    compares: bool = False,
    value: bool = False,
    ttl: bool = False,
    replica_read: bool = False,
    shard_read: bool = False,
    feature: str = "",
) -> int:
    """Enter an operation into the table; returns its number."""
    assert number not in TABLE and 0 < number < 256, "numbers are bytes, and each has one meaning"
    operation = TABLE[number] = Operation(number, name, effect, result, compares, value, ttl, replica_read, shard_read)
    if evaluate is not None:
        EVALUATIONS[number] = evaluate
    if feature:
        FEATURE_OF[number] = feature
    for belongs, members in (
        (operation.writes, WRITES),
        (operation.writes and result, RETURNING),
        (compares, COMPARING),
        (value, TAKES_VALUE),
        (ttl, TAKES_TTL),
        (replica_read, REPLICA_READS),
        (shard_read, SHARD_READS),
    ):
        if belongs:
            members.add(number)
    return number


PREVIOUS_VALUE: Final = "the former value"

GET: Final = add(1, "get", _get, result="the value")
PUT: Final = add(2, "put", _put, effect="put", value=True, ttl=True)
DELETE: Final = add(3, "delete", _delete, effect="delete")
EXISTS: Final = add(4, "exists", _exists, result="whether it exists")
GET_ANY: Final = add(5, "get any", replica_read=True, result="the value")
"""A get that any in-sync replica may answer. A backup that cannot guarantee its answer says MOVED (SAFETY 13, 14)."""
GET_STALE: Final = add(6, "get stale", replica_read=True, result="the value")
"""A get that any in-sync replica may answer with a committed value that need not be the newest."""
PUT_IF_ABSENT: Final = add(7, "put if absent", _put_if_absent, effect="put", value=True, ttl=True)
PUT_IF_PRESENT: Final = add(8, "put if present", _put_if_present, effect="put", value=True, ttl=True)
PUT_IF_VERSION: Final = add(9, "put if version", _put_if_version, effect="put", compares=True, value=True, ttl=True)
DELETE_IF_VERSION: Final = add(10, "delete if version", _delete_if_version, effect="delete", compares=True)
INCR: Final = add(11, "incr", _incr, effect="incr", value=True, result="the sum")
APPEND: Final = add(12, "append", _append, effect="append", value=True, result="the new length")
GETSET: Final = add(13, "getset", _getset, effect="put", value=True, ttl=True, result=PREVIOUS_VALUE)
SCAN: Final = add(14, "scan", shard_read=True, value=True, result="a page")
"""A page of a shard's keys with a prefix, in the order of their hashes."""
WATCH: Final = add(15, "watch", shard_read=True, result="events")
"""What a shard committed after a version, for keys with a prefix. The answer may wait until there is something."""
TOUCH: Final = add(16, "touch", _touch, effect="touch", ttl=True)
"""Gives an existing entry a new time to live, or none."""
TTL: Final = add(17, "ttl", _ttl, result="the time that it has left")
SURVEY: Final = add(18, "survey", shard_read=True, value=True, result="pages, or counts")
"""The keys with a prefix in many shards. Shards with many keys are left out."""
INCR_WITH_TTL: Final = add(
    19,
    "incr with ttl",
    _incr_with_ttl,
    effect="incr",
    value=True,
    ttl=True,
    result="the sum",
    feature=features.INCR_OPTIONS,
)
"""An increment that sets the time to live if it creates the entry. An existing entry keeps its expiry."""
INCR_IF_PRESENT: Final = add(
    20, "incr if present", _incr_if_present, effect="incr", value=True, result="the sum", feature=features.INCR_OPTIONS
)
"""An increment that never creates the entry."""
PUT_KEEPING_TTL: Final = add(
    21, "put keeping ttl", _put_keeping_ttl, effect="put", compares=True, value=True, feature=features.KEEP_TTL
)
"""PUT_IF_VERSION that leaves the entry's expiry as it is."""

NEEDS_VALUE: Final = frozenset((GET, GET_ANY, GET_STALE, INCR, INCR_WITH_TTL, INCR_IF_PRESENT, APPEND, GETSET, TOUCH))
"""Operations that need the former value. The others need to know at most whether there is one."""
BLIND_WRITES: Final = frozenset((PUT,))
"""Operations whose answer says nothing of the former state."""


def label_of(op: int) -> str:
    """Its name in metrics; "mixed" for what is not one operation."""
    return TABLE[op].name.replace(" ", "_") if op in TABLE else "mixed"
