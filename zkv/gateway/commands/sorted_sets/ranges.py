"""The commands on ranges of a sorted set: by rank, by score and by name."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any

from zkv import AsyncClient, AsyncTransaction
from zkv.gateway.commands.copies import stored_in
from zkv.gateway.commands.members import scored, text_of, texts_of, unless_failed
from zkv.gateway.commands.sorted_sets.intervals import Interval, by_name, by_score
from zkv.gateway.commands.splitting import after_first_step, removal, splittable
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import KeyCommand, KeyCommands, Plan
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import INT_MAX, Name, integer, stored
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import TWO_KEYS, command

_Items = list[tuple[Any, float]]
_Read = Callable[[Any], Any]


@dataclass
class _Query:
    """The options of ZRANGE. The older commands fix some of them."""

    order: bytes | None = None
    """b"byrank", b"byscore" or b"bylex"."""
    reverse: bool | None = None
    with_scores: bool = False
    offset: int = 0
    limit: int = -1

    def parse(self, options: Sequence[bytes], *, stores: bool = False) -> _Query:
        """Add the options of a request, and return the query."""
        words = enumerate(map(bytes.lower, options), 1)
        for count, word in words:
            if word == b"withscores" and not stores:
                self.with_scores = True
            elif word == b"limit" and count + 2 <= len(options):
                self.offset, self.limit = (integer(number) for _, number in islice(words, 2))
            elif word == b"rev" and self.reverse is None:
                self.reverse = True
            elif word in (b"byscore", b"bylex") and self.order is None:
                self.order = word
            else:
                raise CommandError(SYNTAX)
        if self.limit != -1 and self.order in (None, b"byrank"):
            raise CommandError("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
        if self.with_scores and self.order == b"bylex":
            raise CommandError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
        if self.offset < 0:
            self.offset = self.limit = 0
        return self

    def reads(self, key: Name, start: bytes, stop: bytes) -> list[_Read]:
        """Return the calls that find the items. `items` takes their results."""
        reverse = bool(self.reverse)
        limit = None if self.limit < 0 else self.limit
        if self.order in (None, b"byrank"):
            ranks = _slice(start, stop)
            return [lambda kv: kv.sorted_set(key).range_by_rank(*ranks, reverse=reverse)]
        low, high = (stop, start) if reverse else (start, stop)
        if self.order == b"byscore":
            options = by_score(low, high) | {"reverse": reverse, "offset": self.offset, "limit": limit}
            return [lambda kv: kv.sorted_set(key).range_by_score(**options)]

        def read(interval: Interval) -> _Read:
            most = self.offset + limit if limit else limit  # only the merged items tell which of them the offset skips
            return lambda kv: kv.sorted_set(key).range_by_member(**interval, reverse=reverse, limit=most)

        return list(map(read, by_name(low, high)))

    def items(self, results: list[_Items]) -> _Items:
        """Return the members and scores that the query selects."""
        if self.order != b"bylex":
            return results[0]
        named = ([(text_of(item[0]), item) for item in items] for items in results)
        merged = merge(*named, key=itemgetter(0), reverse=bool(self.reverse))
        stop = None if self.limit < 0 else min(self.offset + self.limit, INT_MAX)
        return [item for _, item in islice(merged, self.offset, stop)]


def _slice(start: bytes, stop: bytes) -> tuple[int, int | None]:
    """Return the Python slice for two inclusive ranks."""
    return integer(start), integer(stop) + 1 or None


def _range(query: _Query, key: bytes, start: bytes, stop: bytes, options: Sequence[bytes]) -> Plan:
    name = stored(key)
    reads = query.parse(options).reads(name, start, stop)

    def reply(results: list[_Items]) -> Reply:
        items = query.items(results)
        return scored(items) if query.with_scores else texts_of([member for member, _ in items])

    if len(reads) == 1:
        return KeyCommand(name, reads[0], lambda items: reply([items]), writes=False)
    return KeyCommands([KeyCommand(name, read, list, writes=False) for read in reads], unless_failed(reply))


@command("zrange")
def zrange(session: Session, key: bytes, start: bytes, stop: bytes, *options: bytes) -> Plan:
    return _range(_Query(), key, start, stop, options)


@command("zrevrange")
def zrevrange(session: Session, key: bytes, start: bytes, stop: bytes, *options: bytes) -> Plan:
    return _range(_Query(b"byrank", True), key, start, stop, options)


@command("zrangebyscore")
def zrangebyscore(session: Session, key: bytes, low: bytes, high: bytes, *options: bytes) -> Plan:
    return _range(_Query(b"byscore", False), key, low, high, options)


@command("zrevrangebyscore")
def zrevrangebyscore(session: Session, key: bytes, high: bytes, low: bytes, *options: bytes) -> Plan:
    return _range(_Query(b"byscore", True), key, high, low, options)


@command("zrangebylex")
def zrangebylex(session: Session, key: bytes, low: bytes, high: bytes, *options: bytes) -> Plan:
    return _range(_Query(b"bylex", False), key, low, high, options)


@command("zrevrangebylex")
def zrevrangebylex(session: Session, key: bytes, high: bytes, low: bytes, *options: bytes) -> Plan:
    return _range(_Query(b"bylex", True), key, high, low, options)


@command("zrangestore", "write", keys=TWO_KEYS)
def zrangestore(session: Session, destination: bytes, key: bytes, start: bytes, stop: bytes, *options: bytes) -> Plan:
    target = stored(destination)
    source = stored(key)
    query = _Query().parse(options, stores=True)
    reads = query.reads(source, start, stop)

    async def compute(tx: AsyncTransaction) -> _Items:
        return query.items([await read(tx) for read in reads])

    return stored_in(target, "sorted set", [source], compute)


@command("zcount")
def zcount(session: Session, key: bytes, low: bytes, high: bytes) -> Plan:
    name = stored(key)
    interval = by_score(low, high)
    return KeyCommand(name, lambda kv: kv.sorted_set(name).count(**interval), int, is_direct=True, writes=False)


@command("zlexcount")
def zlexcount(session: Session, key: bytes, low: bytes, high: bytes) -> Plan:
    name = stored(key)

    def count(interval: Interval) -> KeyCommand:
        return KeyCommand(name, lambda kv: kv.sorted_set(name).count_by_member(**interval), int, writes=False)

    return KeyCommands(list(map(count, by_name(low, high))), unless_failed(sum))


@command("zremrangebyrank", "write")
def zremrangebyrank(session: Session, key: bytes, start: bytes, stop: bytes) -> Plan:
    name = stored(key)
    ranks = _slice(start, stop)

    async def entries(client: AsyncClient) -> int:
        return 2 * len(range(await client.sorted_set(name).length())[slice(*ranks)])

    return removal(KeyCommand(name, lambda kv: kv.sorted_set(name).remove_by_rank(*ranks), int), entries)


@command("zremrangebyscore", "write")
def zremrangebyscore(session: Session, key: bytes, low: bytes, high: bytes) -> Plan:
    name = stored(key)
    interval = by_score(low, high)

    async def entries(client: AsyncClient) -> int:
        return 2 * await client.sorted_set(name).count(**interval)

    return removal(KeyCommand(name, lambda kv: kv.sorted_set(name).remove_by_score(**interval), int), entries)


@command("zremrangebylex", "write")
def zremrangebylex(session: Session, key: bytes, low: bytes, high: bytes) -> Plan:
    name = stored(key)
    intervals = by_name(low, high)

    def remove(interval: Interval) -> KeyCommand:
        return KeyCommand(name, lambda kv: kv.sorted_set(name).remove_by_member(**interval), int)

    async def entries(client: AsyncClient) -> int:
        return 2 * sum([await client.sorted_set(name).count_by_member(**interval) for interval in intervals])

    async def in_steps(database: Database) -> Reply:
        binary, text = map(remove, intervals)
        removed = await binary.send(database.client)
        with after_first_step():
            return removed + await text.send(database.client)

    return splittable(KeyCommands(list(map(remove, intervals)), unless_failed(sum)), in_steps, entries)
