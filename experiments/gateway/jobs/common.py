"""What the Python programs of workers.py share. They run in a directory in which they keep lists of job numbers."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

URL: Final = os.environ.get("REDIS_URL", "")
ADDRESS: Final = {"host": urlsplit(URL).hostname, "port": urlsplit(URL).port}
JOBS: Final = int(os.environ.get("JOBS", "0"))
PRODUCERS: Final = int(os.environ.get("PRODUCERS", "1"))
INTERVAL_S: Final = float(os.environ.get("INTERVAL_S", "0"))
"""How long a producer waits after a job."""
PAUSE_S: Final = 0.5
"""How long a producer waits after an error."""
NUMBERS: Final = count()
"""Each try has a new number, so that a job runs twice only if the library or the server has repeated something."""


def note(name: str, item: int | str) -> None:
    """Append a number to the list "accepted", "refused" or "ran", or the name of a class to "errors"."""
    with Path(name).open("a") as file:
        file.write(f"{item}\n")


def produce(enqueue: Callable[[int], object]) -> None:
    """Call `enqueue` from many threads, until it has succeeded `JOBS` times."""

    def add_job(_: int) -> None:
        for number in NUMBERS:
            try:
                enqueue(number)
            except Exception as error:  # noqa: BLE001 - each library has its own
                note("refused", number)
                note("errors", type(error).__name__)
                time.sleep(PAUSE_S)
            else:
                note("accepted", number)
                time.sleep(INTERVAL_S)
                return

    with ThreadPoolExecutor(PRODUCERS) as pool:
        list(pool.map(add_job, range(JOBS)))


async def produce_async(enqueue: Callable[[int], Coroutine[Any, Any, object]]) -> None:
    """Like `produce`, but await each call in the running event loop."""
    loop = asyncio.get_running_loop()
    await asyncio.to_thread(produce, lambda number: asyncio.run_coroutine_threadsafe(enqueue(number), loop).result())
