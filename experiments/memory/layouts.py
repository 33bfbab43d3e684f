"""Compare in-memory layouts for a node's entries by bytes per key and by the cost of gets and puts.

Values are as they arrive in messages: bytes, str, a number or an ExtType. A node keeps small values *encoded* and large
ones in a tuple (`zkv/core/node/storage/entries.py`).

\b
tuple    (version, value, expiry).
pair     (version, value); the few expiry times are stored elsewhere.
packed   One bytes object with version, expiry and value. The value must be bytes, so this is the cheapest packing.
encoded  One bytes object with version, expiry and the value as MessagePack, which supports all types. Replies are
         concatenated from the stored bytes.
slots    A row number; versions are in an array of 64-bit integers, values in a list, expiry times elsewhere.

Each layout does all of a node's work between a request's columns and the reply's bytes. After finding the shards'
tables, *get* packs the versions and encodes both columns as MessagePack; *put* replaces the entries and accounts for
their bytes; and *look* returns versions and values as objects, as conditions, increments and scans need them. Each is
optimised, with loops in C where possible.

Each layout runs in its own process, and their rounds are interleaved. Batches of 250 random keys are timed, with newly
created key and value objects, as in a node. *Cold* batches draw from all keys, and *hot* batches from 5,000 keys that
stay in the CPU caches.
"""

from __future__ import annotations

import ctypes
import gc
import os
import random
import statistics
import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import repeat
from multiprocessing.connection import Connection
from operator import add, itemgetter
from struct import Struct
from typing import Any, Final

import click
import msgpack

from experiments.shared.filling import key_of, value_of
from tests.support.measuring import median_of, rss_bytes
from tests.support.processes import answer, running
from zkv.core.node.storage.sizes import ENTRY_BYTES, size_of_all
from zkv.core.protocol.wire import pack_u64

SIZES: Final = (16, 100, 1000)
SHARDS: Final = 1024
BATCH: Final = 250
BATCHES: Final = 60
"""Batches of each kind in a turn."""
TURNS: Final = 3
"""Turns of each process."""
FILLED_S: Final = 600.0
"""How long it may take to make all entries."""
HOT_KEYS: Final = 5000
KINDS: Final = ("get", "put", "look")
FIRST_VERSION: Final = 1 << 56
PACK: Final = msgpack.Packer(autoreset=True).pack
NUMBERS: Final = Struct("<QQ")
HEAD: Final = itemgetter(slice(8))
"""Returns the version of a packed entry."""
REST: Final = itemgetter(slice(NUMBERS.size, None))
"""Returns the value of a packed entry."""
M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3
PER_ITEM: Final = 10
"""Values that are stored together under one key, in the last row of `CONTENTS`."""

Shards = Sequence[int]
Keys = Sequence[str | bytes]


# --- the layouts ----------------------------------------------------------------------------------------------------


class Layout(ABC):
    """A layout, with all tables of a node."""

    missing: Any
    """The entry that stands for a missing key."""

    def __init__(self) -> None:
        self.tables: list[dict[Any, Any]] = [{} for _ in range(SHARDS)]
        self.bytes = 0

    def found(self, shards: Shards, keys: Keys) -> list[Any]:
        """Return the stored entries of the keys."""
        missing, tables = self.missing, map(self.tables.__getitem__, shards)
        return [table.get(key, missing) for table, key in zip(tables, keys, strict=True)]

    def account(self, fresh: list[Any], more: int) -> None:
        """Account for `more` bytes of values, and for the keys in `fresh`."""
        self.bytes += more + size_of_all(fresh) + ENTRY_BYTES * len(fresh)

    @abstractmethod
    def get(self, shards: Shards, keys: Keys) -> bytes:
        """Return the encoded columns of a reply: packed versions and values."""

    @abstractmethod
    def put(self, shards: Shards, keys: Keys, versions: Sequence[int], values: Sequence[Any]) -> None:
        """Replace entries, and account for them."""

    @abstractmethod
    def look(self, shards: Shards, keys: Keys) -> list[tuple[int, Any]]:
        """Return the version and value of each key."""


class Tuples(Layout):
    """(version, value, expiry)"""

    missing: Any = (0, None, 0)

    def get(self, shards: Shards, keys: Keys) -> bytes:
        versions, values, *_ = zip(*self.found(shards, keys), strict=True)
        packed: bytes = PACK([pack_u64(versions), values])
        return packed

    def made(self, versions: Sequence[int], values: Sequence[Any]) -> Iterator[tuple[Any, ...]]:
        """Return the entries."""
        return zip(versions, values, repeat(0), strict=False)

    def put(self, shards: Shards, keys: Keys, versions: Sequence[int], values: Sequence[Any]) -> None:
        fresh: list[Any] = []
        former: list[Any] = []
        tables = map(self.tables.__getitem__, shards)
        for table, key, entry in zip(tables, keys, self.made(versions, values), strict=True):
            known = table.get(key)
            table[key] = entry
            if known is None:
                fresh.append(key)
            else:
                former.append(known[1])
        self.account(fresh, size_of_all(values) - size_of_all(former))

    def look(self, shards: Shards, keys: Keys) -> list[tuple[int, Any]]:
        return [(version, value) for version, value, _ in self.found(shards, keys)]


class Pairs(Tuples):
    """(version, value)"""

    missing = (0, None)

    def made(self, versions: Sequence[int], values: Sequence[Any]) -> Iterator[tuple[Any, ...]]:
        return zip(versions, values, strict=True)

    def look(self, shards: Shards, keys: Keys) -> list[tuple[int, Any]]:
        return [(version, value) for version, value in self.found(shards, keys)]


class Packed(Layout):
    """Version, expiry and value in one bytes object."""

    missing = bytes(NUMBERS.size)

    def get(self, shards: Shards, keys: Keys) -> bytes:
        entries = self.found(shards, keys)
        packed: bytes = PACK([b"".join(map(HEAD, entries)), list(map(REST, entries))])
        return packed

    def made(self, versions: Sequence[int], values: Iterable[Any]) -> Iterator[bytes]:
        """Return the entries."""
        return map(add, map(NUMBERS.pack, versions, repeat(0)), values)

    def put(self, shards: Shards, keys: Keys, versions: Sequence[int], values: Sequence[Any]) -> None:
        fresh: list[Any] = []
        former: list[Any] = []
        entries = list(self.made(versions, values))
        for table, key, entry in zip(map(self.tables.__getitem__, shards), keys, entries, strict=True):
            known = table.get(key)
            table[key] = entry
            if known is None:
                fresh.append(key)
            else:
                former.append(known)
        self.account(fresh, sum(map(len, entries)) - sum(map(len, former)))

    def look(self, shards: Shards, keys: Keys) -> list[tuple[int, Any]]:
        unpack = NUMBERS.unpack_from
        return [(unpack(entry)[0], REST(entry)) for entry in self.found(shards, keys)]


class Encoded(Packed):
    """Version, expiry and MessagePack of the value in one bytes object."""

    def get(self, shards: Shards, keys: Keys) -> bytes:
        entries = self.found(shards, keys)
        versions = PACK(b"".join(map(HEAD, entries)))
        return b"".join((b"\x92", versions, b"\xdc", len(entries).to_bytes(2, "big"), *map(REST, entries)))

    def made(self, versions: Sequence[int], values: Iterable[Any]) -> Iterator[bytes]:
        return super().made(versions, map(PACK, values))

    def look(self, shards: Shards, keys: Keys) -> list[tuple[int, Any]]:
        unpack, decode = NUMBERS.unpack_from, msgpack.unpackb
        return [(unpack(entry)[0], decode(REST(entry))) for entry in self.found(shards, keys)]


class Slots(Layout):
    """Versions and values in columns; the tables have the row of each key."""

    missing = 0

    def __init__(self) -> None:
        super().__init__()
        self.versions = array("Q", [0])
        self.values: list[Any] = [None]

    def get(self, shards: Shards, keys: Keys) -> bytes:
        chosen = itemgetter(*self.found(shards, keys))
        packed: bytes = PACK([pack_u64(chosen(self.versions)), chosen(self.values)])
        return packed

    def put(self, shards: Shards, keys: Keys, versions: Sequence[int], values: Sequence[Any]) -> None:
        fresh: list[Any] = []
        former: list[Any] = []
        all_versions, all_values = self.versions, self.values
        tables = map(self.tables.__getitem__, shards)
        for table, key, version, value in zip(tables, keys, versions, values, strict=True):
            row = table.get(key)
            if row is None:
                table[key] = len(all_values)
                all_values.append(value)
                all_versions.append(version)
                fresh.append(key)
            else:
                former.append(all_values[row])
                all_values[row] = value
                all_versions[row] = version
        self.account(fresh, size_of_all(values) - size_of_all(former))

    def look(self, shards: Shards, keys: Keys) -> list[tuple[int, Any]]:
        versions, values = self.versions, self.values
        return [(versions[row], values[row]) for row in self.found(shards, keys)]


LAYOUTS: Final[dict[str, Callable[[], Layout]]] = {
    "tuple": Tuples,
    "pair": Pairs,
    "packed": Packed,
    "encoded": Encoded,
    "slots": Slots,
}


# --- in a process of its own ----------------------------------------------------------------------------------------


def _fill(layout: Layout, keys: int, make: Callable[[int], tuple[str | bytes, Any]]) -> None:
    """Put all keys in batches, as a node gets them."""
    for first in range(0, keys, BATCH):
        numbers = range(first, min(first + BATCH, keys))
        columns = [make(number) for number in numbers]
        shards = [number % SHARDS for number in numbers]
        versions = range(FIRST_VERSION + first, FIRST_VERSION + numbers.stop)
        layout.put(shards, [key for key, _ in columns], versions, [value for _, value in columns])


def _filled(layout: Layout, keys: int, make: Callable[[int], tuple[str | bytes, Any]]) -> float:
    """Fill a layout. Return by how many bytes the process has grown for each key."""
    gc.disable()
    before = rss_bytes(os.getpid())
    _fill(layout, keys, make)
    return (rss_bytes(os.getpid()) - before) / keys


def _collector(before: int) -> dict[str, float]:
    """Return how many objects the garbage collector tracks before and after a collection, and how long this takes."""
    fresh = len(gc.get_objects()) - before
    began_s = time.perf_counter()
    gc.collect()
    took_ms = 1000 * (time.perf_counter() - began_s)
    return {"tracked_new": fresh, "tracked": len(gc.get_objects()) - before, "collect_ms": round(took_ms, 2)}


def _check(layout: Layout, size: int) -> None:
    """Check that a layout holds what was put, and replies as a node does."""
    numbers = range(BATCH)
    shards, keys = [number % SHARDS for number in numbers], [key_of(number) for number in numbers]
    values = [value_of(number, size) for number in numbers]
    versions = range(FIRST_VERSION, FIRST_VERSION + BATCH)
    assert layout.get(shards, keys) == PACK([pack_u64(versions), values])
    assert layout.look(shards, keys) == list(zip(versions, values, strict=True))


def _turn(layout: Layout, keys: int, size: int, version: int, rng: random.Random) -> dict[str, float]:
    """Run one round. Return the median nanoseconds per operation for each kind, which ignores disturbed batches."""
    clock = time.perf_counter_ns
    took: dict[str, list[int]] = {}
    for _ in range(BATCHES):
        for heat, among in (("cold", keys), ("hot", min(HOT_KEYS, keys))):
            for kind in rng.sample(KINDS, len(KINDS)):
                numbers = [rng.randrange(among) for _ in range(BATCH)]
                columns: list[Any] = [[number % SHARDS for number in numbers], list(map(key_of, numbers))]
                if kind == "put":
                    version += BATCH
                    columns += [range(version, version + BATCH), [value_of(number, size) for number in numbers]]
                call = getattr(layout, kind)
                began = clock()
                call(*columns)
                took.setdefault(f"{heat}_{kind}_ns", []).append(clock() - began)
    return {name: statistics.median(of) / BATCH for name, of in took.items()}


def _make_room() -> None:
    """Make glibc's allocator keep freed memory (others ignore this). Otherwise a reply of 250 kB would sometimes need
    new pages from the kernel, which takes as long as all the rest, and happens more often with some layouts than with
    others."""
    keep = getattr(ctypes.CDLL(None), "mallopt", None)
    if keep is not None:
        keep(M_TRIM_THRESHOLD, 2**30)
        keep(M_MMAP_THRESHOLD, 2**25)
        room = [bytearray(b"x") * 2**24 for _ in range(4)]
        del room


def _serve(end: Connection, name: str, keys: int, size: int, seed: int) -> None:
    """Fill one layout, report its memory, and run one round per request. Runs in a separate process."""
    gc.collect()
    before = len(gc.get_objects())
    layout = LAYOUTS[name]()
    found = {"rss_per_key": _filled(layout, keys, lambda number: (key_of(number), value_of(number, size)))}
    end.send(found | _collector(before))
    _check(layout, size)
    gc.freeze()
    _make_room()
    rng, version = random.Random(seed), FIRST_VERSION + keys
    while end.recv():
        end.send(_turn(layout, keys, size, version, rng))
        version += 2 * BATCHES * BATCH


def _hold(end: Connection, name: str, keys: int) -> None:
    """Store one kind of key and value as a node does, and report the memory per value. Runs in a separate process."""
    share = PER_ITEM if name == SHARED else 1
    end.send(_filled(Encoded(), keys // share, CONTENTS[name]) / share)


SHARED: Final = f"{PER_ITEM} values of 16 bytes in one of {16 * PER_ITEM}"
CONTENTS: Final[dict[str, Callable[[int], tuple[str | bytes, Any]]]] = {
    "key str, value bytes": lambda number: (key_of(number), value_of(number, 16)),
    "key bytes, value bytes": lambda number: (key_of(number).encode(), value_of(number, 16)),
    "key str, value str": lambda number: (key_of(number), value_of(number, 16).decode()),
    "key str, value int": lambda number: (key_of(number), 2**40 + number),
    "key str, value int below 257": lambda number: (key_of(number), number % 257),
    SHARED: lambda number: (key_of(number), value_of(number, 16 * PER_ITEM)),
}
"""Kind -> a function that makes the key and the value with a number. Strings have a length of 16, except in the last
row."""


# --- the part of memory.py ------------------------------------------------------------------------------------------


def _side_by_side(keys: int, size: int, seed: int, order: Sequence[str]) -> dict[str, dict[str, float]]:
    """Run all layouts with one value size. The `_times` fields are ratios to the tuple layout in the same round."""
    found: dict[str, dict[str, float]] = {}
    with ExitStack() as stack:
        ends = {}
        for name in order:
            ends[name] = stack.enter_context(running(_serve, name, keys, size, seed))
            found[name] = answer(ends[name], FILLED_S)
        turns: dict[str, list[dict[str, float]]] = {name: [] for name in order}
        for _ in range(TURNS):
            for name, end in ends.items():
                end.send(True)
                turns[name].append(answer(end))
    for name, of in turns.items():
        found[name] |= {kind: median_of(of, kind) for kind in of[0]}
        for kind in of[0]:
            ratios = [one[kind] / tuples[kind] for one, tuples in zip(of, turns["tuple"], strict=True)]
            found[name][kind.replace("_ns", "_times")] = statistics.median(ratios)
    return {name: {figure: round(value, 3) for figure, value in of.items()} for name, of in found.items()}


def _contents(keys: int) -> dict[str, float]:
    """Return the bytes per value in a node, for each kind of key and value."""
    found = {}
    for name in CONTENTS:
        with running(_hold, name, keys) as end:
            found[name] = round(answer(end, FILLED_S), 1)
    return found


def measure(keys: int, runs: int, seed: int) -> dict[str, Any]:
    """Run the whole part. With the largest values there are only a fifth of the keys."""
    rows: dict[str, dict[str, list[dict[str, float]]]] = {str(size): {name: [] for name in LAYOUTS} for size in SIZES}
    names = list(LAYOUTS)
    for run in range(runs):
        for size in SIZES:
            first = run * 2 % len(names)
            order = names[first:] + names[:first]
            found = _side_by_side(keys if size < SIZES[-1] else keys // 5, size, seed + run, order)
            for name, of in found.items():
                rows[str(size)][name].append(of)
            click.echo(f"run {run + 1}, layouts, {size} bytes: done")
    medians = {
        size: {name: {figure: median_of(found, figure) for figure in found[0]} for name, found in of.items()}
        for size, of in rows.items()
    }
    return {"medians": medians, "rows": rows, "contents": _contents(keys)}


def show(found: dict[str, Any]) -> None:
    """Print the tables."""
    kinds = [f"{heat}_{kind}" for heat in ("cold", "hot") for kind in KINDS]
    heads = "".join(f"{kind.replace('_', ' '):>17}" for kind in kinds)
    for size, of in found["medians"].items():
        click.echo(
            f"\nvalues of {size} bytes: bytes per key; ns per operation (relative to tuple); objects tracked by the GC"
        )
        click.echo(f"  {'':10}{'bytes':>8}{heads}{'objects':>12}")
        for name, figures in of.items():
            times = "".join(f"{figures[f'{kind}_ns']:>10,.0f} ({figures[f'{kind}_times']:.2f})" for kind in kinds)
            click.echo(f"  {name:10}{figures['rss_per_key']:>8,.1f}{times}{figures['tracked_new']:>12,.0f}")
    click.echo("\nencoded, bytes a value:")
    for name, per_value in found["contents"].items():
        click.echo(f"  {name:36}{per_value:>8,.1f}")
