"""Declare the keys of each operation, and so the rights that a user needs for it (SAFETY 56).

A declaration takes a validated request. It raises `Denied`, or returns the request *confined* to the user: whatever in
it could name something of another user is replaced. An operation that `DECLARATIONS` lacks is refused for all users,
also inside a transaction or a series.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from zkv.core import operations
from zkv.core.keys import (
    EPHEMERAL_LIST,
    TRANSACTION_ID_BYTES,
    TUPLE_PREFIX,
    internal_key,
    partition_prefix,
    split_internal,
)
from zkv.core.namespaces import ConfinedPrefix, owner_of_prefix
from zkv.core.node.access.rights import Denied, LockDenied, Rights
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.storage.locks import may_change
from zkv.core.protocol import fields, wire
from zkv.core.protocol.steps import DraftCall, TransactionStep
from zkv.core.protocol.waits import PREFIX
from zkv.core.protocol.wire import Malformed

Declaration = Callable[[Rights, ClientRequest], ClientRequest]


def check_declared(rights: Rights, ops: Iterable[int]) -> None:
    """Raise `Denied` if one of the operations has no declaration."""
    for op in ops:
        if op not in DECLARATIONS:
            raise Denied(f"the user {rights.name} may not use the operation {op}, which does not declare its keys")


# --- keys and ranges --------------------------------------------------------------------------------------------------


def _keys(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Each operation uses the entry or the collection under its key."""
    rights.check_keys(request.keys, False)
    if isinstance(request.op, bytes):
        pairs = zip(request.keys, request.op, strict=True)
        rights.check_keys([key for key, op in pairs if op in operations.WRITES], True)
    return request


def _written_keys(rights: Rights, request: ClientRequest) -> ClientRequest:
    rights.check_keys(request.keys, True)
    return request


def _calls(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Each value holds operations on its key. They are applied only if the request is a write."""
    rights.check_keys(request.keys, request.writes)
    for call in request.values or ():
        check_declared(rights, [inner.op for inner in (call.ops if isinstance(call, DraftCall) else call)])
    return request


def _sizes(rights: Rights, request: ClientRequest) -> ClientRequest:
    rights.check_keys(request.keys, False)
    return request


def _room(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Leave out the figures of the whole node, which would show the sizes of other namespaces."""
    return _sizes(rights, request)._replace(operands=[fields.CONFINED] * len(request.keys))


def _ranges(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Each operation reads keys that begin with the partition of its lower bound."""
    rights.check_keys(list(map(partition_prefix, request.keys)), False)
    return request


# --- prefixes ---------------------------------------------------------------------------------------------------------


def _prefixes(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Each operation reads the keys with a prefix."""
    for prefix in set(request.keys):
        rights.check_namespace(owner_of_prefix(prefix), False)
    return request


def _scans(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Like `_prefixes`, but a frozen scan of the empty prefix or of `EPHEMERAL_LIST` spans all namespaces."""
    prefixes = []
    for prefix, scan_id in zip(request.keys, request.values or (), strict=True):
        is_frozen = fields.scan_options(scan_id).mode == wire.SCAN_FROZEN
        if is_frozen and prefix == EPHEMERAL_LIST:
            prefixes.append(ConfinedPrefix.of(prefix, rights.readable))
        else:
            namespace = None if is_frozen and not prefix else owner_of_prefix(prefix)
            rights.check_namespace(namespace, False)
            prefixes.append(prefix)
    return request._replace(keys=prefixes)


def _watched(rights: Rights, prefix: str | bytes) -> str | bytes:
    if prefix == TUPLE_PREFIX:  # no prefix selects just the tuple keys of one namespace
        return ConfinedPrefix.of(TUPLE_PREFIX, rights.readable)
    rights.check_namespace(owner_of_prefix(prefix), False)
    return prefix


def _watches(rights: Rights, request: ClientRequest) -> ClientRequest:
    confined = {prefix: _watched(rights, prefix) for prefix in set(request.keys)}
    return request._replace(keys=[confined[prefix] for prefix in request.keys])


def _poll(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Each new interest reads a key or a prefix."""
    assert request.values is not None
    (poll,) = request.values
    rights.check_keys([key for _, kind, key, *_ in poll.added if kind != PREFIX], False)
    added = [[*row[:2], _watched(rights, row[2]), *row[3:]] if row[1] == PREFIX else row for row in poll.added]
    return request._replace(values=[poll._replace(added=added)])


def _queue_lists(rights: Rights, request: ClientRequest) -> ClientRequest:
    """A list of all namespaces is confined to the readable ones. An empty list of another would be a wrong answer."""
    for prefix in set(request.keys):
        if prefix:
            rights.check_namespace(owner_of_prefix(prefix), False)
    return request._replace(keys=[ConfinedPrefix.of(b"", rights.readable)] * len(request.keys))


def _dump_control(rights: Rights, request: ClientRequest) -> ClientRequest:
    """The dump reads the namespace that the keys name. `DumpBarrier` limits how long it holds up others."""
    for prefix in set(request.keys):
        rights.check_namespace(owner_of_prefix(prefix) if prefix else None, False)
    return request


# --- transactions -----------------------------------------------------------------------------------------------------


def _own_transaction(rights: Rights, transaction: bytes) -> bytes:
    """Return the id under which the nodes know a transaction of the user. No other user can produce it."""
    if len(rights.tag + transaction) > TRANSACTION_ID_BYTES:
        raise Malformed(f"invalid step: a user's transaction id has at most {TRANSACTION_ID_BYTES - 8} bytes")
    return rights.tag + transaction


def _own_records(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Each operation uses only the record or intent of its own transaction."""
    names = map(split_internal, request.keys)
    return request._replace(keys=[internal_key(shard, _own_transaction(rights, name)) for shard, name in names])


def _outcomes(rights: Rights, request: ClientRequest) -> ClientRequest:
    """The writes that COMMIT and FINISH apply were checked when they were prepared."""
    rights.check_writer()
    return _own_records(rights, request)


def _steps(rights: Rights, request: ClientRequest) -> ClientRequest:
    """A lock holds up writers, so a step that leaves one needs the right to write even what it only reads."""
    locks = request.op != operations.ATOMIC
    steps: Sequence[TransactionStep] = request.values or ()
    for step in steps:
        check_declared(rights, [inner.op for inner in step.ops])
        rights.check_keys([inner.key for inner in step.ops if may_change(inner)], True)
        _check_used_keys(rights, step, locks=locks)
    if locks or any(step.decided for step in steps):
        rights.check_writer()
    own = [step._replace(decided=_own_transaction(rights, step.decided)) if step.decided else step for step in steps]
    return _own_records(rights, request._replace(values=own))


def _check_used_keys(rights: Rights, step: TransactionStep, *, locks: bool) -> None:
    """Check that the user may read all keys and ranges of a step, and may write them if the step locks them."""
    used: list[Any] = [inner.key for inner in step.ops] + [read.key for read in step.reads]
    used += [partition_prefix(span.low) for span in step.ranges]
    try:
        rights.check_keys(used, locks)
    except Denied as denied:
        rights.check_keys(used, False)  # raises if more than the lock is at fault
        raise LockDenied(f"{denied}, and this transaction must lock even the keys that it only reads") from None


def _declare(declaration: Declaration, names: str) -> dict[int, Declaration]:
    return {getattr(operations, name): declaration for name in names.split()}


DECLARATIONS: Final[dict[int, Declaration]] = {
    **_declare(_keys, "GET GET_ANY GET_STALE CACHED_GET CACHED_EXISTS EXISTS TTL KIND HOLD"),
    **_declare(_written_keys, "PUT PUT_IF_ABSENT PUT_IF_PRESENT PUT_IF_VERSION PUT_KEEPING_TTL GETSET APPEND"),
    **_declare(_written_keys, "PUT_VALUE PUT_VALUE_IF_PRESENT DELETE DELETE_IF_VERSION TOUCH RENEW"),
    **_declare(_written_keys, "INCR INCR_WITH_TTL INCR_IF_PRESENT INCR_INTEGER INCR_DECIMAL"),
    **_declare(_room, "ROOM"),
    **_declare(_calls, "COLLECTION EVALUATE DRAFT SERIES READ_SERIES REPLACE"),
    **_declare(_ranges, "RANGE"),
    **_declare(_sizes, "SIZE WAITERS"),
    **_declare(_scans, "SCAN"),
    **_declare(_prefixes, "SURVEY"),
    **_declare(_watches, "WATCH"),
    **_declare(_poll, "POLL"),
    **_declare(_queue_lists, "QUEUES GROUPS USAGE"),
    **_declare(_dump_control, "BARRIER RELEASE"),
    **_declare(_steps, "ATOMIC LOCK PREPARE"),
    **_declare(_outcomes, "COMMIT FINISH"),
    **_declare(_own_records, "ABORT"),
}
ON_ONE_KEY: Final = frozenset(
    op for op, declaration in DECLARATIONS.items() if declaration in (_keys, _written_keys, _calls)
)
"""The operations that need nothing but the right to read their key, or to write it if they are writes."""


def confine(rights: Rights, request: ClientRequest) -> ClientRequest:
    """Return a validated request as it may be executed for a user. Raises `Denied` or `Malformed`."""
    if isinstance(request.op, bytes):  # only operations on single keys are mixed
        check_declared(rights, set(request.op))
        return _keys(rights, request)
    check_declared(rights, (request.op,))
    return DECLARATIONS[request.op](rights, request)
