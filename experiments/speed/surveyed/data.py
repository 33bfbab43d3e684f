"""The inputs and the stored data of the survey, and its notation for Redis commands.

A script is a text such as "MULTI; HSET hash $items; EXEC". A word that starts with `$` stands for the attribute of
`Inputs` with that name, which can be many words. Commands are sent together, except that "|" starts a new round trip.
The keys that a script names tell which of `DATASETS` it needs.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from importlib import import_module
from itertools import chain
from typing import Any, Final, NamedTuple

from experiments.speed.everyday.workloads import VALUE
from zkv import Client
from zkv.gateway import commands, table

LUA: Final = "return redis.call('MGET', unpack(KEYS))"
WRITING_LUA: Final = "for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end"
TTL_S: Final = 3600

Request = list[bytes]

for _module in commands.MODULES:
    import_module(f"{commands.__name__}.{_module}")  # fills the gateway's table


@dataclass(frozen=True)
class Inputs:
    """The arguments of the calls of one size."""

    size: int
    """The number of items in a collection, and of keys or items in a call that takes several."""
    key: str
    """The key of a call on one value."""
    value: bytes
    counter: str = "counter"
    item: bytes = VALUE
    lua: str = LUA
    writing_lua: str = WRITING_LUA

    @classmethod
    def of_size(cls, size: int) -> Inputs:
        """Return the inputs in which a single value is as large as a whole collection."""
        return cls(size, "string", VALUE * size)

    @cached_property
    def each(self) -> list[Inputs]:
        """The inputs of the calls in a pipeline, each of which has its own key and a small value."""
        return [replace(self, key=key, value=VALUE, counter=f"count:{key}") for key in self.keys]

    @cached_property
    def keys(self) -> list[Any]:
        return [f"key:{number}" for number in range(self.size)]

    @cached_property
    def entries(self) -> dict[Any, bytes]:
        return dict.fromkeys(self.keys, VALUE)

    @cached_property
    def members(self) -> list[str]:
        return [f"m{number:06d}" for number in range(self.size)]

    @cached_property
    def member(self) -> str:
        return self.members[self.size // 2]

    @cached_property
    def items(self) -> dict[str, bytes]:
        return dict.fromkeys(self.members, VALUE)

    @cached_property
    def values(self) -> list[bytes]:
        return [VALUE] * self.size

    @cached_property
    def scores(self) -> dict[str, int]:
        return {member: score for score, member in enumerate(self.members)}

    @cached_property
    def scored(self) -> dict[int, str]:
        """The scores and the members, in the order of ZADD."""
        return dict(enumerate(self.members))

    @cached_property
    def ids(self) -> list[str]:
        return [f"0-{number + 1}" for number in range(self.size)]

    @cached_property
    def sha(self) -> str:
        return hashlib.sha1(self.lua.encode()).hexdigest()


def requests_of(script: str, inputs: Inputs) -> list[Request]:
    """Return the requests of a script. A command that starts with "each" is repeated for each of `inputs.each`."""
    requests = []
    for command in re.split("[;|]", script):
        words = command.split()
        if words[0] == "each":
            requests += [_request(words[1:], repeated) for repeated in inputs.each]
        else:
            requests.append(_request(words, inputs))
    return requests


def _request(words: list[str], inputs: Inputs) -> Request:
    arguments: list[Any] = []
    for word in words:
        found = getattr(inputs, word[1:]) if word.startswith("$") else word
        if isinstance(found, dict):
            arguments += chain.from_iterable(found.items())
        elif isinstance(found, list):
            arguments += found
        else:
            arguments.append(found)
    return [argument if isinstance(argument, bytes) else str(argument).encode() for argument in arguments]


def is_write(requests: list[Request]) -> bool:
    """Return whether one of the requests can write."""
    return any("write" in table.find(request).flags for request in requests)


class Dataset(NamedTuple):
    """Stored data that a case can need. Both ways of storing it replace what is there."""

    script: str
    store: Callable[[Client, Inputs], object] | None = None
    """Stores it with zkv's own client. Data that only the gateway's commands use has none."""


def _replace(collection: Any, method: str, content: object) -> None:
    collection.clear()
    getattr(collection, method)(content)


def _store_stream(kv: Client, inputs: Inputs) -> None:
    kv.stream("stream").group("workers").delete()
    kv.delete("stream")
    kv.stream("stream").add_many(inputs.values, ids=inputs.ids)


def _stream_script(name: str) -> str:
    return f"DEL {name}; MULTI; each XADD {name} 0-* value $item; EXEC; XGROUP CREATE {name} workers 0"


DATASETS: Final = {
    "string": Dataset(f"SET string $value EX {TTL_S}", lambda kv, given: kv.put("string", given.value, ttl_s=TTL_S)),
    "key:0": Dataset("MSET $entries", lambda kv, given: kv.mput(given.entries)),
    "new": Dataset("DEL new", lambda kv, _: kv.delete("new")),
    "hash": Dataset("DEL hash; HSET hash $items", lambda kv, given: _replace(kv.hash("hash"), "update", given.items)),
    "list": Dataset(
        "DEL list; RPUSH list $members", lambda kv, given: _replace(kv.deque("list"), "extend", given.members)
    ),
    "set": Dataset("DEL set; SADD set $members", lambda kv, given: _replace(kv.set("set"), "update", given.members)),
    "zset": Dataset(
        "DEL zset; ZADD zset $scored", lambda kv, given: _replace(kv.sorted_set("zset"), "update", given.scores)
    ),
    "stream": Dataset(_stream_script("stream"), _store_stream),
    "jobs": Dataset(
        "DEL jobs taken; RPUSH jobs $values", lambda kv, given: _replace(kv.queue("jobs"), "put_many", given.values)
    ),
    "rows": Dataset(
        "DEL rows; HSET rows $items", lambda kv, given: kv.mput({("rows", name): VALUE for name in given.members})
    ),
    "set2": Dataset("DEL set2; SADD set2 $members extra"),
    "zset2": Dataset("DEL zset2; ZADD zset2 $scored"),
    "log": Dataset("DEL log; PFADD log $members"),
    "pending": Dataset(f"{_stream_script('pending')}; XREADGROUP GROUP workers worker STREAMS pending >"),
}
"""By the name of the key, or of the first of several keys."""


def datasets_of(requests: list[Request]) -> list[str]:
    """Return the names of the datasets that these requests use."""
    words = {word for request in requests for word in request[1:]}
    if b"key:*" in words:
        words.add(b"key:0")
    return [name for name in DATASETS if name.encode() in words]
