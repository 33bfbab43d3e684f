"""The Redis workloads on lists and sorted sets.

Each generation has two *containers*, a list and a sorted set. Consumers take items more often than they add them, so
the containers become empty, and are thereby deleted, again and again. The steps and their records are those of the
warehouse (`tests.chaos.datatypes.history`).

Each generation also has a *backlog*. Consumers push unique words to its right end and thousands of fillers to its left
end, and trim it to its last `KEPT_ITEMS` items. A trim therefore never removes a word, however many steps it takes, and
the words can be checked like the lists of the bank.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tests.chaos.datatypes.history import (
    ADD,
    ADD_FIRST,
    DEQUE,
    LIST,
    SORTED_SET,
    TAKE_FIRST,
    TAKE_LAST,
    EndRecord,
    PlannedStep,
    ResultRecord,
    StartRecord,
    score_of,
)
from tests.chaos.gateways.caller import KEY_TTL_MS, RedisCaller
from tests.chaos.gateways.connection import RedisConnection
from tests.checkers.serializability import OK

CONTAINER_GROUP: Final = "containers"
"""The prefix of the groups that have the records of calls on containers."""
TARGETS: Final = (DEQUE, SORTED_SET)
BLOCK_S: Final = "0.2"
"""The timeout of a blocking pop. In the records, it is the argument of the step."""
WATCH_PAUSE_S: Final = 0.15
"""The longest pause between two commands of a pop with WATCH, which lets other consumers add and take an item."""
BACKLOG: Final = "backlog"
"""The kind of the calls on a backlog."""
FILLER = "-"
FILLERS = 10_000
KEPT_ITEMS = 500
BACKLOG_CALLS_PER_S: Final = 0.5
"""At this rate for each caller, a generation has far fewer words than `KEPT_ITEMS`."""

_POPS: Final = {
    (DEQUE, TAKE_FIRST): "LPOP",
    (DEQUE, TAKE_LAST): "RPOP",
    (SORTED_SET, TAKE_FIRST): "ZPOPMIN",
    (SORTED_SET, TAKE_LAST): "ZPOPMAX",
}
_RANGES: Final = {DEQUE: "LRANGE", SORTED_SET: "ZRANGE"}

Send = Callable[[RedisConnection, str], list[str]]
"""Sends the commands of a step on the container with this key, and returns the step's result."""


class RedisConsumer(RedisCaller):
    """Adds items to containers and to backlogs, and removes them again."""

    database = 1

    # --- Containers ---------------------------------------------------------------------------------------------------

    def use_container(self) -> bool:
        """Make a random call on one of the containers."""
        calls = (self.push, self.pop, self.pop_blocking, self.pop_with_watch, self.list_items)
        return self.rng.choices(calls, weights=(7, 4, 4, 3, 2))[0](self.rng.choice(TARGETS), self.generation())

    def push(self, target: str, generation: int) -> bool:
        """Add an item."""
        item = self.new_value_name()
        verb = self.rng.choice((ADD, ADD_FIRST)) if target == DEQUE else ADD

        def send(redis: RedisConnection, key: str) -> list[str]:
            if target == SORTED_SET:
                self._commit(redis, "ZADD", key, score_of(item), item)
            else:
                self._commit(redis, "RPUSH" if verb == ADD else "LPUSH", key, item)
            return []

        return self._record_step(PlannedStep(target, verb, [item]), generation, send)

    def pop(self, target: str, generation: int) -> bool:
        """Take the item at one end, if there is one."""
        verb = self.rng.choice((TAKE_FIRST, TAKE_LAST))

        def send(redis: RedisConnection, key: str) -> list[str]:
            reply = self._commit(redis, _POPS[target, verb], key)
            if not reply:
                return []
            return [reply] if target == DEQUE else reply[:1]

        return self._record_step(PlannedStep(target, verb), generation, send)

    def pop_blocking(self, target: str, generation: int) -> bool:
        """Wait briefly for an item, and take it. Some pops name a missing key first, which needs a transaction."""
        verb = self.rng.choice((TAKE_FIRST, TAKE_LAST))
        others = self.rng.choice(([], ["missing"]))

        def send(redis: RedisConnection, key: str) -> list[str]:
            return list(self._commit(redis, f"B{_POPS[target, verb]}", *others, key, BLOCK_S) or ())[1:2]

        return self._record_step(PlannedStep(target, verb, [BLOCK_S]), generation, send)

    def pop_with_watch(self, target: str, generation: int) -> bool:
        """Read the first item, and remove it with EXEC. The consumer owns the item if EXEC succeeds."""

        def send(redis: RedisConnection, key: str) -> list[str]:
            redis.call("WATCH", key)
            self._pause()
            items: list[str] = redis.call(_RANGES[target], key, 0, 0)
            self._record_result(generation, items)
            self._pause()
            removal = ["LREM", key, "1"] if target == DEQUE else ["ZREM", key]
            self._exec(redis, [[*removal, item] for item in items])
            return items

        return self._record_step(PlannedStep(target, TAKE_FIRST), generation, send, is_transaction=True)

    def list_items(self, target: str, generation: int) -> bool:
        """Read all items."""

        def send(redis: RedisConnection, key: str) -> list[str]:
            return list(redis.call(_RANGES[target], key, 0, -1))

        return self._record_step(PlannedStep(target, LIST), generation, send)

    def _pause(self) -> None:
        self.stopped.wait(self.rng.uniform(0, WATCH_PAUSE_S))

    def _record_step(self, step: PlannedStep, generation: int, send: Send, *, is_transaction: bool = False) -> bool:
        name = self.job.name
        write = partial(self.recorder.write_now, _group_of(generation))
        write(StartRecord(name, self.recorder.now_ms(), is_transaction, [step]))
        outcome, self.last_error, items = self._outcome_of(
            f"{step.target} {step.verb}",
            lambda redis: send(redis, f"{step.target}-{generation:04d}"),
            as_reader=step.verb == LIST,
        )
        end_ms = self.recorder.now_ms()
        if outcome == OK:
            self._record_result(generation, items)
        write(EndRecord(name, end_ms, outcome, 1, self.last_error))
        return outcome == OK

    def _record_result(self, generation: int, items: list[str]) -> None:
        self.recorder.write_now(_group_of(generation), ResultRecord(self.job.name, [items]))

    # --- Backlogs -----------------------------------------------------------------------------------------------------

    def use_backlog(self) -> bool:
        """Make a random call on the backlog.

        A node applies all fillers in one step. If it gets only a tenth of a processor, as it may when a whole test
        shares two cores, that step is a pause that gets it marked down. Fillers therefore end with the other faults.
        """
        calls = (self.push_to_backlog, self.read_backlog, self.fill_and_trim_backlog)
        weights = (22, 7, 0 if self.job.faults_are_over.value else 1)
        return self.rng.choices(calls, weights)[0](self.generation())

    def push_to_backlog(self, generation: int) -> bool:
        """Push a word."""
        key = _backlog_key(generation)
        word = self.new_value_name()

        def push(redis: RedisConnection) -> None:
            self._commit(redis, "RPUSH", key, word)

        return self._record(BACKLOG, push, [(key, word)], generation)

    def read_backlog(self, generation: int) -> bool:
        """Read the words."""
        key = _backlog_key(generation)

        def read(redis: RedisConnection) -> list[str]:
            return [_words_of(redis.call("LRANGE", key, -KEPT_ITEMS, -1))]

        return self._record(BACKLOG, read, [(key, None)], generation, as_reader=True)

    def fill_and_trim_backlog(self, generation: int) -> bool:
        """Push fillers, trim the backlog, and read what is left."""
        key = _backlog_key(generation)

        def fill_and_trim(redis: RedisConnection) -> list[str]:
            self._commit(redis, "LPUSH", key, *[FILLER] * FILLERS)
            redis.call("PEXPIRE", key, KEY_TTL_MS)
            self._commit(redis, "LTRIM", key, -KEPT_ITEMS, -1)
            items = redis.call("LRANGE", key, -KEPT_ITEMS, -1)
            if len(items) < KEPT_ITEMS:
                self.recorder.violation("lost-write", f"trims to {KEPT_ITEMS} items have left {len(items)} in {key}")
            return [_words_of(items)]

        return self._record(BACKLOG, fill_and_trim, [(key, None)], generation)


def _group_of(generation: int) -> str:
    return f"{CONTAINER_GROUP}-{generation:04d}"


def _backlog_key(generation: int) -> str:
    return f"{BACKLOG}-{generation:04d}"


def _words_of(items: list[Any]) -> str:
    return " ".join(item for item in items if item != FILLER)
