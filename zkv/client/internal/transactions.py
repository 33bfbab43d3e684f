"""Asyncio transactions and atomic pipelines with watched keys, buffered writes and moves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from zkv.client.arguments import checked_key, checked_keys, checked_ttl_ms
from zkv.client.async_client import AsyncClient
from zkv.client.collections.deques import AsStored
from zkv.client.namespaces import stored_key
from zkv.client.pipelines import AsyncPipeline
from zkv.client.plans import One
from zkv.client.results import Key, StoredKey
from zkv.client.transactions.atomic import execute_atomically
from zkv.client.transactions.contention.key_queues import KeyQueues, Ticket
from zkv.client.transactions.coordinator import EXTRA_TIME
from zkv.client.transactions.function import BoundFunction
from zkv.client.transactions.interface import AsyncTransaction
from zkv.client.transactions.reads import UnassignedIds
from zkv.client.transactions.step_sender import BRIEF_PREPARE_S
from zkv.client.transactions.watched_keys import UNWATCHED, WatchedKey, WatchedKeyChanged, WatchedKeys, observe
from zkv.core import operations
from zkv.core.protocol import wire
from zkv.core.protocol.collections import ALONE, PUT_BACK, READS, VERBS, verb_of
from zkv.core.protocol.steps import Op
from zkv.errors import ZkvError

T = TypeVar("T")


def atomic_pipeline(
    client: AsyncClient, watched: WatchedKeys, timeout_s: float | None, *, waits: bool
) -> AsyncPipeline:
    """Return a pipeline that fails if a watched key has changed. Unless it `waits`, it also fails on a locked key."""
    pipeline = client.pipeline(atomic=True, return_exceptions=True, timeout_s=timeout_s)
    pipeline._waits = waits
    pipeline._watched = watched
    return pipeline


def put_atomically(
    client: AsyncClient,
    keys: Sequence[StoredKey],
    puts: Sequence[tuple[str | bytes, float | None]],
    watched: WatchedKeys,
    timeout_s: float | None,
    *,
    waits: bool,
) -> Awaitable[object]:
    """Do what an `atomic_pipeline` of puts does, but build no results. `puts` has the string and TTL of each key."""
    values = client._codec.encode_column([value for value, _ in puts])
    plans = [
        One(operations.PUT, key, _no_result, value=value, ttl_ms=checked_ttl_ms(ttl_s))
        for key, value, (_, ttl_s) in zip(checked_keys(keys), values, puts, strict=True)
    ]
    return client._run(execute_atomically(client, plans, client._timeout_ms(timeout_s), waits=waits, watched=watched))


def _no_result(reply: object, shard_map: object) -> None:
    return None


def transact_on(
    client: AsyncClient,
    keys: Iterable[StoredKey],
    body: Callable[[AsyncTransaction], Awaitable[T]],
    timeout_s: float,
    watched: WatchedKeys,
) -> Awaitable[T]:
    """Run a transaction that waits for its turn on `keys` before its first run.

    It never waits for a turn within a run. A script would keep its interpreter meanwhile, and the script that has the
    turn might need one.
    """
    function = BoundFunction(body, (), {})
    function.code_id = None  # only a function that is recognized waits before its first read
    return client._transact_on(keys, function, timeout_s, watched)


def keep_deleted_puts(tx: AsyncTransaction) -> None:
    """Let the commit write a missing key that the transaction puts and deletes again, so that a WATCH notices it."""
    tx._keep_deleted_puts()


def buffer_writes(tx: AsyncTransaction, sends: Iterable[Callable[[AsyncPipeline], Any]]) -> bool:
    """Leave deletes and writes to collections to the commit, which fails if it cannot execute one of them whole.

    Return False, and buffer nothing, if any of them is another operation or does not fit into one request.
    """
    assert isinstance(tx._client, AsyncClient)
    pipeline = tx._client.pipeline()
    try:
        for send in sends:
            send(pipeline)
    except ZkvError:
        return False
    plans = [plan for plan, _ in pipeline._queued]
    if not all(map(_is_bufferable, plans)):
        return False
    for plan in plans:
        stored = tx._stored(plan.key)
        if plan.op == operations.DELETE:
            tx._write_plain(Op(plan.op, stored))
            continue
        verb = verb_of(plan.value)
        operand = 0 if verb == "deque.pop_text" else ALONE  # that pop is always whole, and its result may be large
        tx._write(Op(plan.op, stored, plan.value, operand, plan.ttl_ms), tx._writes_to(plan.key))
        if verb == "stream.add":
            tx._unreadable_streams.add(stored)
    return True


def _is_bufferable(plan: One[Any]) -> bool:
    if plan.op != operations.COLLECTION:
        return plan.op == operations.DELETE
    verb = VERBS[verb_of(plan.value)]
    return verb.effect != READS


def declare_move(tx: AsyncTransaction, target: Key) -> None:
    """Say that further writes to `target` store what is removed from another key, so that a full node accepts them."""
    tx._footprint.move_targets.add(stored_key(tx._client.namespace, checked_key(target)))


@contextmanager
def moving_to(tx: AsyncTransaction, target: Key) -> Iterator[None]:
    """Like `declare_move`, but only for the writes within the block."""
    declare_move(tx, target)
    try:
        yield
    finally:
        tx._footprint.move_targets.discard(stored_key(tx._client.namespace, checked_key(target)))


async def move_back(source: Key, target: Key, from_left: bool, to_left: bool, item: Any, tx: AsyncTransaction) -> None:
    """Undo the move of an item between deques, unless another client has removed it. `tx` must do nothing else."""
    tx._commit_alone()  # only the commit finds the item's place, so no other transaction may read the pending write
    declare_move(tx, source)
    if await tx.deque(target).discard(AsStored(item), 1, reverse=not to_left):
        key = checked_key(source)
        call = wire.pack(("deque.push", [tx._codec.encode(item)], from_left, None))
        tx._write(Op(operations.COLLECTION, tx._stored(key), call, PUT_BACK), tx._writes_to(key))


def extend_deadline(tx: AsyncTransaction) -> float:
    """Move a transaction's deadline by the `EXTRA_TIME` that it has earned so far, and return those milliseconds."""
    return tx._coordinator.extra_ms()


def any_exists(tx: AsyncTransaction, keys: Sequence[Key]) -> Awaitable[bool]:
    """Return whether any of the keys exists, without reading their values."""
    return tx._any_exists(keys)
