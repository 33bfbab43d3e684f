"""Check that a quota evicts only when that is needed (SAFETY 60). This holds under all faults.

The *demand* of a primary in a step is what the namespace had there, what the step has written, and the growth of the
writes and transactions that wait. A step may evict for a quota only if both of these hold:

1. The demand exceeds the primary's allowance.
2. The recent demands of all primaries nearly fill the quota. A node that has found another primary unreachable may rely
   on the manager's figure instead.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from typing import Any, Final

from zkv.checkers.violations import Violation
from zkv.core.keys import anchor_of, is_member
from zkv.core.namespaces import owner_of
from zkv.core.node.memory.growth import size_in_quota
from zkv.core.node.memory.quota import Quota
from zkv.core.node.memory.tallies import wait_ms
from zkv.core.protocol.messages import WritesPart
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import NodeProcess

NEEDS_CHECKED: Final = "needs of evictions checked"
GUESSES: Final = "tallies replaced by the manager's figure"
DELAYS: Final = "writes that wait for memory", "writes beyond an allowance"
EVICTED_FOR: Final = "bytes of the writes for which a quota has evicted"
LEAST_SHARE: Final = 0.9


def written_in(node: NodeProcess, applied: list[WritesPart], name: str) -> Iterator[tuple[Any, int]]:
    """Yield each key or member of a namespace that a step has written at its primary, and its size."""
    store = node.core.state.storage.store
    for part in applied:
        for shard, key, value in zip(part.shards, part.keys, part.values, strict=True):
            if value is not None and node.core.map.shards[shard].primary == node.boot:
                owner = store.value(shard, anchor_of(key)) if is_member(key) else key
                if owner is None or owner_of(owner) == name:
                    yield key, size_in_quota(key, value)


def _delays(node: NodeProcess) -> int:
    return sum(node.core.state.counters[name] for name in DELAYS)


def _demand(quota: Quota) -> int:
    growths = (growth for shards in quota.reservations._growths.values() for growth in shards.values())
    return quota.evictor.own_bytes + quota._wanted_bytes + sum(growth for growth in growths if growth > 0)


class NeedChecker:
    """The demands of one run."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._before: dict[str, tuple[int, int, int, int]] = {}
        """Namespace -> its demand, its allowance, the manager's figure and its bytes in the node's backups."""
        self._setting: object = None
        self._guesses = self._delays = self._evicted_for = 0
        self._demands: defaultdict[str, dict[int, deque[tuple[float, int]]]] = defaultdict(dict)
        """Namespace -> boot id -> (time, demand) of the steps whose demand no later step has reached."""

    def before_step(self, node: NodeProcess) -> None:
        """Record the state of a node that is about to take a step."""
        state = node.core.state
        self._setting = state.quotas.table.digest, state.map.version
        self._guesses, self._delays = state.counters[GUESSES], _delays(node)
        self._evicted_for = state.counters[EVICTED_FOR]
        self._before = {quota.name: self._figures(quota) for quota in node.core.memory.policies.quotas.values()}

    def _figures(self, quota: Quota) -> tuple[int, int, int, int]:
        account = quota.state.storage.store.ledger.accounts[quota.name]
        backup_bytes = sum(account.bytes.values()) - account.own_bytes
        return _demand(quota), *quota.state.quotas.allowances[quota.name], backup_bytes

    def after_step(self, node: NodeProcess, applied: list[WritesPart], evicted_from: set[str]) -> None:
        """Check a step that has applied these writes, and has evicted keys for the quotas of some namespaces."""
        state, now_ms = node.core.state, self._sim.clock.now_ms
        for quota in node.core.memory.policies.quotas.values():
            name, after = quota.name, self._figures(quota)
            before = self._before.get(name, after)
            added = sum(size for _, size in written_in(node, applied, name)) if applied else 0
            if applied:
                added += after[0] - quota.evictor.own_bytes
            if _delays(node) > self._delays and name in evicted_from:
                added += state.counters[EVICTED_FOR] - self._evicted_for  # these writes may have to be sent again
            demand, history = max(before[0] + added, after[0]), self._demands[name].setdefault(node.boot, deque())
            while history and history[-1][1] <= demand:
                history.pop()
            history.append((now_ms, demand))
            if name not in evicted_from or self._setting != (state.quotas.table.digest, state.map.version):
                continue
            self._sim.counters[NEEDS_CHECKED] += 1
            others = max(self._recent_demands(node, name), before[3], after[3])
            if state.counters[GUESSES] > self._guesses:
                others = max(others, before[2], after[2])
            if demand <= min(before[1], after[1]) or demand + others <= LEAST_SHARE * quota.quota_bytes:
                raise Violation(
                    "wrong-eviction",
                    f"{node.pid} has evicted from {name}, which needs only {demand} of {quota.allowed_bytes} bytes "
                    f"there, and {demand + others} of {quota.quota_bytes} in all",
                )

    def _recent_demands(self, node: NodeProcess, name: str) -> int:
        """Return the sum of the other nodes' largest demands during the time that a tally may take and be used."""
        since_ms = self._sim.clock.now_ms - 2 * wait_ms(node.core.state)
        histories = (history for boot, history in self._demands[name].items() if boot != node.boot)
        return sum(next((demand for at_ms, demand in history if at_ms >= since_ms), 0) for history in histories)
