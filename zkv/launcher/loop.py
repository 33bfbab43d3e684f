"""Runs the callbacks of a launcher or an agent on asyncio's event loop, one round at a time.

Between two rounds, the owner writes the files that have changed and decides whether to continue. An exception in a
callback reaches the owner, who then stops all processes, whereas asyncio alone would log it and continue.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from asyncio import Task, TimerHandle

    from zkv.runtime.deadlines import Deadline

__all__ = ["Loop"]

_Callback = Callable[[], None]


class Loop:
    """The event loop. It must run in the main thread, and not inside another one. Only `post` is thread-safe."""

    def __init__(self) -> None:
        import asyncio  # short commands import this module, but create no loop

        self._asyncio = asyncio.SelectorEventLoop()
        self._failure: BaseException | None = None
        self._is_closing = False
        self._tasks: set[Task[None]] = set()
        """Keeps the tasks alive, because asyncio refers to them only weakly."""
        self._previous_handlers: dict[int, Any] = {}
        self._pending_signals: set[int] = set()

    def add(self, fd: int, callback: _Callback) -> None:
        """Call `callback` whenever `fd` is readable."""
        self._asyncio.add_reader(fd, self.call_now, callback)

    def remove(self, fd: int) -> None:
        """Stop watching `fd`. Call this before closing `fd`."""
        self._asyncio.remove_reader(fd)

    def call_now(self, callback: _Callback) -> None:
        """Call `callback` as a part of the current round. A task uses this for anything that concerns the owner."""
        if self._is_closing:
            return
        self._asyncio.stop()  # takes effect at the end of this round
        if self._failure is None:
            try:
                callback()
            except BaseException as error:  # noqa: BLE001  # `run_once` raises it
                self._failure = error

    def call_later(self, delay_s: float, callback: _Callback) -> TimerHandle:
        """Call `callback` once, `delay_s` seconds from now."""
        return self._asyncio.call_later(delay_s, self.call_now, callback)

    def call_at(self, deadline: Deadline, callback: _Callback) -> None:
        """Call `callback` once, when `deadline` has passed."""

        def check() -> None:
            if deadline.has_passed():
                callback()
            else:
                self.call_at(deadline, callback)

        self.call_later(deadline.next_wait_s(), check)

    def post(self, callback: _Callback) -> None:
        """Schedule `callback` from any thread. Callbacks run in the order of posting. Does nothing after `close`."""
        with suppress(RuntimeError):
            self._asyncio.call_soon_threadsafe(self.call_now, callback)

    def spawn(self, coroutine: Coroutine[Any, Any, None], *, cleanup: _Callback) -> Task[None]:
        """Run `coroutine` as a task, and then call `cleanup`, even if the task is cancelled before its start."""
        task = self._asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.remove)
        task.add_done_callback(lambda _: cleanup())
        return task

    def on_signals(self, numbers: Iterable[int], callback: _Callback) -> None:
        """Call `callback` when one of the signals has arrived, before the descriptors that have become readable since.

        A signal that arrives again before that counts once.
        """

        def on_signal(number: int, _frame: object) -> None:
            if number not in self._pending_signals:
                self._pending_signals.add(number)
                self.post(lambda: deliver(number))

        def deliver(number: int) -> None:
            self._pending_signals.discard(number)
            callback()

        for number in numbers:
            self._previous_handlers.setdefault(number, signal.getsignal(number))
            # asyncio's handler only wakes the loop, because it runs a round late. After SIGTERM to all processes, the
            # launcher would see its children exit before it knew that it was stopping.
            self._asyncio.add_signal_handler(number, lambda: None)
            signal.signal(number, on_signal)
        # If many posts have filled the descriptor, the loop is about to wake anyway.
        signal.set_wakeup_fd(signal.set_wakeup_fd(-1), warn_on_full_buffer=False)

    def run_once(self) -> None:
        """Block until a callback is due, and run all that are. Raises the exception of the first one that fails."""
        self._asyncio.run_forever()
        if self._failure is not None:
            raise self._failure

    def close(self) -> None:
        """Cancel the tasks and wait for them, but run no further callback. Then restore the signal handlers."""
        import asyncio

        self._is_closing = True
        while tasks := asyncio.all_tasks(self._asyncio):
            for task in tasks:
                task.cancel()
            self._asyncio.run_until_complete(asyncio.wait(tasks))
        for number, handler in self._previous_handlers.items():
            self._asyncio.remove_signal_handler(number)
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
        self._asyncio.close()
