"""Send commands whose replies are known, on keys that nobody else uses."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from tests.simulator.gateway.redis import CLOSED, OUTAGES, Error, Redis
from tests.simulator.gateway.servers import Servers
from tests.simulator.hosts.part import expect
from zkv.core.node.storage import sessions

SCRIPTS: Final = (
    "SET @a 1 XX = None; SET @a 1 NX = OK; SET @a 2 NX = None; INCRBY @a 4 = 5; APPEND @a 0 = 2; DECR @a = 49; "
    "GETSET @a x = 49; INCR @a = ERR; LPUSH @a y = WRONGTYPE; GETDEL @a = x; EXISTS @a = 0",
    "MSET @a 1 @b 2 = OK; MSETNX @b 3 @c 3 = 0; RENAME @a @c = OK; RENAMENX @b @c = 0; "
    "MGET @a @b @c @b = [None 2 1 2]; DEL @a @b @c = 2",
    "RPUSH @a x y z = 3; LMOVE @a @b RIGHT LEFT = z; BRPOP @c @a @b 1 = [@a y]; GET @a = WRONGTYPE; "
    "LPOP @a 2 = [x]; EXISTS @a = 0; LPOP @b = z",
    "HSET @a f 1 = 1; HSETNX @a f 2 = 0; HINCRBY @a f 2 = 3; SADD @b x y = 2; SMOVE @b @c x = 1; SMEMBERS @b = [y]; "
    "ZADD @d 2 x 1 y = 2; ZPOPMIN @d = [y 1]; DEL @a @b @c @d = 4",
    "SET @a 1 EX 999999 = OK; INCR @a = 2; SET @a 3 KEEPTTL = OK; PERSIST @a = 1; EXPIRE @a 999999 = 1; "
    "SET @a 4 = OK; TTL @a = -1; EXPIRE @a 0 = 1; TTL @a = -2",
)
"""Commands and their replies, which are the same one by one, in a pipeline and in an EXEC. @ is a unique prefix."""
SESSIONS: Final = (
    "WATCH @a; other SET @a 1; other DEL @a; MULTI; SET @b 1; EXEC = None; MULTI; GET @b; EXEC = [None]",
    "WATCH @a; other RPUSH @a 1; WATCH @a @b; MULTI; EXEC = None",
    "WATCH @a; other SET @a 1; UNWATCH; MULTI; INCR @a; EXEC = [2]",
    "WATCH @a; MULTI; SET @b 1; DISCARD; other SET @a 1; MULTI; GET @b; EXEC = [None]",
    "MULTI; SET @a 1; GET = ERR; EXEC = EXECABORT; GET @a = None",
    "WATCH @a; SELECT 1; other SET @a 1; MULTI; SET @a 2; EXEC = None; GET @a = None",
    "WATCH @a; other SET @b 1; MULTI; INCR @a; EXEC ~ [1]",
)
"""Commands of two connections, and some of their replies. A reply after ~ is due only in a healthy cluster."""
RACES: Final = {"SET @ 1 NX": "None None OK", "INCR @": "1 2 3", "HSETNX @ f 1": "0 0 1", "MSETNX @ 1 @b 1": "0 0 1"}
"""A command that three connections send at once -> their sorted replies."""


def _shown(reply: Any) -> str:
    return f"[{' '.join(map(_shown, reply))}]" if isinstance(reply, list) else str(reply)


async def run_script(part: Servers, script: str) -> None:
    """Send one of `SCRIPTS` in one of the three ways."""
    lines = [line.split(" = ") for line in script.replace("@", part.unique()).split("; ")]
    commands = [command for command, _ in lines]
    with part.connect() as redis:
        match part.rng.randrange(3):
            case 0:
                replies = [await redis(command) for command in commands]
            case 1:
                replies = await redis.pipeline(*commands)
            case _:
                replies = await redis("MULTI", *commands, "EXEC")
    for (command, due), reply in zip(lines, replies, strict=True):
        expect(not (isinstance(reply, Error) and reply in OUTAGES), f"{command} got {reply!r}")
        part.require(_shown(reply) == due, "wrong-result", f"{command} got {reply!r}, not {due}, in {commands}")


async def run_session(part: Servers, script: str) -> None:
    """Send one of `SESSIONS`."""
    with part.connect() as first, part.connect() as other:
        for line in script.replace("@", part.unique()).split("; "):
            command, _, due = line.replace("~", "=").partition(" = ")
            redis = other if command.startswith("other") else first
            reply = await redis(command.removeprefix("other"))
            problem = f"{command} got {reply!r} in: {script}"
            expect("~" not in line or reply is not None, problem)
            part.require(due in ("", _shown(reply)), "wrong-result", problem)


async def race(part: Servers) -> None:
    """Send one of `RACES`."""
    command, due = part.rng.choice(list(RACES.items()))
    command = command.replace("@", part.unique())
    with part.connect() as first, part.connect() as second, part.connect() as third:
        replies = await asyncio.gather(first(command), second(command), third(command))
    part.require(sorted(map(_shown, replies)) == due.split(), "wrong-result", f"three {command} got {replies}")


async def observe_pipeline(part: Servers) -> None:
    """Read the keys of a pipeline backwards while it is executed. If one exists, the earlier ones must exist too."""
    keys = [part.unique() for _ in range(4)]
    with Redis(part.targets[0]) as writer, Redis(part.targets[1]) as reader:
        part.block(writer.server, "requests", min(part.timeout_s / 5, 0.2), share=0.5)
        writer.send(*(f"SET {key} 1" for key in keys))
        await asyncio.sleep(part.moment_s())
        found = [await reader(f"EXISTS {key}") for key in reversed(keys)]
        replies = [await writer.read() for _ in keys]
    expect(all(reply == "OK" or _is_lost_result(part, reply) for reply in replies), f"a SET has failed: {replies}")
    found = [exists for exists, reply in zip(found, reversed(replies), strict=True) if reply == "OK"]
    part.require(part.orders_by_key or found == sorted(found), "out-of-order", f"of {keys}, {found[::-1]} existed")


def _is_lost_result(part: Servers, reply: Error) -> bool:
    """Return whether a repeated request may end so, because this run keeps no results for retries (SAFETY 24)."""
    is_lost = "the result is lost" in reply.text or reply is CLOSED
    return is_lost and sessions.RESULTS_BYTES < 1024
