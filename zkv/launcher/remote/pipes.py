"""Carries the messages between a launcher and an agent, over the standard input and output of `ssh` or `srun`.

Each message is one line of text, because `srun` forwards lines. It starts with a marker, because login scripts may
print other text. No call blocks, so a machine that hangs cannot delay the others.
"""

from __future__ import annotations

import os
from base64 import b64decode, b64encode
from collections.abc import Callable
from typing import Any, Final

import msgpack

from zkv.launcher.loop import Loop

MARK: Final = b"zkv>"
BUFFER_LIMIT_BYTES: Final = 32 * 2**20
"""The peer is considered lost if more than this is unsent, or is received without a line ending."""
RETRY_S: Final = 0.005


class Pipes:
    """A message channel: `send("start", name=…)` at one end calls `on_start(name=…)` of the other end's `listener`.

    When the channel closes, it calls `listener.on_closed()`. The caller keeps ownership of the descriptors.
    """

    def __init__(self, loop: Loop, reading_fd: int, writing_fd: int, listener: Any) -> None:
        self._loop = loop
        self._reading_fd = reading_fd
        self._writing_fd = writing_fd
        self._listener = listener
        self._received = b""
        self.unsent = bytearray()
        self.is_open = True
        os.set_blocking(writing_fd, False)
        loop.add(reading_fd, self._read)

    def send(self, verb: str, /, **fields: Any) -> None:
        is_waiting = bool(self.unsent)
        if self.is_open:
            self.unsent += MARK + b64encode(msgpack.packb((verb, fields))) + b"\n"
            if not is_waiting:
                self._write()

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._loop.remove(self._reading_fd)
            self._listener.on_closed()

    def _write(self) -> None:
        try:
            if self.is_open:
                del self.unsent[: os.write(self._writing_fd, self.unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self.unsent.clear()  # the reading side will reach end of file too
        if self.unsent and self.is_open:
            if len(self.unsent) < BUFFER_LIMIT_BYTES:
                self._loop.call_later(RETRY_S, self._write)
            else:
                self._loop.call_later(RETRY_S, self.close)

    def _read(self) -> None:
        try:
            data = os.read(self._reading_fd, 2**20)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        *lines, self._received = (self._received + data).split(b"\n")
        for line in lines:
            try:
                verb, fields = msgpack.unpackb(b64decode(line.partition(MARK)[2]))
                handle: Callable[..., None] = getattr(self._listener, f"on_{verb}")
            except (ValueError, TypeError, AttributeError):
                continue  # not a known message; for example, the output of a login script
            if self.is_open:
                handle(**fields)
        if not data or len(self._received) > BUFFER_LIMIT_BYTES:
            self.close()
