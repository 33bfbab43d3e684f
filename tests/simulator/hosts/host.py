"""A *host* is a simulated process that runs coroutines. Each of its steps is one iteration of its event loop."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Coroutine
from itertools import count
from types import SimpleNamespace
from typing import Any, ClassVar, Final, TypeVar

from tests.checkers.violations import Violation
from tests.simulator.cluster import SimCluster
from tests.simulator.processes import SimulatedProcess

T = TypeVar("T")
ITERATION_MS: Final = 0.01
MAX_FINAL_ITERATIONS: Final = 1000
"""How often `Host.dispose` cancels the tasks that are left."""


class VirtualLoop(asyncio.AbstractEventLoop):
    """An event loop on the clock of a host. It has neither descriptors nor threads."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._numbers = count()
        self.ready: list[asyncio.Handle] = []
        self.timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self.has_ended = False

    def iterate(self) -> None:
        """Run the callbacks that are ready, and the timers that are due."""
        handles = self.ready
        self.ready = []
        while self.timers and self.timers[0][0] <= self.time():
            handles.append(heapq.heappop(self.timers)[2])
        for handle in handles:
            if not handle.cancelled():
                handle._run()
        while self.timers and self.timers[0][2].cancelled():
            heapq.heappop(self.timers)

    def time(self) -> float:
        return self._host.now_ms() / 1000

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        self.ready.append(asyncio.Handle(callback, args, self, context))
        self._host.wake_in(ITERATION_MS)
        return self.ready[-1]

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self.timers, (when, next(self._numbers), timer))
        return timer

    def call_later(self, delay: float, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        return self.call_at(self.time() + delay, *args, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Leave the timer in the heap, from which `iterate` removes it."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        return asyncio.Task(coro, loop=self, **options)

    async def create_server(self, protocol_factory: Any, *_: Any, **__: Any) -> Any:
        def close() -> None:
            self._host.accept = None

        self._host.accept = protocol_factory
        return SimpleNamespace(sockets=[SimpleNamespace(getsockname=lambda: ("127.0.0.1", 6379))], close=close)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self._host.errors.append(context.get("exception") or Violation("crash", context["message"]))

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self.has_ended

    def is_closed(self) -> bool:
        return self.has_ended


class Host(SimulatedProcess):
    """A process with an event loop. An exception that its program does not handle ends the run."""

    sim: SimCluster
    current: ClassVar[Host | None] = None
    """The host whose code is running."""

    def __init__(self, sim: SimCluster, pid: str) -> None:
        super().__init__(sim, pid)
        self.loop: VirtualLoop = VirtualLoop(self)  # type: ignore[abstract]
        self.accept: Callable[[], asyncio.Protocol] | None = None
        """Returns the protocol for a new connection, while the host listens."""
        self.link_pids: list[str] = []
        """The names under which its connections to the cluster appear on the network."""
        self.sent = bytearray()
        """All frames that it has sent to the cluster."""
        self.on_kill: list[Callable[[], object]] = []
        self.on_dispose: list[Callable[[], object]] = []
        self.errors: list[BaseException] = []
        self.warnings: list[str] = []
        """What its program has logged."""
        self._resumed_ms = 0.0

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a new task."""
        task = self.loop.create_task(work)
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        return task

    def evaluate(self, function: Callable[[], T]) -> T:
        """Call a function on the clock and in the loop of this host, even if the host is paused."""
        former = Host.current
        Host.current = self
        asyncio._set_running_loop(self.loop)
        try:
            return function()
        finally:
            Host.current = former
            asyncio._set_running_loop(former.loop if former else None)

    def step(self) -> None:
        self.evaluate(self.loop.iterate)
        if self.errors:
            raise self.errors[0]
        if self.loop.timers:
            self.wake_at(1000 * self.loop.timers[0][0])

    def has_run_since(self, true_ms: float) -> bool:
        """Return whether the host has been neither paused nor killed since that time."""
        return self.alive and not self.paused and self._resumed_ms <= true_ms

    def resume(self) -> None:
        if self.paused:
            self._resumed_ms = self.sim.clock.now_ms
        super().resume()

    def kill(self) -> None:
        super().kill()
        for action in self.on_kill:
            action()

    def dispose(self) -> None:
        """End all tasks after the run, so that the garbage collector does not execute their cleanups in a later one."""
        self.kill()
        for _ in range(MAX_FINAL_ITERATIONS):
            while self.on_dispose:
                self.evaluate(self.on_dispose.pop())
            tasks = asyncio.all_tasks(self.loop)
            if not tasks and not self.loop.ready:
                break
            self.offset_ms += 1000
            self.evaluate(self.loop.iterate)
            for task in tasks:
                task.cancel()
        self.loop.has_ended = True


def current_host() -> Host:
    """Return the host whose code is running."""
    assert Host.current is not None
    return Host.current
