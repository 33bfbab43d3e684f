"""Refuse a write that would erase a stored field which this program's class lacks.

An object keeps such fields (`zkv.values.unknown`), but a copy of it has none. A process that has met such a field
therefore reads what a write replaces, if the new value has an object without that field. Other processes, in which
`OUTDATED` is empty, do not call this module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeVar

from zkv.client.plans import ClientIdentity, Many, One, Plan, PlanRunner, Procedure, bind_operation
from zkv.client.results import StoredKey
from zkv.client.translate import replies_of
from zkv.core import operations
from zkv.core.durations import Duration
from zkv.errors import ZkvError
from zkv.values.unknown import OUTDATED, check_replacement, lacks_unknown_field

T = TypeVar("T")
CallCollection = Callable[[StoredKey, Sequence[Any]], Procedure[Any]]

_REPLACING: Final = frozenset(
    [operations.PUT, operations.PUT_IF_PRESENT, operations.PUT_IF_VERSION, operations.GETSET, *operations.KEEPING_TTL]
)


def bind_checked_writes(front_end: type) -> None:
    """Give a client class the methods that replace the value of a key. Call this before `bind_operations`."""
    for name in ("put", "cas", "getset"):
        bind_operation(front_end, name, _run_write)


def _run_write(client: PlanRunner, plan: One[Any]) -> Any:
    if OUTDATED and may_erase(plan):
        return client._run(after_check(check_keys(client, [plan], plan.timeout_s), plan))
    return client._run(plan)


def may_erase(plan: One[Any]) -> bool:
    """Return whether a plan can replace the value of its key with one that lacks an unknown field."""
    must_be_missing = plan.operand == 0
    return plan.op in _REPLACING and not must_be_missing and lacks_unknown_field(plan.value)


def after_check(check: Procedure[None], plan: Plan[T]) -> Procedure[T]:
    """Run a plan unless the check raises."""
    yield from check
    if isinstance(plan, One | Many):
        result: T = yield plan
    else:
        result = yield from plan
    return result


def check_keys(client: ClientIdentity, plans: Iterable[One[Any]], timeout_s: Duration | None) -> Procedure[None]:
    """Raise UsageError if one of the plans would erase an unknown field in the value of its key."""
    doubtful = [plan for plan in plans if may_erase(plan)]
    if not doubtful:
        return
    keys = [plan.key for plan in doubtful]
    replies = yield Many(operations.GET, keys, lambda call, _: replies_of(call, client.manager), timeout_s=timeout_s)
    for plan, reply in zip(doubtful, replies, strict=True):
        if isinstance(reply, ZkvError):
            raise reply
        check_replacement(reply.value, plan.value)


def check_items(call_collection: CallCollection, key: StoredKey, call: Sequence[Any]) -> Procedure[None]:
    """Raise UsageError if the call would erase an unknown field in an item of a hash or a deque."""
    verb, *arguments = call
    if verb == "hash.update":
        doubtful = [(field, value) for field, value in arguments[0] if lacks_unknown_field(value)]
        while doubtful:
            page = yield from call_collection(key, ("hash.mget", [field for field, _ in doubtful]))
            for stored, (_, value) in zip(page, doubtful, strict=False):
                check_replacement(stored, value)
            del doubtful[: len(page)]
    elif verb == "deque.replace":
        index, value = arguments
        if lacks_unknown_field(value):
            stop = None if index == -1 else index + 1
            page, _ = yield from call_collection(key, ("deque.page", index, stop, 1))
            for stored in page:
                check_replacement(stored, value)
