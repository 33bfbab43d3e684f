"""Count the commands, lookups and bytes of an account, for INFO.

A command is counted when it is answered. Hits and misses are derived from the replies, so they cost no request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.resp.requests import Request
from zkv.gateway.table import Command

Call = tuple[Command, Request]

_MISSES: Final[dict[str, Reply]] = {
    **dict.fromkeys(("get", "getdel", "getex", "getset", "hget")),
    **dict.fromkeys(("ttl", "pttl", "expiretime", "pexpiretime"), -2),
    "type": "none",
}
"""The reply with which a command reports a miss."""
_OF_COLLECTION: Final = "hgetall", "hkeys", "hvals", "hlen", "llen", "scard", "smembers", "zcard"
"""The commands whose reply is empty or 0 only if the key is missing."""
_LOOKUPS: Final = frozenset((*_MISSES, *_OF_COLLECTION, "exists", "touch", "mget", "hmget"))


@dataclass(slots=True)
class CommandTotals:
    """The counters of one command."""

    calls: int = 0
    duration_s: float = 0.0


@dataclass(slots=True)
class Traffic:
    """The counters of some connections."""

    commands: defaultdict[str, CommandTotals] = field(default_factory=lambda: defaultdict(CommandTotals))
    """By the name in the table of commands, so a client cannot add further names."""
    errors: int = 0
    lookups: int = 0
    hits: int = 0
    input_bytes: int = 0
    output_bytes: int = 0

    def count(self, calls: Sequence[Call | None], replies: Sequence[Reply], each_s: float = 0.0) -> None:
        """Count the replies to the first calls. None stands for a request that was queued or refused."""
        for call, reply in zip(calls, replies, strict=False):
            has_failed = isinstance(reply, CommandError)
            if has_failed:
                self.errors += 1
            if call is None:
                continue
            command, request = call
            name = command.name
            totals = self.commands[name]
            totals.calls += 1
            if "blocking" not in command.flags:
                totals.duration_s += each_s
            if name in _LOOKUPS and not has_failed:
                self._count_lookup(name, request, reply)

    def count_gets(self, replies: Sequence[Reply], duration_s: float) -> None:
        """Do what `count` does for GETs that have taken this long together."""
        totals = self.commands["get"]
        totals.calls += len(replies)
        totals.duration_s += duration_s
        kinds = list(map(type, replies))
        errors = kinds.count(CommandError)
        self.errors += errors
        self.lookups += len(replies) - errors
        self.hits += kinds.count(bytes)

    def _count_lookup(self, name: str, request: Request, reply: Reply) -> None:
        if name in _MISSES:
            keys = 1
            hits = 0 if reply == _MISSES[name] else 1
        elif name in _OF_COLLECTION:
            keys = 1
            hits = 1 if reply else 0
        elif name == "hmget":
            keys = 1
            hits = 1 if reply.count(None) < len(reply) else 0
        elif name == "mget":
            keys = len(reply)
            hits = len(reply) - reply.count(None)
        else:
            keys = len(request) - 1
            hits = reply
        self.lookups += keys
        self.hits += hits

    def add(self, others: Iterable[Traffic]) -> None:
        """Add other counters to these."""
        for other in others:
            self.errors += other.errors
            self.lookups += other.lookups
            self.hits += other.hits
            self.input_bytes += other.input_bytes
            self.output_bytes += other.output_bytes
            for name, part in other.commands.items():
                totals = self.commands[name]
                totals.calls += part.calls
                totals.duration_s += part.duration_s
