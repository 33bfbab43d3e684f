"""Hold the commands of one connection during an outage, and drop them when its client has left (SAFETY 69).

A held command takes effect at most once, and before the later commands of its connection:

- Its requests have a long timeout. The client of the cluster repeats them under the same identity (SAFETY 24).
- The command itself is run again only after a failure that has certainly changed nothing (SAFETY 25).
- Dropping it cancels its task, so that the client of the cluster neither sends nor repeats its requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from itertools import takewhile
from typing import Final

from zkv.client.for_gateway import has_silent_primary, longest_wait_s
from zkv.errors import TimedOut
from zkv.gateway import limits
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import Action, KeyCommand, Plan
from zkv.gateway.failures import is_lost_result, outage_of
from zkv.gateway.outages.holds import TICK_S, Dropped, Holds
from zkv.gateway.outages.resends import OpenWrites
from zkv.gateway.outages.task_queues import has_queue_key, sender_of
from zkv.gateway.resp.replies import Reply
from zkv.gateway.resp.requests import Request
from zkv.gateway.table import Command
from zkv.runtime.clock import now_s

RETRY_PAUSE_S: Final = 0.25
"""The pause before a held command is run again."""


class State(Enum):
    """What the gateway still does for a client. A connection only moves down this list, and may skip states."""

    CONNECTED = auto()
    """Commands are executed, and may be held."""
    FINISHING = auto()
    """The input has ended after little or no wait, as that of `nc` does. It is executed until it meets an outage."""
    LEFT = auto()
    """The client has given up. No command begins, but the current one may have to finish its steps or undo them."""
    CLOSED = auto()
    """The last command has ended, or has been cancelled."""


class Holder:
    """Decides how long the commands of one connection wait. `database` returns the selected one, if there is any."""

    def __init__(self, holds: Holds, ended: asyncio.Future[None], database: Callable[[], Database | None]) -> None:
        self._holds = holds
        self._ended = ended
        self._database = database
        self.state = State.CONNECTED
        self.is_worker = False
        """Whether the connection has sent a command that only a worker sends, or the mode is "always"."""
        self.is_held = False
        """Whether the commands that are now being served wait for the end of an outage."""
        self.writes = OpenWrites(holds.abandoned)
        self.task: asyncio.Task[object] | None = None
        """The task of the connection while it serves commands."""
        self._plan: Plan = None
        self._is_exec = False
        self._began_s = self._input_s = 0.0
        self._is_delayed = False
        """Whether the next plan has been waiting for the writes of other clients."""
        self._input_tick = 0
        ended.add_done_callback(self._on_end)

    def must_hold(self, command: Command, request: Request, has_account: bool) -> bool:
        """Return whether a command is held even if it does not block, and note whether it marks a worker."""
        if self._holds.mode != "auto":
            self.is_worker = self._holds.mode == "always"
        elif not has_account:
            return False
        elif not self.is_worker:
            sender = sender_of(command, request)
            if sender:
                self.is_worker = sender == "worker"
                return True
        return self.is_worker

    def must_hold_any_get(self, keys: Sequence[bytes]) -> bool:
        """Return whether `must_hold` is true for a GET of any of these keys. A GET never marks a worker."""
        if self._holds.mode != "auto":
            return self._holds.mode == "always"
        return self.is_worker or has_queue_key(keys)

    def begin(self, plan: Plan = None, *, is_exec: bool = False) -> None:
        """Note that a plan begins, or without one a batch of calls. Raises Dropped if the client has left."""
        if self.state in (State.LEFT, State.CLOSED):
            raise Dropped
        self._plan = plan
        self._is_exec = is_exec
        if not self._is_delayed:
            self._began_s = now_s()
        self._is_delayed = False

    def begin_delay(self) -> None:
        """Like `begin`, for a wait for the writes of other clients. It counts toward the time of the next plan."""
        self.begin()
        self._is_delayed = True

    async def wait_for_finishing(self) -> None:
        """Let clients that may have timed out finish first. Each waits only for older ones, so there is no cycle."""
        older = takewhile(lambda task: task is not self.task, self._holds.finishing)
        tasks = [task for task in older if not task.done() and self._holds.finishing[task] is self._database()]
        if tasks:
            self.begin_delay()
            with self.writes.without_effect():
                await asyncio.wait(tasks, timeout=limits.DEADLINE_S)

    async def hold(self, execute: Callable[[], Awaitable[Reply]], is_blocking: bool) -> Reply:
        """Execute the current plan, and again for as long as an outage keeps it from any effect. Raises Dropped."""
        timeouts = 0
        until_s = None
        while True:
            run_from_s = now_s()
            reply = await execute()
            outage = outage_of(reply)
            if outage is None:
                return reply
            if outage.outcome_unknown:
                return self.fail(reply, is_blocking)
            if isinstance(outage, TimedOut) and self._was_too_slow(outage, run_from_s):
                timeouts += 1
            if timeouts >= limits.HELD_TIMEOUTS:
                return reply
            until_s = until_s or now_s() + limits.HOLD_S
            if now_s() >= until_s:
                return self.fail(reply, is_blocking)
            with self.writes.without_effect():
                await asyncio.wait([self._ended], timeout=RETRY_PAUSE_S)
                if self._ended.done():
                    self._leave()
                    raise Dropped

    def fail(self, reply: Reply, is_blocking: bool = False) -> Reply:
        """Return the error that ends a hold, or raise Dropped. Workers exit on an error, but most can connect again."""
        if self._ended.done():
            self._leave()
        if self.is_worker or is_blocking:
            raise Dropped
        return reply

    def on_input(self) -> None:
        """Note that the client has sent something."""
        self._input_tick = self._holds.ticks.mark()
        self._input_s = now_s()

    def on_disconnect(self) -> None:
        """Note that the client has closed its side. If it was waiting for a reply, it has given up."""
        if self.task is None or self._ended.done():
            return
        if now_s() >= self._began_s + limits.PATIENCE_S and self._holds.ticks.is_old(self._input_tick):
            self._leave()
            self._drop_if_due()
        elif self.is_held and now_s() >= max(self._began_s, self._input_s) + limits.SHORTEST_TIMEOUT_S:
            self._holds.finishing[self.task] = self._database()
            self._ended.get_loop().call_later(limits.DEADLINE_S, self._holds.finishing.pop, self.task)

    def close(self) -> None:
        """Note that the connection executes nothing more."""
        self.state = State.CLOSED

    def _on_end(self, _: object) -> None:
        if self.state is State.CONNECTED:
            self.state = State.FINISHING
        self._supervise()

    def _supervise(self) -> None:
        """Check the current command at each tick, until the connection has been served."""
        if self.state is not State.CLOSED:
            self._drop_if_due()
            self._ended.get_loop().call_later(TICK_S, self._supervise)

    def _drop_if_due(self) -> None:
        if self.task is not None and self._must_drop():
            self._leave()
            self.close()
            self.task.cancel()

    def _leave(self) -> None:
        self.state = State.LEFT
        self.writes.abandon(self.is_worker)

    def _must_drop(self) -> bool:
        plan = self._plan
        database = self._database()
        waited_s = now_s() - self._began_s
        is_overdue = waited_s >= limits.DEADLINE_S
        if type(plan) is Action and plan.outlives_client:
            return self._holds.is_stopping and self.is_held and is_overdue
        if self.state is State.FINISHING:
            if not self.is_held:  # it ends by itself, with an error that the client may still read
                return False
            if not is_overdue:
                return waited_s >= limits.STALL_S and database is not None and has_silent_primary(database.client)
        if self._is_exec or database is None:
            return True
        may_have_steps = type(plan) is Action or getattr(plan, "alone", None) is not None
        if not may_have_steps:
            return True
        # A long flush or trim is not left half done while its requests are being answered.
        return database.check_stall() or longest_wait_s(database.client) > max(waited_s / 2, limits.PATIENCE_S)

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
