"""What a Celery worker needs beyond kombu's interface. Celery is not imported here, because kombu works without it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

_STEPS: Final = {"celery.worker.consumer.mingle": "Mingle", "celery.worker.consumer.gossip": "Gossip"}


def enable_mingle_and_gossip(driver_type: str) -> None:
    """Add a driver to the transports for which a worker runs these two steps.

    Each step creates a transport and then looks up its driver, so it is enough to call this in the constructor.
    """
    for module, name in _STEPS.items():
        step = getattr(sys.modules.get(module), name, None)
        if step:
            step.compatible_transports.add(driver_type)


def is_task_consumer(callback: Callable[..., Any]) -> bool:
    """Return whether a consumer's callback belongs to a Celery worker.

    A worker must receive expired tasks too. It records them as revoked, which ends the waits for their results.
    """
    handler = getattr(getattr(callback, "__self__", None), "on_message", None)
    return getattr(handler, "__module__", None) == "celery.worker.consumer.consumer"


def count_waiting_tasks() -> int:
    """Return the number of tasks that the worker of this process has received and that wait for its pool."""
    state = sys.modules["celery.worker.state"]
    return len(state.reserved_requests) - len(state.active_requests)
