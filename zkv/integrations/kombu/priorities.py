"""The order of priorities. With Redis, 0 is the highest, and with RabbitMQ and by default with zkv, 9 is."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from zkv.errors import UsageError
from zkv.integrations.kombu.topology import logger
from zkv.integrations.redis_options import warn_once

_ADVICE: Final = (
    "priority 9 is the highest with zkv, but 0 is with Redis. Set the transport option highest_priority to 0 for the "
    "order of Redis, or to 9 to keep this order."
)


class Priorities:
    """Turns the priority of a message into that of its job, of which the greatest is taken first."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        """`options` are the transport options. Raises UsageError."""
        self._highest = options.get("highest_priority")
        if self._highest is None:
            if "priority_steps" in options:  # as documented, this option does not choose the order
                warn_once(logger, f"zkv ignores Redis's transport option priority_steps, and {_ADVICE}")
        elif type(self._highest) is not int or self._highest not in (0, 9):
            raise UsageError(f"the transport option highest_priority must be 0 or 9, not {self._highest!r}")

    def of_job(self, priority: int) -> int:
        """Return the job's priority. It is 0 for a message without a priority, whatever its publisher's options are."""
        if self._highest == 0:
            return -priority
        if self._highest is None and priority:  # an application for Redis needs no option to use priorities
            warn_once(logger, f"A message has a priority, and {_ADVICE}")
        return priority
