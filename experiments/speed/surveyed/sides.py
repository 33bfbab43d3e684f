"""Time one call of a case on a store, through one of its clients."""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import cache
from types import GeneratorType
from typing import Any

from experiments.speed.everyday.workloads import Steps, finish, finish_async
from experiments.speed.surveyed.data import DATASETS, Inputs, Request, datasets_of, is_write, requests_of
from experiments.speed.surveyed.methods import Call, Case
from zkv import Client


class Data:
    """Stores the datasets of one database when a case needs them and they are missing or changed."""

    def __init__(self, store: Callable[[str, Inputs], object]) -> None:
        self._store = store
        self._intact: set[tuple[str, int]] = set()

    def provide(self, case: Case, inputs: Inputs) -> None:
        """Store the data of a case, and note whether the case changes it."""
        requests = requests_of(case.script, inputs)
        if case.prepare_script:
            requests += requests_of(case.prepare_script, inputs)
        needed = {(name, inputs.size) for name in datasets_of(requests)}
        for name, _ in sorted(needed - self._intact):
            self._store(name, inputs)
        self._intact = {(name, size) for name, size in self._intact | needed if size == inputs.size}
        if "FLUSH" in case.script:
            self._intact.clear()
        elif is_write(requests):
            self._intact -= needed


class Side(ABC):
    """A client and the data of its store. With a `runner`, it is an asyncio client."""

    def __init__(self, client: Any, data: Data, runner: asyncio.Runner | None = None) -> None:
        self.data = data
        self._client = client
        self._runner = runner

    def time(self, case: Case, inputs: Inputs) -> float:
        """Return the seconds that one call takes."""
        steps = self._timed(case, inputs)
        took_s: float = self._runner.run(finish_async(steps)) if self._runner else finish(steps)
        return took_s

    @abstractmethod
    def _timed(self, case: Case, inputs: Inputs) -> Steps:
        """Yield the steps of the preparation and of the call, and return the seconds of the latter."""


class Methods(Side):
    """A Python client of zkv."""

    def _timed(self, case: Case, inputs: Inputs) -> Steps:
        given = (yield from self._steps(case.prepare, inputs)) if case.prepare else inputs
        began_s = time.perf_counter()
        yield from self._steps(case.call, given)
        return time.perf_counter() - began_s

    def _steps(self, call: Call, given: object) -> Steps:
        found = call(self._client, given)
        if isinstance(found, GeneratorType):
            return (yield from found)
        return (yield found)


class Commands(Side):
    """redis-py, connected to the gateway or to Redis. With `replicas`, each write waits for that many."""

    def __init__(self, client: Any, data: Data, runner: asyncio.Runner | None = None, *, replicas: int = 0) -> None:
        super().__init__(client, data, runner)
        self._replicas = replicas

    def _timed(self, case: Case, inputs: Inputs) -> Steps:
        if case.prepare_script:
            yield from send(self._client, round_trips(case.prepare_script, inputs, self._replicas))
        trips = round_trips(case.script, inputs, self._replicas)
        began_s = time.perf_counter()
        yield from send(self._client, trips)
        return time.perf_counter() - began_s


@cache
def round_trips(script: str, inputs: Inputs, replicas: int) -> list[list[Request]]:
    """Return the requests of each round trip of a script. Those that write end with a wait for the replicas."""
    trips = [requests_of(part, inputs) for part in script.split("|")]
    wait = [b"WAIT", b"%d" % replicas, b"0"]
    return [[*requests, wait] if replicas and is_write(requests) else requests for requests in trips]


def send(link: Any, trips: list[list[Request]]) -> Steps:
    """Send requests with either client of redis-py. Raises its error if a reply is one."""
    for requests in trips:
        pipeline = link.pipeline(transaction=False)
        pipeline.response_callbacks = {}  # they cannot parse the reply QUEUED
        for request in requests:
            pipeline.execute_command(*request)
        yield pipeline.execute()


def data_of_client(kv: Client) -> Data:
    """Return the data that zkv's own client stores."""

    def store(name: str, inputs: Inputs) -> None:
        function = DATASETS[name].store
        assert function is not None, name
        function(kv, inputs)

    return Data(store)


def data_of_link(link: Any, replicas: int = 0) -> Data:
    """Return the data that redis-py stores."""
    return Data(lambda name, inputs: finish(send(link, round_trips(DATASETS[name].script, inputs, replicas))))
