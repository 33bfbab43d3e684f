"""Runs a procedure again and again beside a program: in a thread for a `Client`, in a task for an `AsyncClient`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator
from typing import Any, Final

from zkv.client.plans import Blocking
from zkv.client.recipes.forks import this_process
from zkv.errors import ClosedError, ZkvError

RETRY_S: Final = 0.2
"""After an error."""
_TASKS: Final[set[Any]] = set()
"""A loop does not keep them alive."""


def repeat(client: Any, every_s: float, plan: Callable[[], Any]) -> Callable[[], object]:
    """Run `plan()` after each pause, until its outcome is false or the client is closed. Returns what stops it.

    It runs only in this process: unlike threads, greenlets and tasks live on in a forked child.
    """
    process = this_process()

    def steps() -> Generator[Any, Any, Any]:
        return this_process() == process and (yield from plan())

    stop: Callable[[], object]
    if isinstance(client, Blocking):
        stopped = threading.Event()
        threading.Thread(target=_run_in_thread, args=(client, every_s, steps, stopped), name="zkv", daemon=True).start()
        stop = stopped.set
    else:
        import asyncio

        task = asyncio.create_task(_run_in_task(client, every_s, steps))
        _TASKS.add(task)
        task.add_done_callback(_TASKS.discard)
        stop = task.cancel
    return lambda: this_process() == process and stop()  # in a child, the event's mutex may be locked for ever


def _run_in_thread(client: Any, every_s: float, plan: Callable[[], Any], stopped: threading.Event) -> None:
    pause_s: float | None = every_s
    while pause_s is not None and not stopped.wait(pause_s):
        try:
            pause_s = every_s if client._run(plan()) else None
        except ZkvError as error:
            pause_s = _retry_delay_s(error)


async def _run_in_task(client: Any, every_s: float, plan: Callable[[], Any]) -> None:
    from zkv.runtime.timers import sleep

    pause_s: float | None = every_s
    while pause_s is not None:
        await sleep(pause_s)
        try:
            pause_s = every_s if await client._run(plan()) else None
        except ZkvError as error:
            pause_s = _retry_delay_s(error)


def _retry_delay_s(error: ZkvError) -> float | None:
    return None if isinstance(error, ClosedError) else RETRY_S
