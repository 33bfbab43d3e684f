"""Make the calls that must evict nothing, and the writes that must get the room which a delete has just freed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.quotas.trial import QuotaTrial
from zkv.core import operations
from zkv.core.keys import internal_key
from zkv.core.namespaces import prefix_of
from zkv.core.protocol import wire
from zkv.core.protocol.collections import CAUSE_BYTES
from zkv.core.protocol.messages import packed
from zkv.core.protocol.steps import Op, TransactionStep
from zkv.core.shardmap import shard_of

LATE_MS: Final = 100.0
"""The time in which ticks and other primaries would evict for a call."""
QUEUE_QUOTA_BYTES: Final = 5000
"""The least quota that holds a queue and a key."""


class KeepingTrial(QuotaTrial):
    """The trial of one namespace, which first checks that it keeps its keys. Sizes are fractions of its quota."""

    fails_job = True
    """False in a run with a model of all collections, which would not know the trial's queue."""

    def run(self, *, is_uneven: bool) -> None:
        self.check_keeping()
        super().run(is_uneven=is_uneven)

    def check_keeping(self) -> None:
        """Run the parts in which no key may be evicted."""
        self.empty()
        if self._evicts:
            self._write_without_manager()
        self._replace_large_value()
        if self._evicts:
            self._make_futile_calls()
            self._write_beside_lock()
        if self.fails_job and self._quota_bytes >= QUEUE_QUOTA_BYTES:
            self._fail_job()

    def _write_without_manager(self) -> None:
        sim = self._sim
        interceptor = self._sim.interceptor
        sim.interceptor = lambda kind, *_: kind == wire.ALLOWANCES
        for key in self._new_keys(2, in_one_shard=2):
            with self._keeping("a write below the quota"):
                self._put(key, 0.25)
        sim.interceptor = interceptor
        self._let_primaries_report()

    def _replace_large_value(self) -> None:
        for key in self._new_keys(4):
            self.empty()
            self._put(key, 0.6)
            self._pause()  # the other primaries hear of this value, which is then deleted

    def _make_futile_calls(self) -> None:
        (key,) = self._new_keys(1)
        length = int(0.6 * self._quota_bytes)
        with self._keeping("a read or a failed condition"):
            self._call(operations.GET, list(self.sizes()))
            self._call(operations.PUT_IF_PRESENT, [key], length)
        with self._keeping("an aborted transaction"):
            shard = shard_of(key, self._sim.settings.shards)
            step = TransactionStep([], [], [Op(operations.PUT, key, "." * length)], shard)
            self._send(operations.PREPARE, internal_key(shard, b"trial"), packed(step))
            self._send(operations.ABORT, internal_key(shard, b"trial"))

    def _write_beside_lock(self) -> None:
        self.empty()
        victim, key = self._new_keys(2)
        self._put(f"{prefix_of(self._name)}zkv:lock:trial", 0.3)
        self._put(victim, 0.1)
        with self._keeping("a refused write"):
            if self._call(operations.PUT, [key], int(0.7 * self._quota_bytes)) != [wire.NO_ROOM]:
                raise Violation("quota-exceeded", f"a write was admitted, so that {self._describe(self.sizes())}")

    def _fail_job(self) -> None:
        def call(*arguments: Any) -> Any:
            return wire.unpack(self._send(operations.COLLECTION, queue, wire.pack(arguments)))

        self.empty()
        victim, queue = self._new_keys(2)
        self._put(victim, 0.4)
        call("queue.put", [(b"job", 0, 0, 0, 0, False)])
        with self._keeping("the failure of a job"):
            claims = [job[:2] for job in call("queue.take_with_causes", 1, 60_000, None)]
            call("queue.release_with_cause", claims, 0, False, bytes(CAUSE_BYTES))
        call("queue.clear")

    def _put(self, key: str, share: float) -> None:
        if self._call(operations.PUT, [key], int(share * self._quota_bytes)) != [wire.OK]:
            raise Violation("wrong-refusal", f"a write was refused, although {self._describe(self.sizes())}")

    def _pause(self) -> None:
        self._sim.run(self._sim.clock.now_ms + LATE_MS)

    @contextmanager
    def _keeping(self, cause: str) -> Iterator[None]:
        before = self.sizes()
        yield
        self._pause()
        lost = sorted(before.keys() - self.sizes().keys())
        if lost:
            raise Violation("wrong-eviction", f"{cause} has evicted {lost}, when {self._describe(before)}")
