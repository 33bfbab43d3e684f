"""Reads keys from a Redis that is being tracked, with the reader and the checks of an import."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final, NamedTuple

from zkv.client.internal.streams import id_beside, id_text
from zkv.core.settings import ClusterSettings
from zkv.data.following.scope import OWN_PREFIX, Scope, as_bytes
from zkv.data.following.states import State, as_digest, hash_of, states_of
from zkv.data.following.tracking import Disconnected, Tracker, tracking
from zkv.data.importing.source import ImportSource
from zkv.data.redis.groups import stream_id
from zkv.data.redis.reader import SCAN_KEYS, RedisReader
from zkv.data.redis.server import RedisServer, connect
from zkv.data.staging import temporary_database

_STREAMS_AT_ONCE: Final = 100
_PENDING_AT_ONCE: Final = 256


class Origin(NamedTuple):
    """What is needed to read from Redis."""

    url: str
    timeout_s: float
    scope: Scope
    settings: ClusterSettings
    now_ms: Callable[[], int]
    """Returns the date."""


class Found(NamedTuple):
    """The result of reading some names. Those in neither mapping are missing in Redis."""

    staged: ImportSource
    states: dict[bytes, State]
    uncopied: dict[bytes, str]
    """The keys that exist and could not be staged, each with the cause."""


class LiveRedis:
    """The two connections to Redis. Within `connected`, any failure of either is raised as Disconnected."""

    def __init__(self, origin: Origin, reader: RedisReader, server: RedisServer, tracker: Tracker) -> None:
        self._origin = origin
        self._scope = origin.scope
        self.reader = reader
        self.server = server
        self.tracker = tracker

    def all_names(self) -> Iterator[list[bytes]]:
        """Yield the names that match in pages, some of them perhaps twice."""
        names = self.server.keys(self._scope.pattern, SCAN_KEYS)
        while page := list(islice(names, SCAN_KEYS)):
            yield page

    @contextmanager
    def read(self, names: Sequence[bytes], on_part: Callable[[bytes], object]) -> Iterator[Found]:
        """Read and stage some keys, which are valid within the block. `on_part` gets the name of each record."""
        origin = self._origin
        scope = self._scope
        allowed = [name for name in names if not scope.is_reserved(name)]
        causes = dict.fromkeys({*names} - {*allowed}, f"its name is reserved, like all that begin with {OWN_PREFIX}")
        with temporary_database() as db:
            staged = ImportSource(db, origin.settings, origin.now_ms, "last")
            for record in self.reader.read(self.server, allowed, origin.now_ms):
                assert not isinstance(record.key, tuple)
                name = as_bytes(record.key)
                on_part(name)
                refusal = staged.add_or_skip(record._replace(key=scope.key_of(name), namespace=scope.namespace))
                if refusal:
                    causes[name] = str(refusal)
            staged.finish()
            name_of = {scope.stored_key_of(name): name for name in allowed if name not in causes}
            with staged.read() as reading:
                states = {name_of[key]: state for key, state in states_of(reading)}
            yield Found(staged, states, self._existing([name for name in names if name not in states], causes))

    def _existing(self, names: Sequence[bytes], causes: dict[bytes, str]) -> dict[bytes, str]:
        """Return those of some unread keys that exist, each with the cause."""
        existing = {}
        for name, type_name in zip(names, self.server.ask([("type", name) for name in names]), strict=True):
            if isinstance(type_name, PermissionError):
                existing[name] = "the user may not read it"
            elif type_name != b"none":
                unread = f"zkv cannot store a value of its type, {type_name.decode(errors='replace')}, or of its size"
                existing[name] = causes.get(name, unread)
        return existing

    def group_digests(self, streams: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return for each stream a digest of what can change without Redis naming it: its last id and its groups."""
        digests: dict[bytes, bytes] = {}
        for start in range(0, len(streams), _STREAMS_AT_ONCE):
            totals = dict.fromkeys(streams[start : start + _STREAMS_AT_ONCE], 0)
            for name, fact in self._group_facts(list(totals)):
                totals[name] += hash_of(fact)
            digests |= {name: as_digest(total) for name, total in totals.items()}
        return digests

    def _group_facts(self, streams: Sequence[bytes]) -> Iterator[tuple[bytes, Any]]:
        for name, info in zip(streams, self.server.ask([("xinfo_stream", name) for name in streams]), strict=True):
            if isinstance(info, dict):
                yield name, info["last-generated-id"]
        groups = []
        for (name,), rows in self._ask_lists("xinfo_groups", [(name,) for name in streams]):
            groups += [(name, row["name"]) for row in rows]
            yield from ((name, (row["name"], row["last-delivered-id"])) for row in rows)
        for (name, group), rows in self._ask_lists("xinfo_consumers", groups):
            yield from ((name, ("consumer", group, row["name"])) for row in rows)
        pages = [(name, group, "-", "+", _PENDING_AT_ONCE) for name, group in groups]
        while pages:
            following = []
            for (name, group, *_), rows in self._ask_lists("xpending_range", pages):
                yield from ((name, (group, row["message_id"], row["consumer"], row["times_delivered"])) for row in rows)
                if len(rows) == _PENDING_AT_ONCE:
                    low = str(id_text(id_beside(stream_id(rows[-1]["message_id"]), 1)))
                    following.append((name, group, low, "+", _PENDING_AT_ONCE))
            pages = following

    def _ask_lists(self, method: str, calls: Sequence[tuple[Any, ...]]) -> Iterator[tuple[tuple[Any, ...], list[Any]]]:
        """Yield the arguments of each call with its reply, unless its stream or its group has gone."""
        for start in range(0, len(calls), _STREAMS_AT_ONCE):
            part = calls[start : start + _STREAMS_AT_ONCE]
            replies = self.server.ask([(method, *arguments) for arguments in part])
            yield from (row for row in zip(part, replies, strict=True) if isinstance(row[1], list))


@contextmanager
def connected(origin: Origin) -> Iterator[LiveRedis]:
    """Connect to Redis and begin tracking. Raises Disconnected, or UsageError if no later attempt could succeed."""
    scope = origin.scope
    reader = RedisReader(origin.url, match=scope.pattern, binary=scope.binary, timeout_s=origin.timeout_s, is_live=True)
    with (
        connect(origin.url, origin.timeout_s, failure=Disconnected) as server,
        tracking(server.pool, reader.name, scope.matches) as tracker,
    ):
        yield LiveRedis(origin, reader, server, tracker)
