"""The Redis server that an export writes to: what it is, what it can hold, and how commands are sent to it.

Everything goes over one connection, and no command is sent again after an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from zkv.data.redis.server import Command, open_client, without_credentials
from zkv.errors import UsageError, ZkvError

RIGHTS: Final = "+@read +@write +@connection +@transaction +info, for all keys that begin with those of the export"
_SCAN_KEYS: Final = 1000
_DEFAULT_BULK_BYTES: Final = 512 * 2**20
_FULL: Final = "raise its maxmemory, or delete keys there"


class Memory(NamedTuple):
    """The memory of a Redis server."""

    free_bytes: float
    """Infinite if it has no `maxmemory`."""
    evicted_keys: int


class RedisTarget:
    """A primary of Redis. The constructor raises UsageError if the server is something else."""

    def __init__(self, connection: Any, name: str) -> None:
        self._connection = connection
        self.name = name
        about = self._info()
        if "zkv_version" in about:
            raise UsageError(
                f"{name} is a gateway of zkv: name a Redis server, or pipe `zkv export` into `zkv import -`"
            )
        if about.get("role") != "master":
            raise UsageError(f"{name} is a replica or a sentinel: name the primary")
        self.is_before_7 = int(about["redis_version"].partition(".")[0]) < 7
        self.longest_argument_bytes = self._read_bulk_limit()

    def memory(self) -> Memory:
        """Return the present state of the memory."""
        about = self._info()
        limit_bytes = int(about.get("maxmemory", 0)) or float("inf")
        used_bytes = int(about["used_memory"]) - int(about.get("mem_not_counted_for_evict", 0))
        return Memory(limit_bytes - used_bytes, int(about.get("evicted_keys", 0)))

    def lack_of_memory(self, needed_bytes: int) -> str | None:
        """Say what is wrong if Redis would have to refuse or evict keys in order to store so much more."""
        free_bytes = self.memory().free_bytes
        if needed_bytes <= free_bytes:
            return None
        return f"{self.name} has room for {max(0, free_bytes):,} bytes, and needs about {needed_bytes:,}: {_FULL}"

    def key_pages(self, prefix: bytes) -> Iterator[list[bytes]]:
        """Yield the keys that begin with `prefix`, some of them perhaps twice."""
        pattern = re.sub(rb"[*?\[\]\\]", rb"\\\g<0>", prefix) + b"*"
        cursor = b"0"
        while True:
            cursor, names = self.send("SCAN", cursor, "MATCH", pattern, "COUNT", _SCAN_KEYS)
            yield names
            if cursor == b"0":
                return

    def send(self, *command: Any) -> Any:
        """Send one command, and return its reply."""
        (reply,) = self._checked(self._replies([command]))
        return reply

    def transact(self, commands: Sequence[Command]) -> list[Any]:
        """Execute commands without any other client's in between, and return their replies.

        Redis executes all of them or none. If one fails while it is executed, the error has `outcome_unknown`.
        """
        replies = self._checked(self._replies([("MULTI",), *commands, ("EXEC",)]))
        return self._checked(replies[-1], outcome_unknown=True)

    def rehearse(self, commands: Sequence[Command]) -> None:
        """Raise ZkvError unless Redis knows and permits the commands. It checks that when it queues them."""
        self.send("MULTI")  # alone, because the others would be executed if it were refused
        self._checked(self._replies([*commands, ("DISCARD",)]))

    def reconnect(self) -> None:
        """Use a new connection from now on, because Redis may have closed an idle one, or replies may be unread."""
        self._connection.disconnect()

    def _replies(self, commands: Sequence[Command]) -> list[Any]:
        from redis import ResponseError

        self._connection.send_packed_command(self._connection.pack_commands(commands), check_health=False)
        replies = []
        for _ in commands:
            try:
                replies.append(self._connection.read_response())
            except ResponseError as error:
                replies.append(error)
        return replies

    def _checked(self, replies: list[Any], *, outcome_unknown: bool = False) -> list[Any]:
        error = next((reply for reply in replies if isinstance(reply, Exception)), None)
        if error is None:
            return replies
        cause = str(error).partition(", with args")[0].rstrip(".")
        advice = "correct that, and repeat the command"
        if "no permissions" in cause.lower():
            advice = f"the user needs {RIGHTS}"
        elif "maxmemory" in cause:
            advice = _FULL
        elif "no such key" in cause:
            advice = "a collection was deleted or evicted while it was built, so repeat the command"
        raise ZkvError(f"{self.name} has refused a command ({cause}): {advice}", outcome_unknown=outcome_unknown)

    def _info(self) -> dict[str, str]:
        return dict(re.findall(r"(?m)^(\w+):(\S*)", self.send("INFO").decode(errors="replace")))

    def _read_bulk_limit(self) -> int:
        """Many providers disable CONFIG, so Redis's default is assumed if the command fails."""
        (reply,) = self._replies([("CONFIG", "GET", "proto-max-bulk-len")])
        return int(reply[1]) if isinstance(reply, list) and reply else _DEFAULT_BULK_BYTES


@contextmanager
def open_target(url: str, timeout_s: float) -> Iterator[RedisTarget]:
    """Yield the server at a URL. The errors of redis-py, also within the block, are raised as ZkvError."""
    name = without_credentials(url)
    with open_client(url, timeout_s, "write to") as (client, is_cluster):
        if is_cluster:
            raise UsageError(
                f"{name} is a node of Redis Cluster: export to a standalone Redis, and move the keys from there"
            )
        connection = client.connection_pool.make_connection()
        try:
            yield RedisTarget(connection, name)
        finally:
            connection.disconnect()
