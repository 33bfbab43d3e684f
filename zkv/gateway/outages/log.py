"""Tell the operator that clients get errors which `--hold always` would avoid."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from math import inf
from typing import Final

from zkv.gateway.failures import outage_of
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.runtime.clock import now_s

_LOG: Final = logging.getLogger("zkv.gateway")
QUIET_S: Final = 60.0
"""An error belongs to a new outage if there has been none for this long."""


class OutageLog:
    """Logs one line for each outage."""

    def __init__(self) -> None:
        self._failed_s = -inf

    def note(self, replies: Iterable[Reply]) -> None:
        """Look at the replies to commands that were not held."""
        if any(outage_of(reply) for reply in replies if type(reply) is CommandError):
            if now_s() - self._failed_s >= QUIET_S:
                _LOG.warning(
                    "the cluster does not answer in time, so clients get TRYAGAIN or UNKNOWN, which few Redis "
                    "libraries handle. To make clients wait instead, use `zkv gateway --hold always` or "
                    "`zkv start --gateway-hold always`"
                )
            self._failed_s = now_s()
