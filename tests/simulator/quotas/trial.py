"""Fill one namespace of a healthy cluster beyond its quota, lower the quota, and remove it.

Without faults and without a memory limit, the result of each write is determined, and the quota is exact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.processes import LONG_TTL_MS, ClientProcess
from tests.simulator.quotas.cluster import QuotaCluster
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.namespaces import is_one_shard, prefix_of
from zkv.core.protocol import wire
from zkv.core.quotas import NO_POLICY, Policy
from zkv.core.shardmap import shard_of

TRIALS: Final = "namespaces filled after healing"
CALL_MS: Final = 3900.0
SETTLE_MS: Final = 6000.0
"""The time limit for a policy to be confirmed, for a cache to shrink, and for the status to show the totals."""
REPORT_MS: Final = 1300.0
"""The time in which every primary reports its bytes, and gets a new allowance."""
VALUES_PER_QUOTA: Final = 12
WRITES: Final = 2 * VALUES_PER_QUOTA
ENTRY_BYTES: Final = 400
"""An upper bound on what an entry of the trial uses besides its value."""
CLEARLY_UNDER: Final = 0.8
"""A write that keeps the namespace below this fraction of its quota must evict nothing, and must not be refused."""

Wait = Callable[[Callable[[], bool], float], bool]


def confirm_policy(sim: QuotaCluster, wait: Wait, name: str, policy: Policy) -> None:
    """Set a policy in a healthy cluster after the operator's earlier commands, and wait until it is confirmed."""
    wait(lambda: not sim.unconfirmed, SETTLE_MS)
    sim.set_policy(name, policy)
    if not wait(lambda: not sim.unconfirmed, SETTLE_MS):
        raise Violation("no-convergence", f"{policy} of {name} is not confirmed in a healthy cluster")


def check_cache_shrinks(sim: QuotaCluster, wait: Wait, name: str, quota_bytes: int) -> None:
    """Check that a namespace which may evict all its keys comes to fit into its quota."""
    if not wait(lambda: sim.stored_bytes(name) <= quota_bytes, SETTLE_MS):
        raise Violation("quota-exceeded", f"{name} does not shrink to {quota_bytes} bytes, but has {sim.sizes(name)}")


class QuotaTrial:
    """The trial of one namespace, which has a quota."""

    def __init__(self, sim: QuotaCluster, wait: Wait, name: str) -> None:
        """`wait` runs the simulation until a condition holds or for so many milliseconds, and says which came first."""
        self._sim = sim
        self._wait = wait
        self._name = name
        self._client = ClientProcess(sim, f"client-q{len(sim.processes)}", subscribed=True)
        sim.processes[self._client.pid] = self._client
        self._numbers = (10**6 + number for number in sim.serials["quota trials"])
        self._map_version = sim.map.version

    @property
    def _policy(self) -> Policy:
        return self._sim.manager.core.state.policies.table.policies[self._name]

    @property
    def _quota_bytes(self) -> int:
        return self._policy.quota_bytes or 0

    @property
    def _evicts(self) -> bool:
        return (self._policy.eviction or self._sim.settings.eviction) != "none"

    def run(self, *, is_uneven: bool) -> None:
        """Run all parts of the trial. If `is_uneven`, the first half of the keys are in one shard."""
        self.empty()
        self.fill(is_uneven=is_uneven)
        self.check_status()
        self.lower_quota()
        self.remove_quota()
        self._client.kill()
        self._sim.counters[TRIALS] += 1

    def empty(self) -> None:
        """Delete all keys of the namespace."""
        keys = list(self.sizes())
        if keys:
            self._call(operations.DELETE, keys)

    def _let_primaries_report(self) -> None:
        self._sim.run(self._sim.clock.now_ms + REPORT_MS)

    def fill(self, *, is_uneven: bool) -> None:
        """Write more than twice the quota, one key at a time."""
        quota_bytes = self._quota_bytes
        length = self._quota_bytes // VALUES_PER_QUOTA
        most_bytes = CLEARLY_UNDER * quota_bytes - length - ENTRY_BYTES
        for key in self._new_keys(WRITES, in_one_shard=WRITES // 2 if is_uneven else 0):
            before = self.sizes()
            (status,) = self._call(operations.PUT, [key], length)
            after = self.sizes()
            has_room = sum(before.values()) <= most_bytes
            if status != wire.OK and (has_room or self._evicts):
                raise Violation("wrong-refusal", f"a write was refused, although {self._describe(before)}")
            if has_room:
                lost = sorted(before.keys() - after.keys())
                if lost:
                    raise Violation("wrong-eviction", f"{lost} were evicted, although {self._describe(before)}")
            if self._is_exceeded():
                raise Violation("quota-exceeded", f"a write was admitted, so that {self._describe(after)}")

    def _is_exceeded(self, reserved_bytes: int = 0) -> bool:
        """Return whether the namespace exceeds its quota. SAFETY 60 permits that if a shard has moved meanwhile."""
        size = self._sim.stored_bytes(self._name) + reserved_bytes
        return size > self._quota_bytes and self._sim.map.version == self._map_version

    def check_status(self) -> None:
        """Check that the manager's status comes to show the keys and bytes of a recount."""

        def shown() -> list[tuple[int, int]]:
            rows = self._sim.manager.core.status()["namespaces"]
            return [(row["keys"], row["bytes"]) for row in rows if row["name"] == self._name]

        def recounted() -> list[tuple[int, int]]:
            sizes = self.sizes()
            return [(len(sizes), sum(sizes.values()))]

        if not self._wait(lambda: shown() == recounted(), SETTLE_MS):
            raise Violation("wrong-count", f"the status shows {shown()}, although {self._describe(self.sizes())}")

    def lower_quota(self) -> None:
        """Halve the quota. A cache must shrink, and any other namespace must accept only writes that do not grow."""
        length = self._quota_bytes // VALUES_PER_QUOTA
        self._set_policy(self._policy._replace(quota_bytes=self._quota_bytes // 2))
        if self._evicts:
            check_cache_shrinks(self._sim, self._wait, self._name, self._quota_bytes)
            return
        self._let_primaries_report()
        keys = list(self.sizes())
        if self._call(operations.PUT, list(self._new_keys(1)), length) != [wire.NO_ROOM]:
            raise Violation("quota-exceeded", f"a new key was admitted, although {self._describe(self.sizes())}")
        statuses = self._call(operations.PUT, keys, length) + self._call(operations.PUT, keys[:1], length // 2)
        if any(statuses):
            raise Violation("wrong-refusal", f"writes to {self._name} that do not grow have the statuses {statuses}")
        self._call(operations.DELETE, keys[:1])

    def remove_quota(self) -> None:
        """Remove the policy, and write a value as large as the quota was."""
        length = self._quota_bytes
        self._set_policy(NO_POLICY)
        if self._call(operations.PUT, list(self._new_keys(1)), length) != [wire.OK]:
            raise Violation("wrong-refusal", f"a write to {self._name} was refused after its quota had been removed")

    def sizes(self) -> dict[str, int]:
        """Return the size of each key that the namespace has at the primaries."""
        return self._sim.sizes(self._name)

    def _describe(self, sizes: dict[str, int]) -> str:
        nodes = [node for node in self._sim.nodes.values() if node.alive]
        allowances = {node.pid: node.core.state.quotas.allowances.get(self._name) for node in nodes}
        return f"{self._name} has {len(sizes)} keys of {sum(sizes.values())} bytes, {self._policy} and {allowances}"

    def _new_keys(self, total: int, in_one_shard: int = 0) -> Iterator[str]:
        keys = (f"{prefix_of(self._name)}trial{number}" for number in self._numbers)
        shards = self._sim.settings.shards
        yield from islice((key for key in keys if is_one_shard(self._name) or not shard_of(key, shards)), in_one_shard)
        yield from islice(keys, total - in_one_shard)

    def _set_policy(self, policy: Policy) -> None:
        confirm_policy(self._sim, self._wait, self._name, policy)

    def _call(self, op: int, keys: Sequence[str], length: int = 0) -> list[int]:
        """Read or delete keys, or put values of this length. Return the statuses."""
        return list(self._completed(self._submit(op, keys, length, CALL_MS)).columns()[2])

    def _submit(self, op: int, keys: Sequence[str], length: int, timeout_ms: float) -> Call:
        sim = self._sim
        kind = operations.TABLE[op].effect
        values = [f"q{next(self._numbers)}".ljust(length, ".") if length else None for _ in keys]
        pairs = zip(keys, values, strict=True)
        recorded = [sim.history.begin(self._client.pid, kind, key, value, sim.clock.now_ms) for key, value in pairs]
        ttls = [LONG_TTL_MS] * len(keys) if length else None  # lets the policy `ttl` evict the keys
        return self._client.submit(op, list(keys), values if length else None, timeout_ms, (recorded, None), ttls=ttls)

    def _send(self, op: int, key: Any, value: bytes | None = None) -> Any:
        """Execute an operation that the history does not record, and return its result."""
        call = self._client.submit(op, [key], None if value is None else [value], CALL_MS, ([], None))
        return self._completed(call).columns()[1][0]

    def _completed(self, call: Call) -> Call:
        sim = self._sim
        until_ms = sim.clock.now_ms + 2 * CALL_MS
        while call in self._client.calls and sim.clock.next(until_ms):
            pass
        if not call.done or call.failures:
            raise Violation("unavailable", f"a write fails with {call.failures}, and {self._describe(self.sizes())}")
        return call
