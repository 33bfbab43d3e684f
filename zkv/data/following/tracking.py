"""Learns from Redis which keys change, through client tracking in broadcast mode.

Redis names the keys of all its databases, without saying which. It sends a null instead of names when a database is
flushed. It names no stream whose consumer groups change, and not every version of Redis reports SWAPDB.

The connection uses RESP3, in which names arrive between the replies, so the user needs no right to subscribe. A thread
keeps reading it while the follower is busy, because the names would otherwise fill the memory of Redis.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from zkv.errors import UsageError, ZkvError

NAMES_BYTES: Final = 64 * 2**20
"""The memory for names that have not been collected. Beyond it, the connection counts as lost."""
_NAME_OVERHEAD_BYTES: Final = 80
_READ_EVERY_S: Final = 0.2


class Disconnected(ZkvError):
    """Redis cannot be followed at present, and changes may be missed."""


class Changes(NamedTuple):
    """What Redis has reported since the previous collection."""

    names: set[bytes]
    has_flush: bool


class Tracker:
    """A connection of redis-py that is not open yet. Raises Disconnected, or the errors of redis-py."""

    def __init__(self, connection: Any, server_name: str, matches: Callable[[bytes], bool]) -> None:
        self._connection = connection
        self._server_name = server_name
        self._matches = matches
        self._lock = threading.Lock()
        """Guards the connection and the fields below."""
        self._names: set[bytes] = set()
        self._names_bytes = 0
        self._has_flush = False
        self._failure: Exception | None = None
        self._may_ask_info = True

    def begin(self) -> None:
        """Connect, and turn tracking on. Raises UsageError for Redis Cluster."""
        from redis import ResponseError

        try:
            self._connection.connect()
            # redis-py's own cache does the same.
            self._connection._parser.set_invalidation_push_handler(self._note)  # noqa: SLF001
            if self._greet()[b"mode"] == b"cluster":
                raise UsageError(
                    f"{self._server_name} is a node of Redis Cluster, which cannot be followed: stop the programs that "
                    "write to it, and import without --follow"
                )
            self._ask("CLIENT", "TRACKING", "ON", "BCAST")
        except ResponseError as error:
            cause = str(error).partition(", with args")[0]  # the arguments of an unknown HELLO include the password
            raise Disconnected(
                f"{self._server_name} does not track changes ({cause}): --follow needs Redis 6 or later, and a user "
                "with +@read +@connection"
            ) from None

    def keep_reading(self, is_closing: threading.Event) -> None:
        """Receive names until the connection fails or is to be closed."""
        with suppress(Exception):  # the follower gets it from its own next call
            while not is_closing.wait(_READ_EVERY_S):
                self.synchronise()

    def synchronise(self) -> None:
        """Return when Redis has named all changes that it had acknowledged before this call."""
        with self._using():
            # Redis sends the names at the end of a turn of its event loop, so they may follow the first reply.
            self._greet()
            self._greet()

    def collect(self) -> Changes:
        """Synchronise, and return and forget the changes."""
        self.synchronise()
        with self._lock:
            changes = Changes(self._names, self._has_flush)
            self._names = set()
            self._names_bytes = 0
            self._has_flush = False
        return changes

    def has_named(self, name: bytes) -> bool:
        """Return whether the next collection is already known to have a name."""
        return name in self._names

    def history(self) -> bytes | None:
        """Return a value that changes when the server restarts or has been a replica, if the user may ask."""
        run = self._find_in_info("server", rb"run_id:(\w+)")
        replication = self._find_in_info("replication", rb"master_replid:(\w+)")
        return run + replication if run and replication else None

    def swaps(self) -> bytes | None:
        """Return a value that changes with each SWAPDB, if the user may ask."""
        return self._find_in_info("commandstats", rb"cmdstat_swapdb:calls=(\d+)")

    def _find_in_info(self, section: str, pattern: bytes) -> bytes | None:
        from redis import ResponseError

        if not self._may_ask_info:
            return None
        with self._using():
            try:
                found = re.search(pattern, self._ask("INFO", section))
            except ResponseError:
                self._may_ask_info = False
                return None
        return found[1] if found else None

    @contextmanager
    def _using(self) -> Iterator[None]:
        """Repeat the first failure for ever, because redis-py would connect again without tracking."""
        with self._lock:
            if self._failure:
                raise self._failure
            try:
                yield
                if self._failure:
                    raise self._failure
            except Exception as error:
                self._failure = error
                self._connection.disconnect()
                raise

    def _greet(self) -> dict[bytes, Any]:
        """Send HELLO, which every user may, and whose reply shows a failover."""
        about: dict[bytes, Any] = self._ask("HELLO", 3)
        if about.get(b"role") == b"replica":
            raise Disconnected(
                f"{self._server_name} is a replica, which may lack the latest writes: give the URL of its primary"
            )
        return about

    def _ask(self, *command: Any) -> Any:
        self._connection.send_command(*command, check_health=False)
        return self._connection.read_response()

    def _note(self, message: list[Any]) -> None:
        """Record an invalidation. redis-py calls this while it waits for a reply, and would swallow an exception."""
        _, names = message
        if names is None:
            self._has_flush = True
            return
        for name in filter(self._matches, names):
            if self._names_bytes > NAMES_BYTES:
                self._failure = Disconnected(f"{self._server_name} has named more changed keys than can be kept")
                return
            if name not in self._names:
                self._names.add(name)
                self._names_bytes += len(name) + _NAME_OVERHEAD_BYTES


@contextmanager
def tracking(pool: Any, server_name: str, matches: Callable[[bytes], bool]) -> Iterator[Tracker]:
    """Track the names that match, on a new connection with the options of a pool of redis-py."""
    connection = pool.connection_class(**pool.connection_kwargs | {"protocol": 3})
    tracker = Tracker(connection, server_name, matches)
    is_closing = threading.Event()
    reader = threading.Thread(target=tracker.keep_reading, args=(is_closing,), name="zkv-tracking", daemon=True)
    try:
        tracker.begin()
        reader.start()
        yield tracker
    finally:
        is_closing.set()
        connection.disconnect()
        if reader.is_alive():
            reader.join()
        connection.disconnect()  # the thread may have connected again
