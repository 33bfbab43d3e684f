"""Send steps that declare a move to a full namespace, which must admit them, but only within its bounded excess."""

from __future__ import annotations

from itertools import count
from typing import Any, Final

from zkv.checkers.violations import Violation
from zkv.core import operations
from zkv.core.keys import internal_key
from zkv.core.protocol import wire
from zkv.core.protocol.messages import packed
from zkv.core.protocol.steps import Op, TransactionStep
from zkv.core.quotas import NO_POLICY, Policy
from zkv.core.shardmap import shard_of
from zkv.sim.quotas.trial import CALL_MS, VALUES_PER_QUOTA, QuotaTrial

MOVES: Final = "moves into a full namespace"
QUOTA_BYTES: Final = 10_000
MOST_BYTES: Final = 1.25 * QUOTA_BYTES
TARGETS: Final = 5
"""So many values do not fit into the excess."""


class MoveTrial(QuotaTrial):
    """The trial of one namespace. Its steps remove no source, which the primary of the targets cannot know."""

    def check_moves(self) -> None:
        """Fill the namespace, and move values into one of its shards until that is refused."""
        self._numbers = count(2 * 10**6)  # an earlier trial has used the usual keys and values
        self.empty()
        self._set_policy(Policy(QUOTA_BYTES, "none"))
        self._let_primaries_report()
        self.fill(is_uneven=False)
        self._let_primaries_report()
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
        self._set_policy(NO_POLICY)
        self._client.kill()

    def _is_admitted(self, op: int, target: str, is_move: int | None = 1) -> bool:
        """Send an ATOMIC that puts a value, or a PREPARE and its ABORT. The history records neither."""
        shard = shard_of(target, self._sim.settings.shards)
        key: Any = internal_key(shard, b"move%d" % next(self._numbers))
        put = Op(operations.PUT, target, "." * (QUOTA_BYTES // VALUES_PER_QUOTA))
        step = packed(TransactionStep([], [], [put], shard, is_move=is_move))
        call = self._completed(self._client.submit(op, [key], [step], CALL_MS, ([], None)))
        if op == operations.PREPARE:
            self._completed(self._client.submit(operations.ABORT, [key], None, CALL_MS, ([], None)))
        return list(call.columns()[2]) == [wire.OK]
