"""The state of one client, and the execution of its commands in the order in which it has sent them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final, Protocol

from zkv.client.for_gateway import Ticket, WatchedKey, is_silent
from zkv.errors import TimedOut, Unavailable, ZkvError
from zkv.gateway import limits, table
from zkv.gateway.accounts import Account, Accounts
from zkv.gateway.cursors import Cursors
from zkv.gateway.data import Name
from zkv.gateway.database import Database, is_final, keys_of
from zkv.gateway.dollars import Dollars
from zkv.gateway.failures import NO_AUTH, is_lost_result, outage_of, reply_to
from zkv.gateway.holds import Dropped, Holds, run_held
from zkv.gateway.lua.pool import Pool
from zkv.gateway.lua.store import ScriptStore
from zkv.gateway.orphans import Orphan, writes_of_pipeline
from zkv.gateway.outage_log import OutageLog
from zkv.gateway.plans import Action, KeyCommand, KeyCommands, Plan, TransactionCommand
from zkv.gateway.postponed_messages import PostponedMessages
from zkv.gateway.resends import RESENT, fingerprint
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply, Several, Status
from zkv.gateway.resp.requests import Request
from zkv.gateway.statistics import Statistics
from zkv.gateway.subscriptions import Subscriptions
from zkv.gateway.task_queues import is_safe_to_repeat, proof_of_duplicate, sender_of
from zkv.gateway.traffic import Call, Traffic
from zkv.runtime.clock import now_s

_QUEUED: Final = Status("QUEUED")
_NOTHING: Final = Status("")
"""Stands for no plan or no reply, because None is a reply. It is compared by identity, and never sent."""
SHORTEST_BATCH: Final = 3
"""Fewer calls are faster one by one than as a transaction."""
RETRY_PAUSE_S: Final = 0.25
"""The pause before a held command is run again."""


class Peer(Protocol):
    """What a session needs of its connection."""

    request_bytes: int
    """The size of the last request."""
    ended: asyncio.Future[None]
    """Done once the client can send nothing more."""

    address: str

    def next_request(self) -> Request | None: ...
    def peek_requests(self) -> list[Request] | None: ...
    def send(self, reply: Reply) -> None: ...
    def keep_reading(self) -> None: ...
    def count_for(self, account: Account | None) -> None: ...
    def close(self) -> None: ...
    def abort(self) -> None: ...
    def hang_up(self) -> None: ...


class Host(Protocol):
    """What a session needs of its gateway."""

    orders_by_key: bool
    subscriptions: Subscriptions
    cursors: Cursors
    dollars: Dollars
    scripts: ScriptStore
    interpreters: Pool
    accounts: Accounts
    holds: Holds
    outages: OutageLog
    statistics: Statistics
    port: int

    def sessions(self) -> list[Session]: ...
    def has_several_users(self) -> bool: ...


@dataclass
class Queued:
    """The commands since MULTI."""

    requests: list[tuple[table.Command, Request]] = field(default_factory=list)
    size: int = 0
    refusal: CommandError | None = None
    """The first error in queueing, after which EXEC executes nothing."""
    is_held: bool = False
    """Whether one of them is held during an outage, so that the EXEC is too."""


class Session:
    """One client. The functions of commands read its attributes, and only their actions change them."""

    def __init__(self, host: Host, peer: Peer, number: int) -> None:
        self.host, self.peer, self.id = host, peer, number
        host.statistics.connections += 1
        self.account = host.accounts.anonymous
        self.failed_logins = 0
        self.has_unchecked_login = False
        """Whether the cluster could not check the last password. A client may ignore that, and send its SELECT."""
        self.login_from_s = now_s()
        """When the time for AUTH began."""
        self.commands = 0
        """The number of commands that it has sent."""
        self._unanswered: list[Call | None] = []
        """One item for each request that has been read and not answered (see `Traffic.count`)."""
        self._answered_s = 0.0
        """When the last reply was sent, or `serve` began."""
        self.protocol = 2
        self.database_number = 0
        self.name = b""
        self.library = {b"lib-name": b"", b"lib-ver": b""}
        self.queued: Queued | None = None
        self.watched: dict[Name, WatchedKey | None] = {}
        """Key with its namespace -> the state that WATCH has seen, or None if it has failed."""
        self.retry_turn: Ticket | None = None
        """The turn that its WATCH has taken (see `watch_retries`)."""
        self.subscriptions = 0
        self.is_blocked = False
        """Whether a command is waiting for an item or an entry."""
        self.postponed = PostponedMessages()
        self.may_publish = False
        """Whether the current command has checked that right. It can be revoked, so this is not kept for longer."""
        self.is_held = False
        """Whether the commands that are now being served wait for the end of an outage."""
        self.orphan: Orphan | None = None
        """The writes that are being finished although the client has left."""
        self._registered: Orphan | None = None
        """The same from the moment when the client stops sending. For a while, it may still read its replies."""
        self._has_peeked = False
        """Whether the rest of the pipeline has been examined. Doing so for each command would take quadratic time."""
        self._is_next_held = False
        """The same for the plan that `_next_plan` has last returned."""
        self._is_worker = False
        """Whether the connection has sent a command that only the worker of a task queue sends.

        With `--hold always`, every connection counts as a worker's.
        """
        self._blocking: Plan = _NOTHING
        """The plan of the latest blocking command."""
        self._open_writes: list[tuple[Plan, list[Request]]] = []
        """The plans that write and have not begun, each with the requests that a client would send again."""
        self._refused_copies: list[list[Request]] = []
        """The resent writes of the current pipeline. A client that gives up on it will send them once more."""

    @property
    def database(self) -> Database:
        """The selected database."""
        assert self.account is not None
        return self.account.database(self.database_number)

    @property
    def traffic(self) -> Traffic:
        """The counters to which this connection adds."""
        return self.host.accounts.other_traffic if self.account is None else self.account.traffic

    def discard_transaction(self) -> None:
        """Forget the queued commands and the watched keys."""
        self.queued, self.watched = None, {}
        self.end_retry_turn()

    def end_retry_turn(self) -> None:
        """Let the next retry on the watched keys begin. Otherwise the turn ends by itself a little later."""
        if self.retry_turn is not None:
            self.retry_turn.release()
            self.retry_turn = None

    def end_subscriptions(self) -> None:
        """End all subscriptions without a reply. The end of the connection does that by itself."""
        self.host.subscriptions.end(self)

    def end_orphan(self) -> None:
        """Let the writes begin that wait for this connection's orphan."""
        if self._registered is not None:
            self.host.holds.orphans.remove(self._registered)
            self._registered = None

    async def serve(self) -> None:
        """Execute the requests that have arrived, and send their replies."""
        self._refused_copies = []
        self._answered_s = now_s()
        plan = self._next_plan()
        try:
            while plan is not _NOTHING:
                self.is_held = self._is_next_held
                run, following = self._gather_run(plan) if type(plan) is KeyCommand else ([], _NOTHING)
                plans: Sequence[Plan] = run or [plan]
                if self.is_held:
                    await self._serve_held(plans, run, self._take_writes(following))
                else:
                    if len(run) > 1 and (replies := await self._execute_together(run)):
                        self._answer(*replies)
                        self.host.outages.note(replies)
                        plans = run[len(replies) :]
                    for single in plans:
                        self._answer(reply := await self.execute(single))
                        if type(reply) is CommandError:
                            self.host.outages.note([reply])
                        if self.host.holds.is_stopping and outage_of(reply):
                            raise Dropped  # each further command would delay the stop by its whole time
                plan = self._next_plan() if following is _NOTHING else following
        except Dropped:
            self.peer.close()

    async def execute(self, plan: Plan) -> Reply:
        """Execute one plan outside a transaction, and return its reply."""
        if type(plan) is KeyCommand or type(plan) is KeyCommands or (type(plan) is TransactionCommand and plan.alone):
            return await self.database.execute(plan)
        if type(plan) is not Action and type(plan) is not TransactionCommand:
            return plan
        try:
            if type(plan) is Action:
                return await plan.run()
            assert self.account is not None
            (reply,), _ = await self.postponed.commit(
                self.account, lambda: self.database.execute_atomically([plan], on_run=self.postponed.clear)
            )
            return reply
        except CommandError as error:
            return error
        except ZkvError as error:
            return reply_to(error)
        finally:
            self.may_publish = False

    def _answer(self, *replies: Reply) -> None:
        """Send and count the replies to the oldest unanswered requests, which share the time since the last reply."""
        began_s, self._answered_s, count = self._answered_s, now_s(), len(replies)
        self.traffic.count(self._unanswered, replies, (self._answered_s - began_s) / count)
        del self._unanswered[:count]
        self.peer.send(replies[0] if count == 1 else Several(replies))

    def _next_plan(self) -> Plan:
        """Return the plan of the next request that has arrived, or `_NOTHING`."""
        self._is_next_held = False
        if (request := self.peer.next_request()) is None:
            return _NOTHING
        self._unanswered.append(None)
        try:
            command = table.find(request)
            self._check_allowed(command)
            self.commands += 1
            is_held = self._must_hold(command, request)
            if self.queued is not None and "unqueued" not in command.flags:
                self.queued.is_held |= is_held
                return self._enqueue(self.queued, command, request)
        except CommandError as error:
            if self.queued is not None:
                self.queued.refusal = self.queued.refusal or error
            return error
        self._is_next_held = is_held
        requests = self._written_by(command, request) if is_held else None
        if requests and not self._is_worker and self.host.holds.abandoned.expiries and self._is_resent(requests):
            self._refused_copies.append(requests)
            return CommandError(RESENT)
        self._unanswered[-1] = command, request
        plan = command.plan(self, request)
        if requests:
            self._open_writes.append((plan, requests))
        if type(plan) is Action and "blocking" in command.flags:
            self._blocking, self._is_next_held = plan, self.host.holds.mode != "never"
        if type(plan) is KeyCommand and not is_small(request, self.peer.request_bytes):
            plan.is_direct = False
        if not is_held and self.host.holds.orphans.running and (writes := self._written_by(command, request)):
            account, _, keys = self._identify(writes)
            if earlier := self.host.holds.orphans.earlier(account, keys, None):
                return Action(partial(self._execute_after, earlier, plan))
        return plan

    def _check_allowed(self, command: table.Command) -> None:
        if (
            self.account is None
            and "no_auth" not in command.flags
            and not (self.has_unchecked_login and command.name in ("ping", "select"))
        ):
            raise CommandError(NO_AUTH)
        if self.subscriptions and self.protocol == 2 and "subscribed" not in command.flags:
            raise CommandError(
                f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are "
                "allowed in this context"
            )

    def _enqueue(self, queued: Queued, command: table.Command, request: Request) -> Status:
        if "no_multi" in command.flags:
            raise CommandError(f"ERR '{command.name}' is not allowed inside a transaction of the zkv gateway")
        queued.size += self.peer.request_bytes + limits.ARGUMENT_OVERHEAD_BYTES * len(request)
        if queued.size > limits.QUEUED_BYTES:
            queued.requests.clear()
            raise CommandError(
                "ERR the transaction is too large (for a bulk load with redis-py, use pipeline(transaction=False))"
            )
        queued.requests.append((command, request))
        return _QUEUED

    def _gather_run(self, first: KeyCommand) -> tuple[list[KeyCommand], Plan]:
        """Return the calls that can be executed together with `first`, and the plan after them or `_NOTHING`."""
        run, by_key = [first], self.host.orders_by_key
        closed: set[Name] = set()
        while len(run) < limits.RUN_COMMANDS:
            if by_key and not is_final(run[-1]):
                closed.add(run[-1].key)
            plan = self._next_plan()
            if type(plan) is not KeyCommand or self._is_next_held != self.is_held:
                return run, plan
            if plan.key in closed if by_key else plan.writes != first.writes:
                return run, plan
            run.append(plan)
        return run, _NOTHING

    async def _execute_together(self, run: list[KeyCommand]) -> list[Reply]:
        """Return the replies to the first calls of a run. The others must be executed one by one."""
        if self.host.orders_by_key:
            return await self.database.execute_by_key(run)
        return await self.database.execute_in_order(run) if len(run) >= SHORTEST_BATCH else []

    # --- holding commands during an outage (see `holds`) --------------------------------------------------------------

    @cached_property
    def _machine(self) -> str:
        return self.peer.address.rpartition(":")[0]

    def _must_hold(self, command: table.Command, request: Request) -> bool:
        """Return whether a command is held even if it does not block, and note whether it marks a worker."""
        if (mode := self.host.holds.mode) != "auto":
            self._is_worker = mode == "always"
            return self._is_worker
        if self.account is None:
            return False
        if self._is_worker:
            return True
        if sender := sender_of(command, request):
            self._is_worker = sender == "worker"
            return True
        return self.queued is not None and self.queued.is_held

    def _written_by(self, command: table.Command, request: Request) -> list[Request]:
        """Return the requests of a command that must not take effect twice. A blocking pop puts its item back."""
        if self.queued is None:
            return [request] if "write" in command.flags and "blocking" not in command.flags else []
        queued = self.queued.requests if command.name == "exec" else ()
        return [request for command, request in queued if "write" in command.flags and not is_safe_to_repeat(request)]

    def _is_resent(self, requests: list[Request]) -> bool:
        """Return whether these are copies of an abandoned write. If they belong to an EXEC, that is then discarded."""
        is_resent = self.host.holds.abandoned.take(fingerprint(self._machine, self.database_number, requests))
        if is_resent and self.queued is not None:
            self.discard_transaction()
        return is_resent

    def _take_writes(self, following: Plan) -> list[list[Request]]:
        """Return the writes of the run that begins now. The plan that follows the run keeps its entry."""
        writes = self._open_writes
        self._open_writes = [writes.pop()] if writes and writes[-1][0] is following else []
        return [requests for _, requests in writes]

    async def _serve_held(self, plans: Sequence[Plan], run: list[KeyCommand], writes: list[list[Request]]) -> None:
        """Execute plans, and send their replies. `run` has the same plans if they are key commands. Raises Dropped."""
        holds, ended, began_s = self.host.holds, self.peer.ended, now_s()
        requests = [request for write in writes for request in write]
        is_running = True

        def register(_: object) -> None:
            if is_running and self._registered is None and not holds.is_stopping:
                self._registered = self._add_pipeline(requests)
                if self._registered is None and requests:
                    self._registered = holds.orphans.add(*self._identify(requests), requests)

        def give_up(may_have_effect: bool = True) -> bool:
            if self.orphan is None and self._registered is not None and self._registered.is_kept:
                self.orphan = self._registered
                if self.orphan.has_pipeline:
                    self.peer.hang_up()
                else:
                    self.peer.abort()
            while (may_have_effect or self.orphan) and not self._is_worker and (left := writes or self._refused_copies):
                holds.abandoned.add(fingerprint(self._machine, self.database_number, left.pop()))
            return self.orphan is None or holds.is_stopping or now_s() >= self.orphan.until_s

        ended.add_done_callback(register)
        try:
            if requests and holds.orphans.running:
                wait = partial(holds.orphans.wait_for_earlier, *self._identify(requests), self._registered)
                await run_held(wait, ended, give_up, began_s)
            replies = await run_held(lambda: self._execute_together(run), ended, give_up, began_s) if run[1:] else []
            for at, plan in enumerate(plans):
                reply = replies[at] if at < len(replies) else _NOTHING
                if reply is _NOTHING or (outage_of(reply) and _can_repeat(run, replies, at)):
                    reply = await self._execute_held(plan, give_up, now_s() if run[1:] else began_s)
                if (outage := outage_of(reply)) is not None and outage.outcome_unknown:
                    self._drop_if_worker(plan)
                self._answer(reply)
        finally:
            ended.remove_done_callback(register)
            is_running = False  # the callback may already be scheduled
            if self._registered is not None and not self._registered.has_pipeline:
                self.end_orphan()
        if self.orphan is not None and not self.orphan.has_pipeline:
            raise Dropped

    async def _execute_after(self, orphans: list[Orphan], plan: Plan) -> Reply:
        """Execute a write that is not held, if the orphans on its keys end soon."""
        _, running = await asyncio.wait([orphan.ended for orphan in orphans], timeout=limits.DEADLINE_S / 4)
        if not running:
            return await self.execute(plan)
        if self.queued is not None:
            self.discard_transaction()
        return reply_to(Unavailable("an earlier write to one of its keys is still waiting for the cluster"))

    def _add_pipeline(self, begun: list[Request]) -> Orphan | None:
        """Return one orphan for the writes that have `begun` and all later ones, or None if some must be dropped."""
        if self.host.holds.mode != "always" or self._has_peeked or (unread := self.peer.peek_requests()) is None:
            return None
        self._has_peeked = True
        writes = writes_of_pipeline([call[1] for call in self._unanswered if call] + unread)
        writes = list({id(write): write for write in begun + writes}.values())
        if len(writes) == len(begun) or not all(self._identify([write])[2] for write in writes):
            return None
        orphan = self.host.holds.orphans.add(*self._identify(writes), writes)
        orphan.has_pipeline = True
        return orphan

    def _identify(self, writes: list[Request]) -> tuple[object, Hashable, set[Hashable]]:
        """Return the account, fingerprint and keys of writes. With `--hold always`, none counts as another's copy."""
        if self.account is None:
            return None, None, set()
        plans = (table.find(write).plan(self, write) for write in writes)
        keys = (key for plan in plans for key in keys_of(plan.inside if type(plan) is Action else plan))
        mark = fingerprint(self._machine, self.database_number, writes) if self.host.holds.mode == "auto" else None
        return self.account, mark, {(self.database, key) for key in keys}

    async def _execute_held(self, plan: Plan, give_up: Callable[[bool], bool], began_s: float) -> Reply:
        """Execute a plan, and run it again for as long as an outage keeps it from having any effect. Raises Dropped.

        Once the client has left, `give_up` is told whether the plan may have an effect, and decides whether to drop it.
        """
        is_atomic = (type(plan) is not Action and not getattr(plan, "alone", None)) or self.queued is not None
        watched, timeouts = self.watched, 0
        queued, until_s = self.queued, None

        def must_drop() -> bool:
            if type(plan) is Action and plan.outlives_client:
                return self.host.holds.is_stopping
            return (is_atomic or self._is_silent()) and give_up(True)  # a long flush or trim is not left half done

        while True:
            reply = await run_held(lambda: self.execute(plan), self.peer.ended, must_drop, began_s)
            if reply is NULL_ARRAY and queued is not None and await self._would_lose_job(queued):
                return CommandError("TRYAGAIN the command was not executed: the cluster could not check its WATCH")
            if (outage := outage_of(reply)) is None or outage.outcome_unknown:
                return reply
            # A lost result does not show that the command is too slow, but on a slow link it can recur in every run.
            is_early = is_lost_result(outage) and now_s() < began_s + limits.HELD_TIMEOUTS * limits.DEADLINE_S
            timeouts += isinstance(outage, TimedOut) and not (is_early or self._is_silent())
            if timeouts >= limits.HELD_TIMEOUTS:
                return reply
            until_s = until_s or now_s() + limits.HOLD_S
            if now_s() >= until_s:
                self._drop_if_worker(plan)
                return reply
            await asyncio.wait([(self.orphan or self.peer).ended], timeout=RETRY_PAUSE_S)
            if self.peer.ended.done() and give_up(False):
                raise Dropped
            self.watched = watched  # EXEC has taken them

    async def _would_lose_job(self, queued: Queued) -> bool:
        """Return whether nil would make a producer drop its job. A WATCH can fail without a write after a restart."""
        if not queued.requests or (request := proof_of_duplicate(queued.requests[0][1])) is None:
            return False
        return await self.execute(table.find(request).plan(self, request)) not in (1, 2)

    def _is_silent(self) -> bool:
        return self.account is None or is_silent(self.database.client)  # AUTH may have taken the account away

    def _drop_if_worker(self, plan: Plan) -> None:
        """Raise Dropped for a worker or a blocking command. Workers exit on an error, but most can connect again."""
        if self._is_worker or plan is self._blocking:
            raise Dropped


def is_small(request: Request, size: int) -> bool:
    """Return whether the arguments of a request, which have at most `size` bytes, allow a call to be direct."""
    return len(request) <= limits.DIRECT_ARGUMENTS and size <= limits.DIRECT_BYTES


def _can_repeat(run: list[KeyCommand], replies: list[Reply], at: int) -> bool:
    """Return whether neither a call nor a later one on its key may have had an effect."""
    outages = (outage_of(reply) for call, reply in zip(run[at:], replies[at:], strict=False) if call.key == run[at].key)
    return all(outage is not None and not outage.outcome_unknown for outage in outages)
