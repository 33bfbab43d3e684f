"""A simulation run for the operations whose effect on the expiry depends on the existing entry.

Its counters behave like those of a rate limiter: INCR_WITH_TTL creates them, INCR_IF_PRESENT never does, and they
expire. Other expiring keys are also overwritten by the puts that keep the expiry. INCR_INTEGER and INCR_DECIMAL share
a counter that does not expire.
"""

from __future__ import annotations

from typing import Final

from tests.checkers.linearizability import COUNTER, EXPIRING_COUNTER
from tests.simulator.processes import LONG_TTL_MS, ClientProcess, op_counter
from tests.simulator.run import Part
from tests.simulator.workload import COUNT, EXPIRE, EXPIRING_WRITES, READS
from zkv.core import operations

_INCREMENTS: Final = (operations.INCR_WITH_TTL, operations.INCR_IF_PRESENT)
_GATEWAY_INCREMENTS: Final = (operations.INCR_INTEGER, operations.INCR_DECIMAL)
OPS: Final = (*_INCREMENTS, *_GATEWAY_INCREMENTS, *operations.KEEPING_TTL)


class LimiterPart(Part):
    """Expiring counters. In a run in which no key may expire, their TTLs outlast the run."""

    required_counters = tuple(map(op_counter, OPS))

    def prepare(self) -> None:
        self.run.kinds[COUNT] = self._count
        self.run.kinds[EXPIRE] = self.run.expire
        if self.run.workload.counter_keys or "disks" in self.run.parts:
            self.run.workload.counter_keys = [f"{EXPIRING_COUNTER}{number}" for number in range(2)]
        self.run.workload.kinds += [COUNT, EXPIRE] * 2
        self.run.workload.expiring_writes = (
            *EXPIRING_WRITES,
            *(operations.PUT_KEEPING_TTL,) * 4,
            *operations.KEEPING_TTL * 2,
        )
        self.run.workload.ttls_ms = (50, 300, 1000, 2500) if self.run.expires else (LONG_TTL_MS,)

    def _count(self, client: ClientProcess, keys: list[str]) -> None:
        rng = self.run.rng
        if not self.run.workload.counter_keys:
            self.run.read(client, keys)
        elif rng.random() < 0.2:
            self.run.submit(client, rng.choice((*_GATEWAY_INCREMENTS, operations.GET)), [f"{COUNTER}0"])
        elif rng.random() < 0.25:
            ops = [rng.choice((*_INCREMENTS, operations.GET)) for _ in range(3)]
            self.run.submit(client, ops, rng.choices(self.run.workload.counter_keys, k=len(ops)))
        else:
            op = rng.choice(_INCREMENTS if rng.random() < 0.7 else READS)
            self.run.submit(client, op, rng.sample(self.run.workload.counter_keys, rng.choice((1, 2))))
