"""The child processes that run scripts. They are started when they are needed, and are killed after any failure."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

import msgpack

from zkv.core.limits import MIB
from zkv.core.shares import share_of
from zkv.errors import LaunchError, TimedOut, ZkvError
from zkv.gateway import limits
from zkv.gateway.accounts import Account
from zkv.gateway.execution.admission import timeout_without_progress
from zkv.gateway.lua import child
from zkv.gateway.lua.values import from_lua
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.runtime.interpreter import python_executable
from zkv.runtime.randomness import SYSTEM_RANDOM

_INHERITED: Final = "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH"
"""The variables that Python may need in order to start. A child gets no others, because they may hold secrets."""
_FILES: Final = [file for file in files("zkv.gateway.lua").iterdir() if file.name.endswith(("child.py", ".lua"))]
_SOURCES: Final = {f"SOURCE_{Path(file.name).stem}": os.fsdecode(file.read_bytes()) for file in _FILES}
"""A child gets its code in these variables, because `pip install` may replace the files while the gateway runs."""
_PROGRAM: Final = "import os; exec(os.environb[b'SOURCE_child'])  # zkv.gateway.lua.child"


class ScriptStopped(ZkvError):
    """A script could not finish. Unlike an error of the script, this ends its transaction without a commit."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the script was stopped, and nothing was written: {reason}", outcome_unknown=False)


def _start_child(connection: socket.socket) -> subprocess.Popen[bytes]:
    lupa = find_spec("lupa")
    if lupa is None or lupa.origin is None:
        raise CommandError("ERR scripts need the package lupa: install zkv[gateway] where the gateway runs")
    try:
        python = python_executable()
    except LaunchError as error:
        raise CommandError(f"ERR {error}") from None
    # The sandbox gets only the directory of lupa, and not the whole search path.
    arguments = ["-c", _PROGRAM, str(Path(lupa.origin).parents[1]), str(limits.SCRIPT_MEMORY_BYTES)]
    return subprocess.Popen(
        [python, "-I", "-S", *arguments],
        stdin=connection.fileno(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={name: os.environ[name] for name in _INHERITED if name in os.environ} | _SOURCES,
        start_new_session=True,  # Ctrl-C is for the gateway, which lets running scripts finish
    )


class Interpreter:
    """One child."""

    def __init__(
        self, process: subprocess.Popen[bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.process = process
        self._reader = reader
        self._writer = writer
        self._compiled: set[bytes] = set()
        self._compiled_bytes = 0
        self.is_busy = False
        """Whether it is in the middle of a request, so that it cannot accept another."""

    @classmethod
    async def start(cls) -> Interpreter:
        """Start a child."""
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_connection(sock=ours)
            try:
                return cls(_start_child(theirs), reader, writer)
            except BaseException:
                writer.close()
                raise

    async def compile(self, digest: bytes, code: bytes) -> None:
        """Compile a script unless the child still has it. Raises CommandError if it is not valid."""
        if digest in self._compiled:
            return
        size = len(code) + limits.SCRIPT_OVERHEAD_BYTES
        is_full = self._compiled_bytes + size > limits.COMPILED_SCRIPTS_BYTES
        if is_full:
            self._compiled = set()
            self._compiled_bytes = 0
        _, (_, problem) = await self._exchange(["compile", digest, code, is_full], limits.SCRIPT_S)
        if problem:
            raise from_lua(problem)
        self._compiled.add(digest)
        self._compiled_bytes += size

    async def run(
        self,
        digest: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        serve: Callable[..., Awaitable[Any]],
        *,
        is_quick: bool,
    ) -> Reply:
        """Run a script that has been compiled, and return its reply. `serve` answers its requests."""
        start = ["run", digest, keys, arguments, SYSTEM_RANDOM.getrandbits(31), limits.SCRIPT_REPLY_DEPTH, is_quick]
        ignored_calls, message = await self._exchange(start, limits.SCRIPT_S)
        while True:
            for ignored_call in ignored_calls:
                await serve(*ignored_call)
            if not self.is_busy:
                return from_lua(message[1])
            ignored_calls, message = await self._exchange(await serve(*message))

    def kill(self) -> int:
        """End the child, and return its exit status."""
        self.process.kill()
        self._writer.transport.abort()
        return self.process.wait()

    async def _exchange(self, message: Any, limit_s: float = 0.0) -> tuple[list[Any], list[Any]]:
        """Send a message, and return the ignored calls that the script has made meanwhile, and the answer."""
        data = msgpack.packb(message, use_bin_type=False)
        self.is_busy = True
        try:
            async with asyncio.timeout(limits.DEADLINE_S):  # the transaction bounds the run as a whole
                self._writer.write(child.HEADER.pack(len(data), limit_s) + data)
                length, _ = child.HEADER.unpack(await self._reader.readexactly(child.HEADER.size))
                if length > limits.SCRIPT_MESSAGE_BYTES:
                    size = f"{limits.SCRIPT_MESSAGE_BYTES // MIB} MiB"
                    raise ScriptStopped(f"its reply or one of its commands is larger than {size}")
                answer: list[Any] = msgpack.unpackb(await self._reader.readexactly(length), raw=True)
        except TimeoutError:
            raise TimedOut("the script's process did not get enough processor time", outcome_unknown=False) from None
        except (EOFError, OSError):
            raise ScriptStopped(_reason_for(self.kill())) from None
        ignored_calls: list[Any] = []
        if answer[0] == b"after":
            _, ignored_calls, answer = answer
        self.is_busy = answer[0] != b"done"
        return ignored_calls, answer


def _reason_for(status: int) -> str:
    if status == -child.OUT_OF_TIME:
        return f"it used more than {limits.SCRIPT_S:g} s of processor time"
    if status == child.OUT_OF_MEMORY:
        return f"it used more than {limits.SCRIPT_MEMORY_BYTES // MIB} MiB of memory"
    return f"its process ended with status {status}"


class Pool:
    """The children of one gateway."""

    def __init__(self) -> None:
        self.idle: list[Interpreter] = []
        self._places = asyncio.Semaphore(limits.SCRIPT_PROCESSES)
        self._shares: WeakValueDictionary[bytes, asyncio.Semaphore] = WeakValueDictionary()
        """The places that each script may take, so that a slow one leaves some to the others."""
        self._user_shares: WeakValueDictionary[Hashable, asyncio.Semaphore] = WeakValueDictionary()
        """The same for each user, and for each script of a user. Its further scripts wait here, and so are not ahead of
        those of other users.
        """

    @asynccontextmanager
    async def lend(self, digest: bytes, code: bytes, limited: Account | None = None) -> AsyncIterator[Interpreter]:
        """Yield a child that has compiled a script. `limited` is the caller's account if it has only a share."""
        share = self._shares.setdefault(digest, asyncio.Semaphore(limits.PROCESSES_FOR_ONE_SCRIPT))
        async with AsyncExitStack() as stack:
            if limited is not None:
                await self._enter_share(stack, limited, digest)
            try:
                async with timeout_without_progress(limits.DEADLINE_S):
                    await stack.enter_async_context(share)
                    await stack.enter_async_context(self._places)
            except TimeoutError:
                raise TimedOut("other scripts kept all interpreters busy", outcome_unknown=False) from None
            interpreter = await self._take()
            stack.callback(self._take_back, interpreter)
            await interpreter.compile(digest, code)
            yield interpreter

    async def _enter_share(self, stack: AsyncExitStack, account: Account, digest: bytes) -> None:
        most = share_of(limits.SCRIPT_PROCESSES)
        share = self._user_shares.setdefault(account.user, asyncio.Semaphore(most))
        script_share = self._user_shares.setdefault(
            (account.user, digest), asyncio.Semaphore(share_of(limits.PROCESSES_FOR_ONE_SCRIPT))
        )
        try:
            async with timeout_without_progress(limits.SHARE_WAIT * limits.DEADLINE_S):
                await stack.enter_async_context(script_share)
                await stack.enter_async_context(share)
        except TimeoutError:
            raise TimedOut(f"{account.describe_share('Lua processes')} ({most})", outcome_unknown=False) from None

    def close(self) -> None:
        """End the children. No script may be running."""
        while self.idle:
            self.idle.pop().kill()

    async def _take(self) -> Interpreter:
        while self.idle:
            interpreter = self.idle.pop()
            if interpreter.process.poll() is None:
                return interpreter
            interpreter.kill()
        try:
            return await Interpreter.start()
        except OSError as error:
            raise ScriptStopped(f"no process could be started for it ({error.strerror})") from None

    def _take_back(self, interpreter: Interpreter) -> None:
        if interpreter.is_busy:
            interpreter.kill()
        else:
            self.idle.append(interpreter)
