"""The state of one client, and the execution of its commands in the order in which it has sent them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Final, Protocol

from zkv.client.internal.serving import HELD_TIMEOUT_S
from zkv.client.internal.transactions import Ticket, WatchedKey
from zkv.errors import ZkvError
from zkv.gateway import limits, table
from zkv.gateway.accounts import Account, Accounts
from zkv.gateway.execution.budget import first_replies
from zkv.gateway.execution.cursors import Cursors
from zkv.gateway.execution.database import Database, is_final
from zkv.gateway.execution.dollars import Dollars
from zkv.gateway.execution.get_runs import execute_gets
from zkv.gateway.execution.intake import Intake
from zkv.gateway.execution.pacing import HeavyCalls
from zkv.gateway.execution.plans import Action, KeyCommand, KeyCommands, Plan, TransactionCommand
from zkv.gateway.failures import NO_AUTH, outage_of, reply_to
from zkv.gateway.formats.data import Name
from zkv.gateway.lua.pool import Pool
from zkv.gateway.lua.quick_runs import FailedScripts, QuickRuns
from zkv.gateway.lua.store import ScriptStore
from zkv.gateway.monitoring.statistics import Statistics
from zkv.gateway.monitoring.traffic import Call, Traffic
from zkv.gateway.outages.failed_watches import proof_of_duplicate
from zkv.gateway.outages.holder import Holder, Holds, can_repeat
from zkv.gateway.outages.holds import Dropped
from zkv.gateway.outages.resends import Write
from zkv.gateway.pubsub.subscriptions import Subscriptions
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply, Several, Status
from zkv.gateway.resp.requests import GetRun, Request
from zkv.runtime.clock import now_s

_QUEUED: Final = Status("QUEUED")
_NOTHING: Final = Status("")
"""Stands for no plan or no reply, because None is a reply. It is compared by identity, and never sent."""


class Peer(Protocol):
    """What a session needs of its connection."""

    request_bytes: int
    """The size of the last request."""
    ended: asyncio.Future[None]
    """Done once the client can send nothing more."""

    address: str

    def begin_turn(self) -> None: ...
    def next_request(self) -> Request | None: ...
    def peek_gets(self) -> GetRun | None: ...
    def consume(self, run: GetRun) -> None: ...
    def send(self, reply: Reply) -> None: ...
    def has_input(self) -> bool: ...
    def is_closing(self) -> bool: ...
    def has_spare_memory(self) -> bool: ...
    def must_wait(self) -> bool: ...
    async def wait(self) -> None: ...
    def keep_reading(self) -> None: ...
    def count_for(self, account: Account | None) -> None: ...
    def close(self) -> None: ...
    def abort(self) -> None: ...


class Host(Protocol):
    """What a session needs of its gateway."""

    orders_by_key: bool
    subscriptions: Subscriptions
    cursors: Cursors
    dollars: Dollars
    scripts: ScriptStore
    interpreters: Pool
    failed_scripts: FailedScripts
    accounts: Accounts
    intake: Intake
    holds: Holds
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
    has_steps: bool = False
    """Whether one of them is a command on all keys, so that the EXEC is not one transaction."""


class Session:
    """One client. The functions of commands read its attributes, and only their actions change them."""

    def __init__(self, host: Host, peer: Peer, number: int) -> None:
        self.host = host
        self.peer = peer
        self.id = number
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
        self.quick_runs = QuickRuns(host.failed_scripts)
        self.may_publish = False
        """Whether the current command has checked that right. It can be revoked, so this is not kept for longer."""
        self._heavy_calls = HeavyCalls()
        self.holder = Holder(host.holds, peer, lambda: self.database if self.account else None)

    @property
    def database(self) -> Database:
        """The selected database."""
        assert self.account is not None
        return self.account.database(self.database_number)

    @property
    def traffic(self) -> Traffic:
        """The counters to which this connection adds."""
        return self.host.accounts.other_traffic if self.account is None else self.account.traffic

    @property
    def is_logging_in(self) -> bool:
        """Whether the current command is AUTH or HELLO, which need no account. This includes the pauses of a hold."""
        call = self._unanswered[0] if self._unanswered else None
        if call is None:
            return False
        command, _ = call
        return command.name in ("auth", "hello")

    def discard_transaction(self) -> None:
        """Forget the queued commands and the watched keys."""
        self.queued = None
        self.watched = {}
        self.end_retry_turn()

    def end_retry_turn(self) -> None:
        """Let the next retry on the watched keys begin. Otherwise the turn ends by itself a little later."""
        if self.retry_turn is not None:
            self.retry_turn.release()
            self.retry_turn = None

    async def serve(self) -> None:
        """Execute the requests that have arrived, and send their replies."""
        holder = self.holder
        holder.task = asyncio.current_task()
        try:
            if self.host.intake.must_wait():  # other connections have used up this iteration of the event loop
                await self.host.intake.wait()
                self.peer.begin_turn()
            self._answered_s = now_s()
            while gets := self.peer.peek_gets():  # a shortcut for a pipeline that begins with GETs
                if not self._needs_no_plans():
                    break
                await self._serve_gets(gets)
            plan = self._next_plan()
            while plan is not _NOTHING:
                if type(plan) is KeyCommand:
                    run, following = await self._gather_run(plan)
                else:
                    run = []
                    following = _NOTHING
                holder.writes.begin(following)  # the planned writes now run, except that of `following`
                await self._serve_plans(run or [plan], run)
                plan = self._next_plan() if following is _NOTHING else following
            if not self.peer.has_input():
                self._heavy_calls.reset()
        except Dropped:  # a command has not been executed, so no later one may be (SAFETY 69)
            self.peer.close()
        except asyncio.CancelledError:
            if not holder.is_closed:  # otherwise the holder has cancelled this task to drop the command
                raise
            self.peer.close()
        finally:
            holder.task = None
            holder.pause()

    async def execute(self, plan: Plan) -> Reply:
        """Execute one plan outside a transaction, and return its reply."""
        if type(plan) is KeyCommand or type(plan) is KeyCommands:
            return await self.database.execute(plan)
        if type(plan) is TransactionCommand and plan.alone:  # `alone` runs in place of its transaction
            return await self.database.execute(plan)
        if type(plan) is not Action and type(plan) is not TransactionCommand:
            return plan  # it is the reply itself
        try:
            if type(plan) is Action:
                return await plan.run()
            (reply,) = await self.quick_runs.commit(partial(self.database.execute_atomically, [plan]))
            return reply
        except CommandError as error:
            return error
        except ZkvError as error:
            return reply_to(error)
        finally:
            self.may_publish = False  # the right can be revoked, so the next command checks it again

    def _answer(self, *replies: Reply) -> None:
        """Send and count the replies to the oldest unanswered requests, which share the time since the last reply."""
        began_s = self._answered_s
        self._answered_s = now_s()
        count = len(replies)
        self.traffic.count(self._unanswered, replies, (self._answered_s - began_s) / count)
        del self._unanswered[:count]
        self.peer.send(replies[0] if count == 1 else Several(replies))

    def _needs_no_plans(self) -> bool:
        """Return whether a GET is neither refused nor queued."""
        return self.account is not None and not self.subscriptions and self.queued is None

    async def _serve_gets(self, gets: GetRun) -> None:
        """Do what `_serve_plans` does for a run of GETs, but make plans only if their batch fails. Raises Dropped."""
        self.peer.consume(gets)
        self.commands += len(gets.keys)
        if self.peer.must_wait():
            await self._wait_for_peer()
        self.holder.begin()
        replies = await execute_gets(self.database, gets.keys, by_key=self.host.orders_by_key)
        replies = self._affordable(replies)
        has_failed = CommandError in map(type, replies) and any(map(outage_of, replies))
        if has_failed and self.holder.is_held:  # the GETs from the first failure on are held one by one
            replies = list(takewhile(lambda reply: outage_of(reply) is None, replies))
        if replies:
            began_s = self._answered_s
            self._answered_s = now_s()
            self.traffic.count_gets(replies, self._answered_s - began_s)
            self.peer.send(Several(replies))
        requests = [[b"get", key] for key in gets.keys[len(replies) :]]  # those that the batch has not answered
        self._unanswered += [(table.find(request), request) for request in requests]
        if has_failed and not self.holder.is_held:
            self._end_pipeline()
        if requests:
            await self._serve_plans([table.find(request).plan(self, request) for request in requests], [])

    def _affordable(self, replies: list[Reply]) -> list[Reply]:
        """Return the replies to a run of reads that may be sent now. The other reads are repeated one by one.

        If memory is short, the replies that the client does not read could otherwise get a connection aborted.
        """
        if self.peer.has_spare_memory():
            return replies
        return list(first_replies(replies, limits.BACKLOG_BYTES))

    def _next_plan(self) -> Plan:
        """Return the plan of the next request that has arrived, or `_NOTHING`.

        The plan of a request that is refused, or queued after MULTI, is its reply.
        """
        request = self.peer.next_request()
        if request is None:
            return _NOTHING
        self._unanswered.append(None)  # replaced below, unless the request is refused or queued
        try:
            command = table.find(request)
            self._check_allowed(command)
            self.commands += 1
            # After MULTI, only commands such as EXEC and DISCARD are executed at once.
            if self.queued is not None and "unqueued" not in command.flags:
                return self._enqueue(self.queued, command, request)
        except CommandError as error:
            if self.queued is not None:
                self.queued.refusal = self.queued.refusal or error  # the EXEC will execute nothing
            return error
        self._unanswered[-1] = command, request
        plan = command.plan(self, request)
        written = self._written_by(command, request)
        if written:
            self.holder.writes.planned.append((plan, Write(self.peer.address, self.database_number, written)))
        # A call with large arguments might not fit into one request to a node.
        if type(plan) is KeyCommand and not is_small(request, self.peer.request_bytes):
            plan.is_direct = False
        return plan

    def _check_allowed(self, command: table.Command) -> None:
        """Raise CommandError if the command needs a login, or is not allowed while the client is subscribed."""
        if self.account is None and "no_auth" not in command.flags:
            # If the cluster could not check the password, the client may still complete its handshake.
            is_excused = self.has_unchecked_login and command.name in ("ping", "select")
            if not is_excused:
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
            queued.requests.clear()  # frees their memory; the error makes the EXEC fail anyway
            raise CommandError(
                "ERR the transaction is too large (for a bulk load with redis-py, use pipeline(transaction=False))"
            )
        queued.requests.append((command, request))
        if "all_keys" in command.flags:
            queued.has_steps = True
        return _QUEUED

    async def _gather_run(self, first: KeyCommand) -> tuple[list[KeyCommand], Plan]:
        """Return the calls that can be executed together with `first`, and the plan after them or `_NOTHING`."""
        run = [first]
        by_key = self.host.orders_by_key  # whether a pipeline keeps its order only for each key
        closed: set[Name] = set()  # the keys of calls that may be run again, which no later call may overtake
        heavy_calls = 0
        writes = int(first.writes)
        while len(run) < limits.RUN_COMMANDS:
            if not run[-1].is_direct:
                heavy_calls += 1
            if heavy_calls >= self._heavy_calls.most:
                break
            if by_key and not is_final(run[-1]):
                closed.add(run[-1].key)
            plan = self._next_plan()
            if plan is _NOTHING and writes >= limits.LONG_RUN_WRITES:
                await self._receive_input()
                plan = self._next_plan()
            if type(plan) is not KeyCommand:
                return run, plan
            if by_key and plan.key in closed:
                return run, plan
            if not by_key and plan.writes != first.writes:
                return run, plan
            writes += plan.writes
            reads = len(run) + 1 - writes
            if writes and reads > limits.READS_BESIDE_WRITES:
                return run, plan
            run.append(plan)
        return run, _NOTHING

    async def _receive_input(self) -> None:
        """Let the event loop deliver the input that has arrived meanwhile, without waiting for any.

        A client sends a long pipeline in several pieces, and each run of writes waits for the disks of all replicas.
        """
        self.holder.pause()
        await asyncio.sleep(0)
        await asyncio.sleep(0)  # asyncio resumes a task before it handles the sockets of the same iteration

    async def _execute_together(self, run: list[KeyCommand]) -> list[Reply]:
        """Return the replies to the first calls of a run. The others must be executed one by one."""
        self.holder.begin()
        by_key = self.host.orders_by_key
        if not by_key and len(run) < limits.SHORTEST_BATCH:  # so few are faster one by one
            return []
        began_s = now_s()
        replies = await (self.database.execute_by_key(run) if by_key else self.database.execute_in_order(run))
        if replies:
            self._heavy_calls.note_run(sum(not call.is_direct for call in run), now_s() - began_s)
        if any(call.writes for call in run):
            return replies
        return self._affordable(replies)

    def _written_by(self, command: table.Command, request: Request) -> list[Request]:
        """Return the requests of a command that must not take effect twice. A blocking pop puts its item back."""
        if self.queued is None:
            if "write" in command.flags and "blocking" not in command.flags:
                return [request]
            return []
        if command.name != "exec":
            return []
        return [queued_request for kind, queued_request in self.queued.requests if "write" in kind.flags]

    async def _serve_plans(self, plans: Sequence[Plan], run: list[KeyCommand]) -> None:
        """Execute plans, and send their replies. `run` has the same plans if they are key commands. Raises Dropped."""
        holder = self.holder
        token = HELD_TIMEOUT_S.set(limits.HELD_CALL_S if holder.is_held else None)  # for the calls to the cluster
        try:
            if self.peer.must_wait():
                await self._wait_for_peer()
            if holder.writes.running:
                await self._wait_for_earlier_writes()
            answered = await self._serve_together(run) if len(run) > 1 else 0
            for at in range(answered, len(plans)):
                if at and self.peer.must_wait():
                    await self._wait_for_peer()
                await self._serve_alone(plans[at])
        finally:
            holder.writes.running = []
            HELD_TIMEOUT_S.reset(token)

    async def _wait_for_peer(self) -> None:
        self.holder.pause()
        await self.peer.wait()
        self._answered_s = now_s()

    async def _wait_for_earlier_writes(self) -> None:
        """Let the writes of clients that may have timed out go first (SAFETY 69)."""
        holder = self.holder
        if self.host.holds.finishing:
            await holder.wait_for_finishing()
        # A client may repeat a write after its own timeout. Such a copy is executed, but first waits here until its
        # keys can be written, so that copies do not pile up at a node.
        copies = holder.writes.take_copies()
        if copies and holder.is_held:
            holder.begin_delay()
            requests = (request for write in copies for request in write.requests)
            await self.database.wait_for_writes(table.find(request).plan(self, request) for request in requests)

    async def _serve_together(self, run: list[KeyCommand]) -> int:
        """Answer the first calls of a run, and return their number. The others must be executed one by one."""
        replies = await self._execute_together(run)
        has_failed = CommandError in map(type, replies) and any(map(outage_of, replies))
        if not has_failed or not self.holder.is_held:
            if replies:
                self._answer(*replies)
            if has_failed:
                self._end_pipeline()
            return len(replies)
        for at, reply in enumerate(replies):
            if outage_of(reply) is None:
                self._answer(reply)
            elif can_repeat(run, replies, at):  # neither it nor a later call on its key has had an effect
                await self._serve_alone(run[at])
            else:
                self.holder.drop()
        return len(replies)

    async def _serve_alone(self, plan: Plan) -> None:
        """Execute one plan, and send its reply. Raises Dropped."""
        self.holder.begin(plan, is_exec=self.queued is not None and not self.queued.has_steps)
        reply = await (self._execute_held(plan) if self.holder.is_held else self.execute(plan))
        self._answer(reply)
        if type(reply) is CommandError and outage_of(reply):
            self._end_pipeline()

    def _end_pipeline(self) -> None:
        """Raise Dropped after TRYAGAIN or UNKNOWN, unless the client will see the error before its next command.

        That command may rely on the failed one, as a DEL relies on a COPY. Only a closed connection also stops those
        that are still on their way, so a gateway that holds commands always closes it.
        """
        if self.holder.is_held or self._unanswered or self.peer.has_input():
            raise Dropped

    async def _execute_held(self, plan: Plan) -> Reply:
        """Execute a plan, and repeat it while an outage keeps it from having any effect. Raises Dropped."""
        queued = self.queued
        watched = self.watched

        def execute() -> Awaitable[Reply]:
            self.watched = watched  # each run of EXEC takes them
            return self.execute(plan)

        reply = await self.holder.hold(execute)
        # The null array is the reply to an EXEC whose WATCH has failed.
        if reply is NULL_ARRAY and queued is not None and await self._would_lose_job(queued):
            return CommandError("TRYAGAIN the command was not executed: the cluster could not check its WATCH")
        return reply

    async def _would_lose_job(self, queued: Queued) -> bool:
        """Return whether nil would make a producer drop its job. A WATCH can fail without a write after a restart."""
        if not queued.requests:
            return False
        _, first = queued.requests[0]
        # arq takes a failed WATCH to mean that its job exists. If this is its EXEC, get an EXISTS that checks that.
        request = proof_of_duplicate(first)
        if request is None:
            return False
        existing_keys = await self.execute(table.find(request).plan(self, request))
        return existing_keys not in (1, 2)  # of the job and of its result; the reply may also be an error


def is_small(request: Request, size: int) -> bool:
    """Return whether the arguments of a request, which have at most `size` bytes, allow a call to be direct."""
    return len(request) <= limits.DIRECT_ARGUMENTS and size <= limits.DIRECT_BYTES
