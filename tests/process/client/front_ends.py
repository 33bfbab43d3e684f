"""Runs one test with every face of the client: blocking, asyncio and uvloop. Tests are written for a blocking client.

An asynchronous client is wrapped to be used like a blocking one: the wrapper runs each awaitable to its end in an event
loop. What has to happen at the same time is written as *scripts*: generators that yield calls of the client and are
sent the results. The blocking face runs them in threads, the others as tasks.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final, TypeVar, cast

from zkv import AsyncClient, Client, ZkvError
from zkv.client.pipelines import AsyncPipeline
from zkv.client.recipes.locks import AsyncLock

FRONT_ENDS: Final = ("blocking", "asyncio", "uvloop")

T = TypeVar("T")
ScriptCall = Callable[[Any], Any]
"""One call of a client."""
Script = Generator[ScriptCall, Any, T]


def script_call(method: str, *arguments: Any, **options: Any) -> ScriptCall:
    """One call of a method, for a script to yield: `ask("get", "key1")`."""
    return lambda kv: getattr(kv, method)(*arguments, **options)


class FrontEnd:
    """One way of using zkv: "blocking", "asyncio" or "uvloop"."""

    def __init__(self, name: str) -> None:
        self.name = name

    @contextmanager
    def open(self, manager: str, **options: Any) -> Iterator[Client]:
        """A client of this face that is used like a blocking one; closed at the end."""
        if self.name == "blocking":
            with Client(manager, **options) as kv:
                yield kv
        else:
            factory = importlib.import_module(self.name).new_event_loop
            with (
                asyncio.Runner(loop_factory=factory) as runner,
                cast(Client, Awaited(AsyncClient(manager, **options), runner)) as kv,
            ):
                yield kv

    def run(self, kv: Client, scripts: Sequence[Script[Any]]) -> list[Any]:
        """Run scripts on one client at the same time; returns their results, in order. Raises the first error."""
        if isinstance(kv, Awaited):
            return kv.runner.run(_run_concurrently(kv.inner, scripts))
        with ThreadPoolExecutor(len(scripts)) as pool:
            return list(pool.map(lambda script: _run_script(kv, script), scripts))


class Awaited:
    """An asynchronous client, or a pipeline, lock, watch or scan of one, that is used like a blocking one."""

    def __init__(self, inner: Any, runner: asyncio.Runner) -> None:
        self.inner = inner
        self.runner = runner

    def _resolve(self, result: Any) -> Any:
        if inspect.isawaitable(result):
            result = self.runner.run(cast("Coroutine[Any, Any, Any]", result))
        if isinstance(result, AsyncPipeline | AsyncLock | AsyncIterator):  # watches and scans are iterators
            return Awaited(result, self.runner)
        return result

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.inner, name)
        if not callable(found):
            return found
        return lambda *arguments, **options: self._resolve(found(*arguments, **options))

    def __len__(self) -> int:
        return len(self.inner)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        async def step() -> Any:
            return await anext(self.inner)

        try:
            return self.runner.run(step())
        except StopAsyncIteration:
            raise StopIteration from None

    def __repr__(self) -> str:
        return repr(self.inner)

    def __enter__(self) -> Awaited:
        self._resolve(self.inner.__aenter__())
        return self

    def __exit__(self, *error: Any) -> None:
        self._resolve(self.inner.__aexit__(*error))


def _run_script(kv: Client, script: Script[T]) -> T:
    try:
        what = next(script)
        while True:
            try:
                outcome = what(kv)
            except ZkvError as error:
                what = script.throw(error)
            else:
                what = script.send(outcome)
    except StopIteration as end:
        return cast(T, end.value)


async def _run_script_async(kv: AsyncClient, script: Script[T]) -> T:
    try:
        what = next(script)
        while True:
            try:
                outcome = what(kv)
                if inspect.isawaitable(outcome):
                    outcome = await outcome
            except ZkvError as error:
                what = script.throw(error)
            else:
                what = script.send(outcome)
    except StopIteration as end:
        return cast(T, end.value)


async def _run_concurrently(kv: AsyncClient, scripts: Sequence[Script[Any]]) -> list[Any]:
    return await asyncio.gather(*(_run_script_async(kv, script) for script in scripts))


__all__ = ["FRONT_ENDS", "ScriptCall", "Awaited", "FrontEnd", "Script", "script_call"]
