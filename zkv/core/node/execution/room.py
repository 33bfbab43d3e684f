"""Ask the budgets to admit the steps of transactions, the calls on collections and the instalments of loads.

What counts is the growth of a transaction at this node, summed over its shards in the order in which they are prepared.
A later shard may offset the growth of an earlier one. If a node with a full budget holds the home and another shard,
the decision is therefore postponed to COMMIT, which may still fail. What this needs is not replicated: a new primary
commits what it finds prepared, which is at most the reserve of its memory and one transaction.

What a quota admits for an intent, or for members that are written ahead, stays reserved until the transaction ends (see
`memory.reservations`).

A cache evicts nothing for a transaction that may still abort. It only checks that it could evict enough, and does so
when the transaction is applied.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain, islice
from typing import Final

from zkv.core.keys import split_internal
from zkv.core.node.execution.staging import Failed, Row, Staging
from zkv.core.node.memory.budget import EVICTING, POSTPONED_SHARE, Budget, Demand
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.memory.evictable import MAX_EXAMINED
from zkv.core.node.memory.expiration import Expiration
from zkv.core.node.memory.memory_limit import WAITS_FOR_ROOM
from zkv.core.node.memory.quota import WAITS_FOR_QUOTA
from zkv.core.node.memory.reservations import intents_of
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key
from zkv.core.protocol import wire
from zkv.core.protocol.steps import Intent

CAUSES_OF_WAITING: Final = WAITS_FOR_ROOM, WAITS_FOR_QUOTA


def use_keys(expiration: Expiration, budgets: Budgets, shards: Sequence[int], keys: Sequence[Key]) -> bool:
    """Expire these entries if they are due, and mark them as used. Return False if one is due but locked."""
    if expiration.is_behind and not expiration.expire_on_access(shards, keys):
        return False
    if budgets.is_active:
        budgets.record_access(shards, keys)
    return True


def admit_writes(
    budgets: Budgets,
    staging: Staging,
    rows: Sequence[Row],
    keys: Sequence[Key],
    holder: bytes | None = None,
    *,
    puts_back: bool = False,
) -> None:
    """Raise `Failed` unless these staged writes may be applied now. Entries other than `keys` may be evicted.

    `holder` is the internal key of their transaction, if that holds locks.
    """
    if not budgets.is_active:
        return
    _admit_pop_of_job(budgets, staging, keys)
    needs_room = staging.may_grow or (staging.pops and budgets.state.wal.disk.is_full)
    if not needs_room:
        return
    growths, transient = staging.node_growths(rows)
    demand = _demand(staging, keys, holder, transient)
    if puts_back:
        demand = demand._replace(puts_back=True, transient_bytes=0)  # items that waited would be lost with their client
    _admit(budgets, growths | staging.quota_growths(rows), demand)


def admit_aside(budgets: Budgets, staging: Staging, rows: Sequence[Row], key: Key, aside_bytes: int) -> None:
    """Like `admit_writes`, for members of a collection that is to replace `key`.

    `aside_bytes` is the size of such members in its namespace. They have a separate room of the size of the quota.
    """
    quota = budgets.policies.quota_of(key)
    if quota and aside_bytes > max(quota.max_bytes, quota.evictor.own_bytes):
        raise _failure(quota.refuse(), quota)
    growths, transient = staging.node_growths(rows)
    _admit_open(budgets, growths, _demand(staging, [key], None, transient)._replace(kept={key}))


def admit_ahead(
    budgets: Budgets, holder: bytes, staging: Staging, ahead: Sequence[Row], keys: Sequence[Key], put_bytes: int
) -> None:
    """Like `admit_intent`, for members that are written ahead.

    The node stores them at once. A quota does not count them yet, and reserves the growth of all staged writes.
    """
    if not budgets.is_active:
        return
    growths, transient = staging.node_growths(ahead)
    reserved = staging.quota_growths(staging.rows)
    demand = _demand(staging, keys, holder, transient)
    _check_least_size(growths | reserved, put_bytes, demand)
    for quota, growth in reserved.items():
        growths[quota] = growth + quota.reservations.growth_elsewhere(holder)
    postponed = _admit_open(budgets, growths, demand)
    for quota, growth in reserved.items():
        quota.reservations.add(holder, growth, is_postponed=quota in postponed)


def admit_intent(
    budgets: Budgets,
    holder: bytes,
    intent: Intent,
    intent_bytes: int,
    staging: Staging,
    keys: Sequence[Key],
    put_bytes: int,
) -> None:
    """Raise `Failed` unless the budgets admit the growth of an intent or postpone that. Record it in either case.

    `put_bytes` is the least size of the transaction's entries in all shards.
    """
    if not budgets.is_active:
        return
    _admit_pop_of_job(budgets, staging, keys)
    own = staging.node_growths(intent.rows)[0] | staging.quota_growths(intent.rows)
    demand = _demand(staging, keys, holder, intent_bytes)._replace(is_intent=True)
    _check_least_size(own, put_bytes, demand)
    growths = {}
    for budget, growth in own.items():
        if budget.reservations.postponed_growth(holder) is not None:
            demand = demand._replace(adds_data=True)  # this step also decides on the writes of an earlier one
        elif growth <= 0 and not budget.has_victims:
            growths[budget] = growth  # the earlier steps have their room, which they may have borrowed
            continue
        growths[budget] = growth + budget.reservations.growth_elsewhere(holder)
    postponed = _admit_open(budgets, growths, demand, may_postpone=_may_postpone(budgets, holder, intent))
    for budget, growth in own.items():
        budget.reservations.add(holder, growth, is_postponed=budget in postponed)


def admit_commit(budgets: Budgets, holder: bytes) -> None:
    """Raise `Failed` unless a transaction may commit, if the admission of its growth was postponed."""
    postponed = _postponed_growths(budgets, holder)
    if not postponed:
        return
    locked = _locked_by(budgets.state, holder)
    growths = {}
    for budget, growth in postponed.items():
        if budget.has_room(growth, holder):
            continue
        if budget.evicts_ahead or budget.plan(growth, locked, holder) not in EVICTING:
            growths[budget] = growth  # otherwise `evict_for_committed` makes its room
    _admit(budgets, growths, Demand(locked, locked, holder))
    evict_for_committed(budgets, holder)


def evict_for_committed(budgets: Budgets, holder: bytes) -> None:
    """Make the room that a transaction has not reserved, now that it is certain to be applied."""
    for budget, growth in _postponed_growths(budgets, holder).items():
        budget.evict_for_committed(growth, _locked_by(budgets.state, holder), holder)
        budget.reservations.confirm(holder)


def _admit_pop_of_job(budgets: Budgets, staging: Staging, keys: Sequence[Key]) -> None:
    """Raise `Failed` if a worker would lose a job that the staged writes pop from one of `keys`."""
    if not staging.pops_job or staging.may_grow or staging.is_move:
        return  # a transaction that also stores something records the job itself
    for key in keys:
        for budget in budgets.of(key):
            if not budget.has_room_for_record():
                raise _failure(budget.refuse(), budget)


def _admit(budgets: Budgets, growths: Mapping[Budget, int], demand: Demand) -> None:
    refusal = budgets.admit(growths, demand)
    if refusal:
        raise _failure(*refusal)


def _admit_open(
    budgets: Budgets, growths: Mapping[Budget, int], demand: Demand, *, may_postpone: bool = False
) -> set[Budget]:
    """Like `_admit`, for a transaction or load that may still abort. Return the budgets that COMMIT must ask again."""
    due = dict(growths)
    postponed = set()
    for budget, growth in growths.items():
        if budget.fits(growth, demand):
            continue
        if _evicts_later(budget, growth, demand):
            del due[budget]
            if not budget.evicts_ahead:
                postponed.add(budget)
        elif may_postpone and growth <= budget.max_bytes and not budget.has_victims:
            if budget.reservations.postponed_by_others(demand.holder) > POSTPONED_SHARE * budget.max_bytes:
                raise Failed(wire.CONFLICT)
            due[budget] = 0  # only the intent itself needs room now
            postponed.add(budget)
    _admit(budgets, due, demand)
    return postponed


def _evicts_later(budget: Budget, growth: int, demand: Demand) -> bool:
    """Return whether a transaction needs evictions, which can follow its commit. Raises `Failed` if it must wait."""
    status = budget.defer_evictions(growth, demand)
    if status:
        raise _failure(status, budget)
    return status == wire.OK


def _check_least_size(growths: Mapping[Budget, int], put_bytes: int, demand: Demand) -> None:
    """Raise `Failed` if a transaction grows in a cache that could never hold its entries."""
    for budget, growth in growths.items():
        if growth > 0 and not budget.may_hold(put_bytes, demand.spared or frozenset()):
            raise _failure(budget.refuse(), budget)


def _failure(status: int, budget: Budget) -> Failed:
    if status == wire.CONFLICT:
        return Failed(status)
    return Failed(status, [0, budget.details], budget.cause_of_waiting)


def _demand(staging: Staging, keys: Sequence[Key], holder: bytes | None, transient_bytes: int) -> Demand:
    locked = _locked_by(staging.state, holder) if keys and holder is not None else set()
    return staging.demand(keys, locked, holder, transient_bytes)


def _locked_by(state: NodeState, holder: bytes) -> set[Key]:
    """Return the keys that a transaction has locked at this node, or the first `MAX_EXAMINED` of them."""
    claims = (chain(own.claim.reads, own.claim.writes) for own in intents_of(state.storage.store.locks, holder))
    return set(islice(chain.from_iterable(claims), MAX_EXAMINED))


def _may_postpone(budgets: Budgets, holder: bytes, intent: Intent) -> bool:
    """Return whether this node has the home of a transaction and another of its shards."""
    active = budgets.memory.primary.active
    if split_internal(holder)[0] == intent.home:
        return not active.isdisjoint(intent.participants)
    return intent.home in active


def _postponed_growths(budgets: Budgets, holder: bytes) -> dict[Budget, int]:
    """Return the growth of a transaction in each budget that has postponed its admission."""
    growths: dict[Budget, int] = {}
    if not budgets.is_active:
        return growths
    for budget in (*budgets.policies.quotas.values(), *budgets.of(None)):
        growth = budget.reservations.postponed_growth(holder)
        if growth is not None:
            growths[budget] = growth
    return growths
