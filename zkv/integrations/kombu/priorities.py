"""The order of priorities. With Redis, 0 is the highest, and with RabbitMQ, 9 is, so the application chooses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zkv.errors import UsageError


class Priorities:
    """Turns the priority of a message into that of its job, of which the greatest is taken first."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        """`options` are the transport options. Raises UsageError."""
        self._highest = options.get("highest_priority")
        if self._highest is not None and (type(self._highest) is not int or self._highest not in (0, 9)):
            raise UsageError(f"the transport option highest_priority must be 0 or 9, not {self._highest!r}")

    def of_job(self, priority: int) -> int:
        """Return the job's priority. It is 0 for a message without a priority, whatever its publisher's options are.

        Raises UsageError if the message has a priority, and the application has not chosen the order.
        """
        if self._highest == 0:
            return -priority
        if self._highest is None and priority:  # an application for Redis needs no option to use priorities
            raise UsageError(
                f"cannot send a message with priority {priority} before the order of priorities is chosen: set the "
                "transport option highest_priority to 0 for the order of Redis, or to 9 for that of RabbitMQ"
            )
        return priority
