"""Write a node's log in another thread while it serves, because the log may be on the disk that has stalled."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import QueueListener
from queue import SimpleQueue
from typing import Final

MAX_RECORDS: Final = 10_000
"""Further records are dropped while this many wait for the disk."""


class _QueuingHandler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.queue: SimpleQueue[logging.LogRecord] = SimpleQueue()

    def emit(self, record: logging.LogRecord) -> None:
        if self.queue.qsize() < MAX_RECORDS:
            self.queue.put(record)


@contextmanager
def logging_in_background() -> Iterator[None]:
    """Pass the records of this block to the root logger's handlers in a thread. Wait for that thread at the end."""
    handlers = logging.root.handlers
    queuing = _QueuingHandler()
    listener = QueueListener(queuing.queue, *handlers, respect_handler_level=True)
    listener.start()
    logging.root.handlers = [queuing]
    try:
        yield
    finally:
        logging.root.handlers = handlers
        listener.stop()
