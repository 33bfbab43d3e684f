"""A Redis client for hosts. Commands are strings whose words are the arguments."""

from __future__ import annotations

import asyncio
from typing import Any, Final, Self

from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from tests.checkers.violations import Violation
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.part import expect
from tests.simulator.hosts.tcp import TcpConnection


class Error(str):
    """An error reply, which equals its first word."""

    text = ""

    def __repr__(self) -> str:
        return f"<{self.text or self}>"


CLOSED: Final = Error("CLOSED")
"""Stands for each reply that is missing because the gateway has closed the connection."""
OUTAGES: Final = {"TRYAGAIN": NOT_DONE, "OOM": NOT_DONE, "UNKNOWN": UNKNOWN, CLOSED: UNKNOWN}


def outcome_of(reply: Any) -> str:
    """Return whether a valid command has taken effect."""
    if not isinstance(reply, Error):
        return OK
    if reply not in OUTAGES:
        raise Violation("unexpected-error", f"the gateway has answered a valid command with {reply!r}")
    return OUTAGES[reply]


class Redis:
    """One connection to a gateway."""

    def __init__(self, server: Host) -> None:
        self.server = server
        self.tcp = TcpConnection(server)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.tcp.leave()

    def send(self, *commands: str) -> None:
        """Send commands without waiting for their replies."""
        lines = []
        for words in map(str.split, commands):
            lines += [f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]
        self.tcp.send("".join(lines).encode())

    async def read(self) -> Any:
        """Return the next reply."""
        line = (await self.tcp.reader.readline()).decode()
        kind = line[:1]
        text = line[1:-2]
        match kind:
            case "":
                return CLOSED
            case "+":
                return text
            case ":":
                return int(text)
            case "-":
                error = Error(text.split()[0])
                error.text = text
                return error
            case _ if text == "-1":
                return None
            case "$":
                return (await self.tcp.reader.readexactly(int(text) + 2))[:-2].decode()
        return [await self.read() for _ in range(int(text))]

    async def pipeline(self, *commands: str) -> list[Any]:
        """Send commands together, and return their replies."""
        self.send(*commands)
        return [await self.read() for _ in commands]

    async def __call__(self, *commands: str) -> Any:
        """Send commands together, and return the last reply. Raises Disturbed if one of them meets an outage."""
        replies = await self.pipeline(*commands)
        expect(not any(isinstance(reply, Error) and reply in OUTAGES for reply in replies), f"{commands}: {replies}")
        return replies[-1]

    def leave_after(self, delay_s: float) -> None:
        """Act as a client with this timeout. What the gateway sends afterwards can still be read, for the checks."""
        asyncio.get_running_loop().call_later(delay_s, self.tcp.leave)
