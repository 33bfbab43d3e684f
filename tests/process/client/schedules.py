"""Holds or interrupts a thread before each line of the client's host and core in turn. This is a program of its own:

    python -m tests.process.client.schedules SCHEDULE ENDPOINT

At any line a signal may arrive, or another thread may come in between. Lines are found by tracing, so nothing here
depends on the code. The program ends with status 1 and says what it found as soon as a call hangs, raises what it
should not, or leaves the client useless; a thread that hangs ends with it.

The last two schedules do not go through lines. They are about event loops: one that ends between two turns, and one in
a forked child.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from types import FrameType
from typing import Any, Final

import zkv.client.watch
import zkv.core.client.client
import zkv.runtime.client.sync_connection
from zkv import AsyncClient, Client, ClosedError, TimedOut, UsageError

HANG_S: Final = 6.0
"""Calls here have a deadline of a second: whatever takes so long will never end."""
BLOCKED_S: Final = 0.02
"""A thread that takes longer than this most likely waits for another one. (If it does not, no check fails for it.)"""
LINES: Final = 5000
"""More than there are in a call."""
RUNTIME_LINES: Final = 150
"""How many lines of the host are tried where chance decides whether a call reaches them."""
RUNTIME: Final = frozenset({zkv.runtime.client.sync_connection.__file__})
EVERYTHING: Final = RUNTIME | {str(path) for path in Path(zkv.core.client.client.__file__).parent.glob("*.py")}


class Violation(Exception):
    """The client has done what it must not."""


class Line:
    """Traces a thread in a `with` block. At its line `number`, counted from 0, the thread is held or gets `error`."""

    def __init__(self, number: int, files: frozenset[str], error: BaseException | None = None) -> None:
        self.left = number
        self.files = files
        self.error = error
        self.where = ""
        self.reached = threading.Event()
        self.resume = threading.Event()

    def __enter__(self) -> Line:
        sys.settrace(self._call)
        return self

    def __exit__(self, *error: object) -> None:
        sys.settrace(None)
        self.reached.set()

    def _call(self, frame: FrameType, event: str, argument: Any) -> Any:
        return self._line if frame.f_code.co_filename in self.files and not self.where else None

    def _line(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line" and not self.where:
            self.left -= 1
            if self.left < 0:
                self.where = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}, {frame.f_code.co_name}"
                sys.settrace(None)
                if self.error is not None:
                    raise self.error
                self.reached.set()
                self.resume.wait()
        return self._line


def start(work: Callable[[], Any], line: Line | None = None) -> Future[Any]:
    """Run `work` in a daemon thread, which may hang without keeping the program from ending."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            if line is None:
                future.set_result(work())
            else:
                with line:
                    result = work()
                future.set_result(result)
        except BaseException as error:  # noqa: BLE001 - it is the other thread's to judge
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def await_result(future: Future[Any], what: str, *allowed: type[BaseException]) -> Any:
    """Wait for `future`; returns its result, or its error if that is allowed."""
    try:
        error = future.exception(HANG_S)
    except TimeoutError:
        raise Violation(f"{what} hangs") from None
    if error is not None and not isinstance(error, allowed):
        raise Violation(f"{what} raised {error!r}") from error
    return error or future.result()


def check_usable(kv: Client, what: str) -> None:
    """Check that the client still works, and can be closed."""
    for turn in ("a call afterwards", "a call of another thread afterwards"):
        if await_result(start(lambda: kv.mget(["key", "key"])), f"{what}: {turn}") != [1, 1]:
            raise Violation(f"{what}: {turn} got something else")
    await_result(start(kv.close), f"{what}: closing")


def interrupt(kv: Client, line: Line) -> None:
    """Use the client, and be interrupted at a line."""
    try:
        with line:
            kv.get("key")
    except KeyboardInterrupt:
        pass
    except Exception as error:
        raise Violation(f"interrupted at {line.where}: the call raised {error!r}") from error


# --- schedules: each is tried with every line -----------------------------------------------------------------------


def interrupted_alone(endpoint: str, number: int) -> bool:
    """Ctrl-C in the only thread that uses the client."""
    kv = Client(endpoint, timeout_s=1.0)
    kv.put("key", 1)
    line = Line(number, EVERYTHING, KeyboardInterrupt())
    interrupt(kv, line)
    check_usable(kv, f"interrupted at {line.where}")
    return bool(line.where)


def interrupted_among_others(endpoint: str, number: int) -> bool:
    """Ctrl-C in one of several threads; which of them is the leader is left to chance."""
    kv = Client(endpoint, timeout_s=1.0)
    kv.put("key", 1)
    stop = threading.Event()

    def use() -> None:
        while not stop.is_set():
            kv.get("key")

    def look() -> None:
        kv.wait("never", timeout_s=0.01)

    others = [start(use), start(use), start(look)]
    line = Line(number, RUNTIME, KeyboardInterrupt())
    interrupt(kv, line)
    stop.set()
    for other in others:
        await_result(other, f"interrupted at {line.where}: another thread", TimedOut)
    check_usable(kv, f"interrupted at {line.where}")
    return number < RUNTIME_LINES


def interrupted_watching(endpoint: str, number: int) -> bool:
    """Ctrl-C in a thread that waits for events: only the event that it was just getting may be lost."""
    with Client(endpoint, timeout_s=1.0) as writer:
        kv = Client(endpoint, timeout_s=1.0)
        kv.put("key", 1)
        events = kv.watch("key")
        written = [writer.put("key", 1).version for _ in range(3)]
        line = Line(number, RUNTIME | {zkv.client.watch.__file__}, KeyboardInterrupt())
        seen = []
        try:
            with line:
                seen += [events.poll(1.0), events.poll(1.0)]
        except KeyboardInterrupt:
            seen.clear()  # it is not known how many it got: the rest must have no gap
        line.error = None  # its traceback would keep the frames of the call alive
        what = f"interrupted at {line.where}"
        written.append(writer.put("key", 1).version)
        for turn in range(len(written)):
            seen.append(await_result(start(lambda: events.poll(1.0)), f"{what}: event {turn} afterwards"))
            if seen[-1] is not None and seen[-1].version == written[-1]:
                break
        versions = [event.version for event in seen if event is not None]
        if versions != written[-len(versions) :] or len(versions) < (len(written) if not line.where else 1):
            raise Violation(f"{what}: {written} were written, {versions} were told")
        await_result(start(events.close), f"{what}: closing the watch")
        check_usable(kv, what)
    return bool(line.where)


def overtaken(endpoint: str, number: int) -> bool:
    """A thread is held at a line of its call while others come; one of them may have to wait for it."""
    kv = Client(endpoint, timeout_s=1.0)
    kv.put("key", 1)
    line = Line(number, RUNTIME)
    held = start(lambda: kv.get("key"), line)
    line.reached.wait()
    first = start(lambda: kv.get("key"))
    wait([first], BLOCKED_S)
    second = start(lambda: kv.get("key"))
    line.resume.set()
    for future, name in ((held, "the held call"), (first, "the first other"), (second, "the second other")):
        # A call that is held beyond its deadline may time out, but none is held for so long here.
        await_result(future, f"held at {line.where}: {name}")
    check_usable(kv, f"held at {line.where}")
    return bool(line.where)


def closed_meanwhile(endpoint: str, number: int) -> bool:
    """A thread is held at a line of its call, and goes on while another is at some line of closing the client."""
    reached = False
    for step in range(20):
        kv = Client(endpoint, timeout_s=1.0)
        kv.put("key", 1)
        line, closing = Line(number, RUNTIME), Line(step, RUNTIME)
        held = start(lambda kv=kv: kv.get("key"), line)  # type: ignore[misc]
        line.reached.wait()
        closer = start(kv.close, closing)
        closing.reached.wait(BLOCKED_S)
        line.resume.set()
        stuck = not closing.reached.is_set()
        if not stuck:
            wait([held], BLOCKED_S)
        closing.resume.set()
        what = f"held at {line.where}, closed up to {closing.where or 'where it waits'}"
        await_result(held, f"{what}: the call", ClosedError)
        await_result(closer, f"{what}: closing")
        reached = reached or bool(line.where)
        if not closing.where or stuck:
            break  # closing was done, or waited for the held thread, as it would at all later lines
    return reached


def loop_ended(endpoint: str, number: int) -> bool:
    """A loop ends after a call was made, and before the turn that sends it. The client must go on in another loop."""
    kv = AsyncClient(endpoint, timeout_s=1.0)
    loop = asyncio.new_event_loop()
    loop.run_until_complete(kv.put("key", 1))
    left = loop.create_task(kv.put("key", 2))
    loop.call_soon(loop.stop)
    loop.run_forever()
    loop.close()
    await_result(start(lambda: asyncio.run(kv.put("key", 3))), "a call in the second loop")
    await_result(start(lambda: asyncio.run(kv.close())), "closing in a third loop")
    return left.done()


def forked(endpoint: str, number: int) -> bool:
    """An asynchronous client in a forked child has an identity of its own (SAFETY 24), or is refused."""
    kv = AsyncClient(endpoint, timeout_s=1.0)
    asyncio.run(kv.put("key", 1))
    assert kv._connection is not None
    parent = kv._connection.core.client
    pid = os.fork()
    if pid == 0:
        signal.alarm(int(HANG_S))
        try:
            asyncio.run(kv.put("key", 2))
        except UsageError:
            os._exit(0)
        os._exit(kv._connection.core.client == parent)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if status:
        raise Violation("the child hangs" if status == -signal.SIGALRM else "the child has the identity of its parent")
    asyncio.run(kv.put("key", 3))
    asyncio.run(kv.close())
    return False


SCHEDULES: Final = (
    interrupted_alone,
    interrupted_among_others,
    interrupted_watching,
    overtaken,
    closed_meanwhile,
    loop_ended,
    forked,
)


def main() -> int:
    """Try a schedule with each line in turn, until there are no more."""
    name, endpoint = sys.argv[1:3]
    schedule = next(one for one in SCHEDULES if one.__name__ == name)
    for number in range(int(sys.argv[3]) if len(sys.argv) > 3 else 0, LINES):
        try:
            if not schedule(endpoint, number):
                break
        except Violation as found:
            sys.stderr.write(f"{name}, line {number}: {found}\n")
            return 1
    return 0


if __name__ == "__main__":
    status = main()
    sys.stderr.flush()
    os._exit(status)  # threads that hang must not keep it
