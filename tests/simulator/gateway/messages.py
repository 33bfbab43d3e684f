"""Publish and subscribe. A subscriber must get exactly the messages of its time, in an order on which all agree."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import combinations
from math import inf
from typing import Final

from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from tests.simulator.gateway.redis import outcome_of
from tests.simulator.gateway.servers import Servers
from tests.simulator.hosts.part import expect

CHANNELS: Final = "news1", "news1", "news2", "newer"


@dataclass
class Message:
    """One PUBLISH."""

    channel: str
    start_ms: float
    acknowledged_ms: float = inf
    outcome: str = UNKNOWN


@dataclass
class Subscription:
    """What one subscriber has seen."""

    pattern: str
    start_ms: float
    acknowledged_ms: float = inf
    complete_ms: float = 0.0
    """The subscriber must have the messages that were acknowledged before this time."""
    words: list[str] = field(default_factory=list)


class Messages:
    """The activities of publishers and subscribers."""

    def __init__(self, part: Servers) -> None:
        self._part = part
        self._rng = part.rng
        self._messages: dict[str, Message] = {}
        self._subscriptions: list[Subscription] = []

    async def publish(self) -> None:
        """Publish a message, alone or in an EXEC that may fail or run several times."""
        part = self._part
        rng = self._rng
        word = self._part.unique()
        message = self._messages[word] = Message(rng.choice(CHANNELS), part.now_ms)
        commands = [f"PUBLISH {message.channel} {word}"]
        database = rng.randrange(2)
        with part.connect() as redis:
            await redis(f"SELECT {database}")
            if rng.random() < 0.15:
                await redis("WATCH sent", f"SET sent {word}")  # if the SET fails, the EXEC would rightly commit
                await redis("MULTI", f"PUBLISH news1 never-{word}", "EXEC")
            if rng.random() < 0.5:
                commands = ["MULTI", *commands, f"SETRANGE sent 0 {word}", "EXEC"]
            *_, reply = await redis.pipeline(*commands)
        message.outcome = outcome_of(reply)
        if message.outcome == OK:
            message.acknowledged_ms = part.now_ms

    async def subscribe(self) -> None:
        """Subscribe for a while, and publish just before, during and after that time."""
        part = self._part
        letter, pattern = self._rng.choice((("", "news1"), ("p", "news?")))
        await self.publish()
        subscription = Subscription(pattern, part.now_ms)
        self._subscriptions.append(subscription)
        with part.connect() as redis:
            reply = await redis(f"{letter}subscribe {pattern}")
            part.require(reply == [f"{letter}subscribe", pattern, 1], "wrong-stream", f"SUBSCRIBE got {reply}")
            subscription.acknowledged_ms = part.now_ms
            await self.publish()
            await asyncio.sleep(self._rng.choice((0.0, 0.1, 0.4)))
            await self.publish()
            ending_ms = part.now_ms
            reply = await redis(f"{letter}unsubscribe")
            while reply[0] == f"{letter}message":
                subscription.words.append(reply[-1])
                part.sim.counters["messages received"] += 1
                reply = await redis.read()
            expect(outcome_of(reply) == OK, f"UNSUBSCRIBE got {reply!r}")
            if part.has_steady_time:  # otherwise messages may have expired at once
                subscription.complete_ms = ending_ms
            await self.publish()
            reply = await redis("PING")
            part.require(reply == "PONG", "wrong-stream", f"{reply} came after UNSUBSCRIBE")

    def check(self) -> None:
        """Check what all subscribers have received."""
        order: set[tuple[str, str]] = set()
        for subscription in self._subscriptions:
            self._check_subscription(subscription)
            for first, second in combinations(subscription.words, 2):
                order.add((first, second))
                is_late = self._messages[second].acknowledged_ms <= self._messages[first].start_ms
                is_wrong = is_late or (second, first) in order
                self._part.require(not is_wrong, "wrong-stream", f"the message {second} came after {first}")

    def _check_subscription(self, subscription: Subscription) -> None:
        require = self._part.require
        words = subscription.words
        matching = {
            word: sent for word, sent in self._messages.items() if fnmatchcase(sent.channel, subscription.pattern)
        }
        require(matching.keys() >= set(words), "wrong-stream", f"{subscription} has a message that is not for it")
        complete_ms = max([subscription.complete_ms, *(matching[word].start_ms for word in words)])
        for word, message in matching.items():
            if message.outcome == NOT_DONE or message.acknowledged_ms <= subscription.start_ms:
                require(word not in words, "wrong-stream", f"{subscription} has {word}: {message}")
            elif subscription.acknowledged_ms <= message.start_ms and message.acknowledged_ms <= complete_ms:
                require(word in words, "wrong-stream", f"{subscription} lacks {word}: {message}")
