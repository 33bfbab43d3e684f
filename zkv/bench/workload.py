"""Generate the keys, values and read/write mix of a load from a seed. This module does no I/O."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

AHEAD: Final = 1024
"""How many random choices are drawn at a time."""
POOL_BYTES: Final = 4 * 2**20
POOL_VALUES: Final = 64
"""Size limits of the pool of values, which are reused because generating a value costs more than sending it."""


@dataclass(frozen=True)
class Workload:
    """The keys, values and read/write mix of a load."""

    keys: int = 10_000
    value_bytes: int = 100
    reads_percent: float = 50.0
    zipf: float = 0.0
    """Zipf exponent: the n-th key is chosen in proportion to n ** -zipf. With 0, all keys are equally likely."""
    prefix: str = "zkv-bench:"
    """Prefix of all keys."""
    seed: int = 1

    def key(self, number: int) -> str:
        """Return the key with this number."""
        return f"{self.prefix}{number:08d}"

    def names(self) -> list[str]:
        """Return all keys."""
        return [self.key(number) for number in range(self.keys)]

    def values(self, rng: random.Random) -> list[bytes]:
        """Return a pool of random, and therefore incompressible, values."""
        count = max(1, min(POOL_VALUES, POOL_BYTES // max(1, self.value_bytes)))
        return [rng.randbytes(self.value_bytes) for _ in range(count)]


class Choices:
    """Infinite streams of the keys, values and kinds of operations for one client."""

    def __init__(self, workload: Workload, client: int) -> None:
        self._workload = workload
        self._rng = random.Random(f"{workload.seed} {client}")
        self.keys: Iterator[str] = self._keys()
        self.values: Iterator[bytes] = self._values()
        self.reads: Iterator[bool] = self._reads()
        """Whether the next operation, or the next batch, is a read."""

    def _keys(self) -> Iterator[str]:
        names = self._workload.names()
        zipf = self._workload.zipf
        choices = self._rng.choices
        sums = list(accumulate((number + 1) ** -zipf for number in range(len(names)))) if zipf else None
        while True:
            yield from choices(names, cum_weights=sums, k=AHEAD)

    def _values(self) -> Iterator[bytes]:
        pool = self._workload.values(self._rng)
        while True:
            yield from pool

    def _reads(self) -> Iterator[bool]:
        part = self._workload.reads_percent / 100
        chance = self._rng.random
        while True:
            yield from [chance() < part for _ in range(AHEAD)]
