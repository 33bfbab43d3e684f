"""Hold the commands of one connection during an outage, and drop those of a client that has left in one (SAFETY 69).

A held command takes effect at most once, and before the later commands of its connection:

- Its requests have a long timeout. The client of the cluster repeats them under the same identity (SAFETY 24).
- The command itself is run again only after a failure that has certainly changed nothing (SAFETY 25).
- Dropping it cancels its task, so that the client of the cluster neither sends nor repeats its requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import takewhile
from typing import Final, NoReturn, Protocol

from zkv.errors import TimedOut
from zkv.gateway import limits
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import Action, KeyCommand, Plan
from zkv.gateway.failures import is_lost_result, outage_of
from zkv.gateway.outages.holds import Dropped, HoldMode
from zkv.gateway.outages.resends import AbandonedWrites, OpenWrites, may_conflict
from zkv.gateway.resp.replies import Reply
from zkv.runtime.clock import now_s

RETRY_PAUSE_S: Final = 0.25
"""The pause before a held command is run again."""
TICK_S: Final = 0.02
"""The pause between two checks of a command whose connection has ended."""


class Input(Protocol):
    """What a holder needs of its connection."""

    ended: asyncio.Future[None]
    """Done once the client can send nothing more."""

    def has_input(self) -> bool: ...
    def is_closing(self) -> bool: ...


class Holds:
    """The state of holding that all connections of a gateway share."""

    def __init__(self, mode: HoldMode) -> None:
        self.mode = mode
        self.is_stopping = False
        """Whether the gateway is shutting down, so that no command may wait any longer."""
        self.abandoned = AbandonedWrites()
        self.finishing: dict[Holder, None] = {}
        """The connections whose clients may just have timed out, oldest first."""


class Holder:
    """Decides how long the commands of one connection wait. `database` returns the selected one, if there is any."""

    def __init__(self, holds: Holds, peer: Input, database: Callable[[], Database | None]) -> None:
        self._holds = holds
        self._peer = peer
        self._ended = peer.ended
        self._database = database
        self.is_closed = False
        """Whether the last command has ended, or has been cancelled."""
        self.may_have_timed_out = False
        """Whether the client was waiting for a reply when it closed its side. It may also have finished sending."""
        self.writes = OpenWrites(holds.abandoned)
        self.task: asyncio.Task[object] | None = None
        """The task of the connection while it serves commands."""
        self._plan: Plan = None
        self._is_exec = False
        self._is_executing = False
        self._began_s = self._input_s = 0.0
        self._is_delayed = False
        """Whether the next plan has been waiting for the writes of other clients."""
        self._ended.add_done_callback(lambda _: self._supervise())

    @property
    def is_held(self) -> bool:
        """Whether commands wait for the end of an outage."""
        return self._holds.mode == "always"

    def is_unwanted(self) -> bool:
        """Return whether a slow command should end, because its client may repeat it or the gateway is stopping."""
        return self.may_have_timed_out or self._holds.is_stopping

    def begin(self, plan: Plan = None, *, is_exec: bool = False) -> None:
        """Note that a plan begins, or without one a batch of calls. Raises Dropped if an earlier one was dropped."""
        if self.is_closed:
            raise Dropped
        self._plan = plan
        self._is_exec = is_exec
        self._is_executing = True
        if not self._is_delayed:
            self._began_s = now_s()
        self._is_delayed = False

    def begin_delay(self) -> None:
        """Like `begin`, for a wait for the writes of other clients. It counts toward the time of the next plan."""
        self.begin()
        self._is_delayed = True

    def pause(self) -> None:
        """Note that nothing waits for the cluster until the next `begin`."""
        self._is_executing = False

    async def wait_for_finishing(self) -> None:
        """Let clients that may have timed out finish first. Each waits only for older ones, so there is no cycle."""
        older = takewhile(lambda other: other is not self, self._holds.finishing)
        tasks = [other.task for other in older if other.task is not None and self._must_follow(other)]
        if tasks:
            self.begin_delay()
            with self.writes.without_effect():
                await asyncio.wait(tasks, timeout=limits.DEADLINE_S)

    def _must_follow(self, other: Holder) -> bool:
        """Return whether the commands that another connection has left could overwrite the current writes."""
        if other._database() is not self._database():
            return False
        return other._peer.has_input() or may_conflict(other.writes.unfinished(), self.writes.running)

    async def hold(self, execute: Callable[[], Awaitable[Reply]]) -> Reply:
        """Execute the current plan, and again for as long as an outage keeps it from any effect.

        A hold that fails raises Dropped, because workers exit on an error, but most can connect again.
        """
        timeouts = 0
        until_s = None
        while True:
            run_from_s = now_s()
            reply = await execute()
            outage = outage_of(reply)
            if outage is None:
                return reply
            if outage.outcome_unknown:
                self.drop()
            was_too_slow = isinstance(outage, TimedOut) and self._was_too_slow(outage, run_from_s)
            if was_too_slow:
                timeouts += 1
            if timeouts >= limits.HELD_TIMEOUTS:
                return reply
            until_s = until_s or now_s() + limits.HOLD_S
            with self.writes.without_effect():
                if now_s() >= until_s:
                    self.drop()
                await asyncio.sleep(RETRY_PAUSE_S)
                if self._peer.is_closing():
                    self.drop()
                if self._ended.done() and self._is_overdue() and (self.is_unwanted() or not was_too_slow):
                    self.drop()

    def drop(self) -> NoReturn:
        """Give up the current command without a reply. Raises Dropped."""
        self.writes.abandon()
        raise Dropped

    def on_input(self) -> None:
        """Note that the client has sent something."""
        self._input_s = now_s()

    def on_disconnect(self) -> None:
        """Note that the client has closed its side. Its input is still executed."""
        if self.task is None or self._ended.done():
            return
        if now_s() >= max(self._began_s, self._input_s) + limits.SHORTEST_TIMEOUT_S:
            self.may_have_timed_out = True
            self._holds.finishing[self] = None
            self._ended.get_loop().call_later(limits.DEADLINE_S, self._holds.finishing.pop, self)
            self._drop_if_due()

    def close(self) -> None:
        """Note that the connection executes nothing more."""
        self.is_closed = True

    def _supervise(self) -> None:
        """Check the current command at each tick, until the connection has been served."""
        if not self.is_closed:
            self._drop_if_due()
            self._ended.get_loop().call_later(TICK_S, self._supervise)

    def _drop_if_due(self) -> None:
        if self.task is not None and self._is_overdue() and self._must_drop():
            self.writes.abandon()
            self.close()
            self.task.cancel()

    def _is_overdue(self) -> bool:
        return self._is_executing and now_s() >= self._began_s + limits.DEADLINE_S

    def _must_drop(self) -> bool:
        """Return whether an overdue command is dropped, now that its client can send nothing more."""
        plan = self._plan
        database = self._database()
        if type(plan) is Action and plan.outlives_client:
            return self._holds.is_stopping and self.is_held
        if not self.is_held and not self.may_have_timed_out:
            return False  # it ends by itself, with an error that the client may still read
        if database is None or database.check_stall():
            return True
        if not self.is_unwanted():  # the cluster is only busy
            return False
        may_have_steps = type(plan) is Action or getattr(plan, "alone", None) is not None
        # A long flush or trim is not left half done while its requests are being answered.
        return self._is_exec or not may_have_steps

    def _was_too_slow(self, error: TimedOut, run_from_s: float) -> bool:
        """Return whether a run has used up its time although the cluster was answering."""
        # A lost result does not show that the command is too slow, but on a slow link it can recur in every run.
        if is_lost_result(error) and now_s() < self._began_s + limits.HELD_TIMEOUTS * limits.DEADLINE_S:
            return False
        database = self._database()
        if database is None or now_s() >= run_from_s + limits.HELD_CALL_S:
            return False
        return not database.check_stall() and database.stalled_s < run_from_s


def can_repeat(run: list[KeyCommand], replies: list[Reply], at: int) -> bool:
    """Return whether neither a call nor a later one on its key may have had an effect."""
    outages = (outage_of(reply) for call, reply in zip(run[at:], replies[at:], strict=False) if call.key == run[at].key)
    return all(outage is not None and not outage.outcome_unknown for outage in outages)
