"""Evict keys for the operations of a request that will write and be admitted, and for no others (SAFETY 60).

Evictions take versions, so they must precede the execution of the request. If it may lack room, its operations are
therefore evaluated twice.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from zkv.core import operations
from zkv.core.node.entries.sizes import size_of
from zkv.core.node.entries.stored import SPILLED, Entry, unpack_entry
from zkv.core.node.memory.budget import Budget
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.memory.growth import most_growth
from zkv.core.node.requests.replies import MAX_REPLY_BYTES
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key

Write = tuple[int, Key, tuple[Any, int], tuple[Any, int]]
"""The shard, the key, and its old and new (value, expiry)."""


def make_room(budgets: Budgets, request: ClientRequest, chosen: Sequence[int]) -> bool:
    """Evict entries if the chosen operations need room. Return whether all of their puts are admitted."""
    keys = request.keys
    if not chosen or not request.writes:
        return True
    if request.values is None and request.expiries is None:  # it brings nothing to store
        return True
    bound = most_growth(keys, request.values or ())  # this lets most requests skip the evaluation below
    positions: dict[Budget, Sequence[int]] = dict.fromkeys(budgets.of(None), chosen)
    if budgets.policies.quotas:
        positions.update(budgets.policies.by_quota(keys, chosen).items())
    full = [budget for budget in positions if not budget.has_room(bound)]
    if not full:
        return True
    memory = budgets.memory
    writes = dict(expected_writes(budgets.state, request, chosen))
    spared = set(keys)
    has_room = True
    full.sort(key=lambda budget: budget is memory)  # the evictions of a quota free memory too
    for budget in full:
        growths = {at: budget.growth(*writes[at]) for at in positions[budget] if at in writes}
        possible = list(growths)
        if memory in full and budget is not memory:  # it evicts only for the writes that will have memory too
            possible = [at for at in growths if memory.will_have_room(memory.growth(*writes[at]), {keys[at]})]
        budget.evict_for([growths[at] for at in possible], spared)
        if budget.has_room(sum(growth for growth in growths.values() if growth > 0)):
            continue
        has_room = False
        if budget is not full[-1]:
            for at in _without_room(budget, growths):
                del writes[at]  # it may not be executed now, so no other budget must evict for it
    return has_room


def _without_room(budget: Budget, growths: dict[int, int]) -> Iterator[int]:
    """Yield the positions of the writes that do not fit into a budget now."""
    total = 0
    for at, growth in growths.items():
        if growth > 0 and not budget.has_room(total + growth):
            yield at
        else:
            total += max(growth, 0)


def expected_writes(state: NodeState, request: ClientRequest, chosen: Sequence[int]) -> Iterator[tuple[int, Write]]:
    """Yield the position and the write of each operation that would change its key if there were room."""
    store = state.storage.store
    copied_bytes = 0
    written: dict[Key, Entry] = {}
    for at in chosen:
        op = request.op_at(at)
        shard = request.shards[at]
        key = request.keys[at]
        if op not in operations.WRITES or store.locks.blocks(shard, key, writes=True):
            continue
        entry = written.get(key) or unpack_entry(store.entry(shard, key))
        _, old_value, old_expires_ms = entry
        value = request.values[at] if request.values else None
        expires_ms = request.expiries[at] if request.expiries else 0
        if op != operations.PUT:
            if op in operations.NEEDS_VALUE:
                if old_value is SPILLED or copied_bytes > MAX_REPLY_BYTES:
                    continue
                copied_bytes += size_of(old_value)
            operand = request.operands[at] if request.operands else 0
            limit_bytes = state.settings.value_limit_bytes
            arguments = operations.Arguments(value, operand, expires_ms, limit_bytes, state.cluster_ms)
            outcome = operations.EVALUATIONS[op](*entry, arguments)
            if not outcome.changes:
                continue
            value = outcome.value
            expires_ms = outcome.expires_ms
        written[key] = -1, value, expires_ms  # no condition can name the version that it will get
        yield at, (shard, key, (old_value, old_expires_ms), (value, expires_ms))
