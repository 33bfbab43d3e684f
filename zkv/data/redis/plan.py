"""The plan of an export to Redis: the commands for all keys of a snapshot, compared with the keys that Redis has.

Invariant: making a plan changes nothing in Redis. Everything that can be refused is therefore known before the first
write. The plan is in a temporary database, so its size does not depend on the memory.
"""

from __future__ import annotations

import re
import secrets
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, NamedTuple

import msgpack

from zkv.client.internal.items import Item
from zkv.client.internal.recipes import CACHE_PREFIX
from zkv.core.key_names import LINE_PREFIX, KeyName
from zkv.core.protocol import wire
from zkv.data.dump_source.selection import is_coordination_entry
from zkv.data.importing.records import CollectionPart, Record
from zkv.data.redis.commands import NEED_REDIS_7, CollectionCommands, KeylessCommand, Unfit, string_command
from zkv.data.redis.left_out import Finder
from zkv.data.redis.server import Command
from zkv.data.redis.target import RedisTarget

NAMES_SHOWN: Final = 5
_KEY_OVERHEAD_BYTES: Final = 64
"""Roughly what Redis needs for a key besides its name and its contents."""
_PAGE_KEYS: Final = 500
_ASIDE_MARK: Final = b":zkv-export:"
_ASIDE: Final = re.compile(_ASIDE_MARK + rb"[0-9a-f]{16}\Z")
_SAME_NAME: Final = "keys whose names are equal in Redis, such as 'a' and b'a'"


class PlannedKey(NamedTuple):
    """A key to write."""

    name: bytes
    expires_ms: int
    """A date, or 0."""
    is_collection: bool
    existed: bool
    """Whether Redis had the key when the plan was made."""


class ExportPlan:
    """What an export writes to `target`, and what is in its way. `db` is a temporary database."""

    def __init__(self, db: sqlite3.Connection, target: RedisTarget) -> None:
        self._db = db
        self._target = target
        self._collections = CollectionCommands(db)
        self._aside_suffix = _ASIDE_MARK + secrets.token_hex(8).encode()
        self._samples: dict[str, Command] = {}
        """A short instance of each command that the plan has."""
        self.unfit: Counter[str] = Counter()
        """The number of keys that Redis cannot hold, by their kind."""
        self.unfit_names: defaultdict[str, list[str]] = defaultdict(list)
        self.own_keys = 0
        """The number of keys that zkv keeps for itself, and that are left out."""
        db.execute(
            "CREATE TABLE keys (name BLOB UNIQUE, expires_ms INT, is_collection INT, existed INT DEFAULT 0, "
            "is_fit INT DEFAULT 0, size INT)"
        )
        db.execute("CREATE TABLE commands (owner INT, command BLOB)")
        db.execute("CREATE TABLE other_keys (name BLOB PRIMARY KEY, is_leftover INT) WITHOUT ROWID")

    def aside(self, name: bytes) -> bytes:
        """Return the key under which a collection is built. It begins with `name`, so that an ACL's prefix has both."""
        return name + self._aside_suffix

    # --- the snapshot -------------------------------------------------------------------------------------------------

    def add(self, records: Iterator[Record], show: Callable[[int], object]) -> None:
        """Add the records of a snapshot. `show` receives the number of keys so far."""
        for number, record in enumerate(records, 1):
            pages = _pages(record, records)
            try:
                self._add_key(record, pages)
            except Unfit as unfit:
                self._count_unfit(str(unfit), record.name)
            for _ in pages:  # the rest of a collection that is not exported
                pass
            show(number)

    def _add_key(self, record: Record, pages: Iterable[list[Item]]) -> None:
        if _is_own(record):
            self.own_keys += 1
            return
        if isinstance(record.key, tuple):
            raise Unfit("tuple keys")
        name = record.key.encode() if isinstance(record.key, str) else record.key
        owner = self._reserve(name, record)
        if isinstance(record.value, CollectionPart):
            commands: Iterable[KeylessCommand] = self._collections.of(record.value.kind, pages)
        else:
            commands = [string_command(record.value)]
        size = len(name) + _KEY_OVERHEAD_BYTES
        samples = {}
        for command, arguments in commands:
            self._check_command(command, arguments)
            self._db.execute("INSERT INTO commands VALUES (?, ?)", (owner, wire.pack((command, arguments))))
            size += sum(map(len, arguments))
            if command not in self._samples:
                samples[command] = command, self.aside(name), *(argument[:16] for argument in arguments[:4])
        self._samples |= samples
        self._db.execute("UPDATE keys SET is_fit = 1, size = ? WHERE rowid = ?", (size, owner))

    def _reserve(self, name: bytes, record: Record) -> int | None:
        """Return the number of a new key. If another key has the same name in Redis, neither is exported."""
        row = name, record.expires_ms, isinstance(record.value, CollectionPart)
        try:
            query = "INSERT INTO keys (name, expires_ms, is_collection) VALUES (?, ?, ?)"
            return self._db.execute(query, row).lastrowid
        except sqlite3.IntegrityError:
            if self._db.execute("UPDATE keys SET is_fit = 0 WHERE name = ? AND is_fit", (name,)).rowcount:
                twin = name if isinstance(record.key, str) else name.decode()
                self._count_unfit(_SAME_NAME, KeyName(None, twin).describe())
            raise Unfit(_SAME_NAME) from None

    def _check_command(self, command: str, arguments: list[bytes]) -> None:
        limit_bytes = self._target.longest_argument_bytes
        if max(map(len, arguments)) > limit_bytes:
            raise Unfit(f"keys with a value above the server's proto-max-bulk-len of {limit_bytes:,} bytes")
        if self._target.is_before_7 and command in NEED_REDIS_7:
            raise Unfit("streams with groups, with removed entries or without entries, which need Redis 7")

    def _count_unfit(self, kind: str, name: str) -> None:
        self.unfit[kind] += 1
        if len(self.unfit_names[kind]) < NAMES_SHOWN:
            self.unfit_names[kind].append(name)

    # --- the target ---------------------------------------------------------------------------------------------------

    def compare(self, prefix: bytes) -> None:
        """Find out which keys with `prefix` Redis has, and raise ZkvError unless the user may write the plan."""
        self._target.reconnect()
        for name in chain.from_iterable(self._target.key_pages(prefix)):
            if not self._db.execute("UPDATE keys SET existed = 1 WHERE name = ? AND is_fit", (name,)).rowcount:
                self._db.execute("INSERT OR IGNORE INTO other_keys VALUES (?, ?)", (name, bool(_ASIDE.search(name))))
        rows = self._db.execute("SELECT name, is_collection FROM keys WHERE is_fit")
        while page := rows.fetchmany(_PAGE_KEYS):  # Redis refuses the command if the user may not access some key
            asides = [self.aside(name) for name, is_collection in page if is_collection]
            self._target.send("EXISTS", *(name for name, _ in page), *asides)
        for (name,) in self._db.execute("SELECT name FROM keys WHERE is_fit AND is_collection LIMIT 1"):
            aside = self.aside(name)
            self._target.rehearse([("PEXPIRE", aside, 1), ("PERSIST", aside), ("UNLINK", aside)])
            self._target.rehearse([("RENAME", aside, aside), ("RENAMENX", aside, aside)])
        self._target.rehearse(list(self._samples.values()))

    def prepare_deletions(self, left_out: Finder) -> int:
        """Raise ZkvError unless the user may delete the other keys, and return how many of them are spared.

        A key that no import can copy was not deleted in zkv, and Redis has its only copy.
        """
        before = self.others
        for page in self.other_pages():
            self._target.rehearse([("UNLINK", *page)])
            self._db.executemany("DELETE FROM other_keys WHERE name = ?", zip(left_out(page)))
        return before - self.others

    # --- the result ---------------------------------------------------------------------------------------------------

    @property
    def keys(self) -> int:
        """The number of keys to write."""
        return self._number("SELECT count(*) FROM keys WHERE is_fit")

    @property
    def existing(self) -> int:
        """How many of them Redis has."""
        return self._number("SELECT count(*) FROM keys WHERE existed")

    @property
    def others(self) -> int:
        """The number of keys in Redis that have the prefix, and that the plan does not have."""
        return self._number("SELECT count(*) FROM other_keys WHERE NOT is_leftover")

    @property
    def needed_bytes(self) -> int:
        """An estimate of the additional memory in Redis: the new keys, and a replacement beside the largest old one."""
        new_bytes = self._number("SELECT sum(size) FROM keys WHERE is_fit AND NOT existed")
        return new_bytes + self._number("SELECT max(size) FROM keys WHERE existed")

    def other_pages(self, *, of_leftovers: bool = False) -> Iterator[list[bytes]]:
        """Yield the names of the `others`, or of the unfinished collections of an export that was killed."""
        rows = self._db.execute("SELECT name FROM other_keys WHERE is_leftover = ?", (of_leftovers,))
        while page := rows.fetchmany(_PAGE_KEYS):
            yield [name for (name,) in page]

    def writes(self) -> Iterator[tuple[PlannedKey, Iterator[KeylessCommand]]]:
        """Yield each key with its commands."""
        rows = self._db.execute(
            "SELECT name, expires_ms, is_collection, existed, command FROM commands "
            "CROSS JOIN keys ON keys.rowid = owner WHERE is_fit ORDER BY commands.rowid"
        )
        for key, group in groupby(rows, itemgetter(0, 1, 2, 3)):
            yield PlannedKey(*key), (msgpack.unpackb(command) for *_, command in group)

    def _number(self, query: str) -> int:
        (number,) = self._db.execute(query).fetchone()
        return int(number or 0)


def _pages(first: Record, following: Iterator[Record]) -> Iterator[list[Item]]:
    """Yield the items of each part of the collection that begins with `first`, or nothing for a plain value."""
    part = first.value
    while isinstance(part, CollectionPart):
        yield part.items
        if not part.has_more:
            return
        part = next(following).value


def _is_own(record: Record) -> bool:
    """Return whether a key serves zkv itself: locks, cached results, workers' counters and the data of gateways."""
    key = record.key
    if isinstance(key, tuple):
        return isinstance(key[0], str) and key[0].startswith("zkv:")
    if isinstance(key, str) and key.startswith((LINE_PREFIX, CACHE_PREFIX)):
        return True
    return is_coordination_entry(key, record.value)
