"""Write a node's stalls to its log, and report the one stall that its event loop cannot (see `zkv.core.stalls`)."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final

from zkv.core import stalls
from zkv.core.settings import NodeConfig
from zkv.core.shardmap import ShardMap
from zkv.core.stalls import Stall
from zkv.errors import ZkvError

logger = logging.getLogger("zkv.node")

REPORT_TIMEOUT_S: Final = 1.0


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


def report_blocked(config: NodeConfig, boot: int, duration_ms: int) -> None:
    """Tell the manager that the disk blocks the node's event loop. Call this in another thread.

    The report has a connection of its own, because a frame of the member would show the manager that the node works.
    Errors are ignored: the manager may be down, and the log has the same information.
    """
    if duration_ms >= stalls.STALL_MS:
        from zkv.runtime.client.admin_link import AdminLink

        with (
            suppress(ZkvError, OSError),
            closing(AdminLink(config.manager, timeout_s=REPORT_TIMEOUT_S, secret=config.secret or "")) as link,
        ):
            link.ask("report-blocked", boot=boot, duration_ms=duration_ms)
