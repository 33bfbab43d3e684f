"""Warn about the settings of the cluster that have no effect on this node."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from zkv.core.settings import ClusterSettings, NodeConfig

logger = logging.getLogger("zkv.node")


class UnusedSettings:
    """Logs each warning once, when the node receives the settings to which it applies."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self.checked = ClusterSettings()

    def check(self, settings: ClusterSettings) -> None:
        """Log the warnings that did not apply to the previous settings."""
        logged = set(self._describe(self.checked))
        self.checked = settings
        for line in self._describe(settings):
            if line not in logged:
                logger.warning("%s", line)

    def _describe(self, settings: ClusterSettings) -> Iterator[str]:
        own_bytes = self._config.memory_limit_bytes
        common_bytes = settings.memory_limit_bytes
        if common_bytes and own_bytes not in (None, common_bytes):
            yield "the cluster's --memory-limit has no effect on this node, which has its own (ZKV_NODE_MEMORY_LIMIT)"
        limit_bytes = common_bytes if own_bytes is None else own_bytes
        if settings.overflow == "disk" and self._config.data_dir is None:
            yield "the cluster's --overflow disk has no effect on this node, which has no --data-dir"
        elif settings.overflow == "disk" and not limit_bytes:
            yield "the cluster's --overflow disk has no effect on this node, which has no --memory-limit"
