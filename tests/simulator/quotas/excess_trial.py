"""Try to exceed the quota of a namespace that does not evict, with competing writers and with moves."""

from __future__ import annotations

from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.quotas.step_checks import MOVE_MARGIN
from tests.simulator.quotas.trial import CALL_MS, VALUES_PER_QUOTA, QuotaTrial
from zkv.core import operations
from zkv.core.keys import internal_key
from zkv.core.protocol import wire
from zkv.core.protocol.messages import packed
from zkv.core.protocol.steps import Op, TransactionStep
from zkv.core.quotas import NO_POLICY, Policy
from zkv.core.shardmap import shard_of

MOVES: Final = "moves into a full namespace"
SHARED: Final = "quotas kept while writers competed"
QUOTA_BYTES: Final = 10_000
OFFER_MS: Final = 200.0
"""The timeout of writes that may wait for room in vain. Nodes keep a prepared transaction for much longer."""
MOST_BYTES: Final = MOVE_MARGIN * QUOTA_BYTES
TARGETS: Final = 5
"""So many values do not fit into the excess."""


class ExcessTrial(QuotaTrial):
    """The trial of one namespace. Its moves remove no source, which the primary of the targets cannot know."""

    def check_excess(self) -> None:
        """Check that no room is used twice, and that only moves exceed the quota."""
        self.empty()
        self._set_policy(Policy(QUOTA_BYTES, "none"))
        self._let_primaries_report()
        for part in (self._write_while_allowances_are_lost, self._write_beside_transaction, self._move_values):
            self.empty()
            part()
        self._set_policy(NO_POLICY)
        self._client.kill()

    def _write_while_allowances_are_lost(self) -> None:
        sim = self._sim
        interceptor = self._sim.interceptor
        informed = sim.by_boot[sim.map.shards[0].primary]
        sim.interceptor = lambda kind, _, receiver, __: kind == wire.ALLOWANCES and receiver is not informed
        self._offer(VALUES_PER_QUOTA * 3 // 4, is_uneven=True)
        self._offer(VALUES_PER_QUOTA, is_uneven=False)
        sim.interceptor = interceptor

    def _write_beside_transaction(self) -> None:
        (key,) = self._new_keys(1)
        length = QUOTA_BYTES // 2
        shard = shard_of(key, self._sim.settings.shards)
        step = TransactionStep([], [], [Op(operations.PUT, key, "." * length)], shard)
        self._send(operations.PREPARE, internal_key(shard, b"sharing"), packed(step))
        self._offer(VALUES_PER_QUOTA * 3 // 4, is_uneven=False, reserved_bytes=length)
        self._send(operations.ABORT, internal_key(shard, b"sharing"))

    def _offer(self, total: int, *, is_uneven: bool, reserved_bytes: int = 0) -> None:
        """Put so many values at once. Each may succeed, be refused or time out."""
        keys = list(self._new_keys(total, in_one_shard=total if is_uneven else 0))
        self._submit(operations.PUT, keys, QUOTA_BYTES // VALUES_PER_QUOTA, OFFER_MS)
        self._wait(bool, 2 * OFFER_MS)
        if self._is_exceeded(reserved_bytes):
            raise Violation("quota-exceeded", f"beside {reserved_bytes} prepared bytes, {self._describe(self.sizes())}")
        self._sim.counters[SHARED] += 1

    def _move_values(self) -> None:
        """Fill the namespace, and move values into one of its shards until that is refused."""
        self.fill(is_uneven=False)
        self._let_primaries_report()
        self._sim.quota_checker.with_moves.add(self._name)
        first, *others = self._new_keys(TARGETS, in_one_shard=TARGETS)
        if self._is_admitted(operations.ATOMIC, first, is_move=None):
            raise Violation("quota-exceeded", f"a step was admitted, so that {self._describe(self.sizes())}")
        if not all(self._is_admitted(op, first) for op in (operations.PREPARE, operations.ATOMIC)):
            raise Violation("wrong-refusal", f"a move was refused, although {self._describe(self.sizes())}")
        self._sim.counters[MOVES] += 1 + sum(self._is_admitted(operations.ATOMIC, key) for key in others)
        if sum(self.sizes().values()) > MOST_BYTES:
            raise Violation("quota-exceeded", f"moves were admitted, so that {self._describe(self.sizes())}")
        # The history has no writes of the targets, so a later dump must not find them.
        self._completed(self._client.submit(operations.DELETE, [first, *others], None, CALL_MS, ([], None)))

    def _is_admitted(self, op: int, target: str, is_move: int | None = 1) -> bool:
        """Send an ATOMIC that puts a value, or a PREPARE and its ABORT. The history records neither."""
        shard = shard_of(target, self._sim.settings.shards)
        key: Any = internal_key(shard, b"move%d" % next(self._numbers))
        put = Op(operations.PUT, target, "." * (QUOTA_BYTES // VALUES_PER_QUOTA))
        step = packed(TransactionStep([], [], [put], shard, is_move=is_move))
        call = self._completed(self._client.submit(op, [key], [step], CALL_MS, ([], None)))
        if op == operations.PREPARE:
            self._send(operations.ABORT, key)
        return list(call.columns()[2]) == [wire.OK]
