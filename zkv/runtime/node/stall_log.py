"""Write a node's stalls to its log (see `zkv.core.stalls`)."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from zkv.core import stalls
from zkv.core.shardmap import ShardMap
from zkv.core.stalls import Stall

logger = logging.getLogger("zkv.node")


class StallLog:
    """Logs the beginning and the end of each stall of one node. The `DiskWatchdog` logs slow syncs itself."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._logged: dict[tuple[str, int], Stall] = {}

    def update(self, found: Sequence[Stall], shard_map: ShardMap) -> None:
        """Log the differences between the node's present stalls and those of the last call."""
        if not found and not self._logged:
            return
        before = self._logged
        self._logged = {stall[:2]: stall for stall in found if stall.cause != stalls.SYNC}
        for cause, _ in sorted(before.keys() - self._logged.keys()):
            logger.info("%s", stalls.describe_end(self._name, cause))
        for key, stall in self._logged.items():
            if key not in before:
                peer = shard_map.name_of(stall.peer) if stall.peer else ""
                logger.warning("%s", stalls.describe(self._name, stall, peer))
