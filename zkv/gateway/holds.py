"""Hold commands while the cluster is unavailable, so that a client sees what it would see of a paused Redis.

No error keeps every worker alive. Celery recovers from a closed connection and from LOADING, but exits on TRYAGAIN. RQ
recovers from the first two only while it is idle, and arq from none. All of them wait for a reply that is late. Other
programs rely on getting TRYAGAIN before their timeout ends, so by default the gateway holds only blocking commands, the
commands of `task_queues`, and all commands of a connection that has proved to belong to a worker. With
`--hold always`, every connection counts as a worker's.

A held command takes effect at most once, and before the later commands of its connection:

- Its requests have a long timeout. The client of the cluster repeats them under the same identity (SAFETY 24).
- The command itself is run again only after a failure that has certainly changed nothing (SAFETY 25).
- When its client leaves, it and the commands behind it are dropped, unless `orphans` keeps them. The client may send
  them again, and with `--hold auto`, `resends` keeps the second copy of a write from taking effect too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Literal, TypeVar

from zkv.client.for_gateway import HELD_TIMEOUT_S
from zkv.gateway import limits
from zkv.gateway.orphans import Orphans
from zkv.gateway.resends import AbandonedWrites
from zkv.runtime.clock import now_s

HoldMode = Literal["auto", "always", "never"]
T = TypeVar("T")

CHECK_S: Final = 0.05
"""The interval at which a command whose client has left checks whether it must be dropped."""


class Dropped(Exception):
    """A held command ends without a reply. Its connection must be closed, and must execute nothing more."""


class Holds:
    """The state of holding that all connections of a gateway share."""

    def __init__(self, mode: HoldMode = "auto") -> None:
        self.mode = mode
        self.is_stopping = False
        """Whether the gateway is shutting down, so that no command may wait any longer."""
        self.abandoned = AbandonedWrites()
        self.orphans = Orphans()


async def run_held(
    run: Callable[[], Awaitable[T]], ended: asyncio.Future[None], must_drop: Callable[[], bool], began_s: float
) -> T:
    """Await `run()` with the long timeout. Cancel it and raise Dropped if its connection has `ended` and `must_drop()`.

    A client may leave without waiting for its replies, so a command always gets the time of one that is not held. That
    time counts from `began_s`, when the command was first run.
    """
    loop, from_s = ended.get_loop(), began_s + limits.DEADLINE_S
    scope, is_running = asyncio.timeout(None), True

    def check(_: object = None) -> None:
        if not is_running:
            return
        if now_s() >= from_s and must_drop():
            scope.reschedule(loop.time())
        else:
            loop.call_later(CHECK_S, check)

    token = HELD_TIMEOUT_S.set(limits.HELD_CALL_S)
    ended.add_done_callback(check)
    try:
        async with scope:
            return await run()
    except TimeoutError:
        if scope.expired():
            raise Dropped from None
        raise
    finally:
        is_running = False
        ended.remove_done_callback(check)
        HELD_TIMEOUT_S.reset(token)
