"""Check that keys are written to their own shards, and that a namespace in braces has only one (SAFETY 59)."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.processes import NodeProcess
from zkv.core.keys import is_internal
from zkv.core.namespaces import split
from zkv.core.protocol.messages import WritesPart
from zkv.core.shardmap import shard_of

WRITES_IN_BRACES: Final = "writes in a namespace in braces"


class ShardChecker:
    """Observes the writes of all nodes. It reads the braces itself, because `shard_of` is the code under test."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._shards: dict[str, int] = {}
        """The text in the braces -> the shard of the first write."""

    def check_writes(self, process: NodeProcess, applied: list[WritesPart]) -> None:
        """Check the writes that a node has applied in a step."""
        for part in applied:
            for shard, key in zip(part.shards, part.keys, strict=True):
                if shard != self._shard_of(key, process.core.state.settings.shards):
                    raise Violation("wrong-shard", f"{process.pid} has written {key!r} to shard {shard}")

    def _shard_of(self, key: Any, shards: int) -> int:
        shard = shard_of(key, shards)
        namespace = "" if is_internal(key) else split(key)[0] or ""
        if not namespace.startswith("{"):
            return shard
        self._counters[WRITES_IN_BRACES] += 1
        return self._shards.setdefault(namespace[1 : namespace.index("}")], shard)
