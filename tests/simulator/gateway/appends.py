"""Append unique words to shared strings and lists, and read them. The history must be strictly serializable."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from functools import partial
from typing import Any, Final, NamedTuple

from tests.checkers.serializability import NOT_DONE, OK, Append, Read, Transaction
from tests.simulator.gateway.redis import Redis, outcome_of
from tests.simulator.gateway.servers import Servers
from tests.simulator.hosts.host import Host
from zkv.gateway import limits

STRINGS: Final = "text1", "text2", "text3"
LISTS: Final = "list1", "list2"
KEYS: Final = *STRINGS, *LISTS


class Command(NamedTuple):
    """An append of a word, or without one a read."""

    key: str
    word: str = ""

    def __str__(self) -> str:
        if self.key in LISTS:
            return f"RPUSH {self.key} {self.word}" if self.word else f"LRANGE {self.key} 0 -1"
        return f"APPEND {self.key} {self.word}," if self.word else f"GET {self.key}"


def _words(reply: Any) -> list[str]:
    return reply if isinstance(reply, list) else (reply or "").split(",")[:-1]


class Appends:
    """The activities on the shared keys."""

    def __init__(self, part: Servers) -> None:
        self._part = part
        self._rng = part.rng
        self._counters = part.sim.counters
        self._lengths: dict[Command, int] = {}
        """The number of words that each append has reported."""

    def _commands(self, count: int) -> list[Command]:
        rng = self._rng
        keys = rng.sample(KEYS, rng.choice((1, 2, 4)))
        write_share = rng.choice((0.1, 0.6, 1.0))
        commands = []
        for _ in range(count):
            key = rng.choice(keys)
            word = self._part.unique()
            is_write = rng.random() < write_share
            commands.append(Command(key, word if is_write else ""))
        return commands

    def _begin(self, redis: Redis, commands: list[Command]) -> Transaction:
        transaction = self._part.begin(redis.server.pid)
        transaction.steps = [Append(*command) for command in commands if command.word]
        return transaction

    def _finish(self, transaction: Transaction, commands: list[Command], replies: Any) -> None:
        """Record the replies to the commands of a transaction, or the error or nil that it has got as a whole."""
        outcome = NOT_DONE if replies is None else outcome_of(replies)
        self._counters[f"Redis commands with the outcome {outcome}"] += 1
        self._part.finish(transaction, outcome)
        if outcome != OK:
            return
        transaction.steps = []
        for command, reply in zip(commands, replies, strict=True):
            self._part.require(outcome_of(reply) == OK, "partial-transaction", f"{commands} got {replies}")
            transaction.steps.append(Append(*command) if command.word else Read(command.key, _words(reply)))
            if command.word:
                self._lengths[command] = reply if command.key in LISTS else reply // len(f"{command.word},")

    def _finish_single(self, transaction: Transaction, command: Command, reply: Any) -> None:
        self._finish(transaction, [command], [reply] if outcome_of(reply) == OK else reply)

    def _check_held(self, redis: Redis, began_ms: float, reply: Any) -> None:
        """Check that a held command has not failed early."""
        part = self._part
        taken_s = part.seconds_since(redis.server, began_ms)
        problem = f"a held command got {reply!r} after {taken_s:.2f} s"
        if part.hold == "always":
            self._counters["commands held beyond their deadline"] += taken_s > limits.DEADLINE_S
            part.require(reply != "TRYAGAIN" or taken_s > 2 * limits.DEADLINE_S, "unexpected-error", problem)
            if reply == "UNKNOWN" and not self._is_beyond_waiting(reply.text) and part.has_steady_time:
                part.require(taken_s > 0.9 * limits.HELD_CALL_S, "unexpected-error", problem)

    def _is_beyond_waiting(self, error: str) -> bool:
        """Return whether a node has dropped a write's result for lack of memory, or the whole cluster was killed."""
        was_killed = self._counters["crashes of all nodes"] > 0 and "no process of the cluster is reachable" in error
        return was_killed or "the result is lost" in error

    async def pipeline(self, commands: list[Command] | None = None) -> None:
        """Send commands together. They must take effect in their order, or with `orders_by_key` in that of each key."""
        part = self._part
        commands = commands or self._commands(self._rng.choice((1, 1, 2, 4, 7)))
        name = part.unique()
        earlier: dict[str, list[str]] = defaultdict(list)
        with part.connect() as redis:
            transactions = [self._begin(redis, [command]) for command in commands]
            redis.send(*map(str, commands))
            for command, transaction in zip(commands, transactions, strict=True):
                reply = await redis.read()
                self._finish_single(transaction, command, reply)
                if part.hold == "always":
                    part.require(reply != "UNKNOWN", "unexpected-error", f"a held command got {reply!r}")
                self._check_held(redis, transaction.start_ms, reply)
                if transaction.outcome == OK:  # an imaginary list tells the checker the order
                    order = f"the order of pipeline {name} {command.key if part.orders_by_key else ''}"
                    word = part.unique()
                    transaction.steps += Read(order, tuple(earlier[order])), Append(order, word)
                    earlier[order].append(word)

    async def append_to_one_key(self) -> None:
        """Send a pipeline that the gateway can execute with one request."""
        key = self._rng.choice(KEYS)
        await self.pipeline([Command(key, self._part.unique()) for _ in range(self._rng.choice((1, 3)))])

    async def crowd(self) -> None:
        """Send several EXECs that write the same key to one gateway."""
        with self._part.connect() as redis:
            await self._part.crowd([partial(self.transaction, redis.server, self._rng.choice(KEYS))])

    async def transaction(self, server: Host | None = None, hot_key: str = "") -> None:
        """Run an EXEC, often after reading watched keys. Those reads then count as a part of it."""
        part = self._part
        rng = self._rng
        commands = self._commands(rng.choice((1, 2, 4)))
        watched = [Command(key) for key in rng.sample(KEYS, rng.choice((0, 1, 1, 2)))]
        if hot_key:
            commands.insert(0, Command(hot_key, part.unique()))
            if rng.random() >= 0.2:
                watched = []
        with part.connect() if server is None else Redis(server) as redis:
            seen = []
            for read in watched:
                await redis.pipeline(f"WATCH {read.key}")  # if this fails, the EXEC must fail too
                seen.append(await redis(str(read)))
                await asyncio.sleep(part.moment_s())
            transaction = self._begin(redis, commands)
            # No batch can contain this command, so the EXEC then runs as a transaction function.
            extra = ["LMOVE nothing nowhere LEFT LEFT"] if rng.random() < 0.4 else []
            *_, reply = await redis.pipeline("MULTI", *map(str, commands), *extra, "EXEC")
            replies = seen + reply[: len(commands)] if isinstance(reply, list) else reply
            self._finish(transaction, watched + commands, replies)
            self._check_held(redis, transaction.start_ms, reply)
            part.require(watched or reply is not None, "wrong-result", "an EXEC without WATCH got nil")
            self._counters["EXECs that a WATCH has stopped"] += reply is None

    async def read_strings(self) -> None:
        """Read several keys with one command."""
        with self._part.connect() as redis:
            transaction = self._begin(redis, [])
            self._finish(transaction, list(map(Command, STRINGS)), await redis(f"MGET {' '.join(STRINGS)}"))

    async def leave(self) -> None:
        """Leave during a write. The gateway must not hold it for long, and it must not take effect twice."""
        part = self._part
        command = Command(self._rng.choice(("text3", "list2")), self._part.unique())
        is_exec = self._rng.random() < 0.4
        texts = ["MULTI", str(command), "EXEC"] if is_exec else [str(command)]
        with part.connect() as redis:
            await redis("PING")
            transaction = self._begin(redis, [command])
            redis.leave_after(self._rng.uniform(0.0, limits.DEADLINE_S))
            *_, reply = await redis.pipeline(*texts)
        self._finish(transaction, [command], reply if is_exec or outcome_of(reply) != OK else [reply])
        if part.hold == "never" or not part.has_served_since(redis.server, transaction.start_ms):
            return
        taken_s = part.seconds_since(redis.server, transaction.start_ms)
        part.require(
            taken_s < 1.2 * limits.DEADLINE_S + 0.1, "stuck-call", f"{texts} was held after its client had left"
        )

    async def read_all(self) -> None:
        """Read all keys, and compare them with the lengths that the appends have reported."""
        for key in KEYS:
            with self._part.connect() as redis:
                transaction = self._begin(redis, [])
                reply = await redis(str(Command(key)))
            self._finish_single(transaction, Command(key), reply)
            self._part.check()
            for length, word in enumerate(_words(reply), 1):
                reported = self._lengths.get(Command(key, word), length)
                self._part.require(reported == length, "wrong-result", f"{word} is word {length}, not {reported}")
