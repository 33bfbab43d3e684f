"""The process of a chaos test's Redis client.

It has a thread for each workload and each gateway. A gateway that is starting, or a transaction that waits for the
locks of a killed gateway, therefore delays only some of the calls.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

from tests.chaos.gateways.caller import RedisCaller, RedisJob
from tests.chaos.gateways.consumer import BACKLOG_CALLS_PER_S, RedisConsumer
from tests.chaos.gateways.teller import RedisTeller
from tests.chaos.load import RateLimiter
from tests.chaos.processes import Worker


class RedisMember(Worker):
    """Runs each workload through each gateway."""

    job: RedisJob

    def run(self) -> None:
        """Work until `stopped` is set."""
        self.spawn(*self._threads())

    def _threads(self) -> Iterator[Callable[[], None]]:
        per_s = self.job.per_s / len(self.job.gateways)
        workloads: dict[str, tuple[type[RedisCaller], Callable[[Any], bool], float]] = {
            "bank": (RedisTeller, RedisTeller.use_bank, 0.3 * per_s),
            "keys": (RedisTeller, RedisTeller.use_single_key, 0.3 * per_s),
            "items": (RedisConsumer, RedisConsumer.use_container, 0.4 * per_s),
            "backlog": (RedisConsumer, RedisConsumer.use_backlog, BACKLOG_CALLS_PER_S),
        }
        for gateway in range(len(self.job.gateways)):
            for name, (caller_type, make_call, rate) in workloads.items():
                caller = caller_type(replace(self.job, name=f"{self.job.name}-{name}{gateway}"), gateway)
                yield partial(self._repeat, caller, make_call, RateLimiter(rate))

    def _repeat(self, caller: RedisCaller, make_call: Callable[[Any], bool], pace: RateLimiter) -> None:
        with closing(caller):
            while not self.stopped.wait(pace.delay_s()):
                make_call(caller)
