"""Recognise the keys that the workers of Celery and RQ must write in order to start and to execute jobs.

If a backlog has filled a quota, only the workers can make room. These keys may therefore exceed it (see `quota`).
A transaction that only adds a job writes none of them.
"""

from __future__ import annotations

import re
from typing import Final

from zkv.core import namespaces
from zkv.core.node.storage.locks import Key

_PATTERNS: Final = (
    r"kombu:(queue|exchange|removed):",  # declarations of zkv's transport
    r"_kombu\.binding",  # declarations of the Redis transport
    r"unacked(_index|_mutex)?$",  # the tasks that the Redis transport has popped
    r"\.pidbox|celeryev\.",  # the queues for control messages and events
    r"celery-task-meta-",  # results
    r"^rq:(workers?|wip|executions?|clean_\w+|scheduler)\b",
)
"""The names of Celery may follow a prefix that the application has chosen."""
_WORKER_KEY: Final = re.compile("|".join(_PATTERNS))


def is_worker_key(key: Key) -> bool:
    """Return whether a stored key holds the bookkeeping of workers."""
    name = namespaces.split(key)[1]
    return isinstance(name, str) and _WORKER_KEY.search(name) is not None
