"""The data of one dump as a restore sees it: without what belongs to running programs, and under its new keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import compress
from typing import Any, Final

from zkv.core.gateway_keys import is_pubsub, is_script
from zkv.core.namespaces import Key, split
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of
from zkv.data.dump_source.selection import is_coordination_entry
from zkv.data.dump_source.sorting import SortedCollections
from zkv.data.dump_source.source import DumpSource
from zkv.data.format import End, Entries, Members, Reader
from zkv.data.format.restore_marks import MARK_OF_ALL, RESTORE_MARK
from zkv.data.restoring.marks import Mark

_FILTER_SLOTS: Final = 2**23
_OWN_NAMES: Final = re.compile(rb"zkv:(?!ns:)|torchrun:")
"""Occurs in the name of each key that is no data, apart from the ephemeral ones."""

Row = tuple[Key, Any, int, int]
"""(key in the cluster, value, expiry, version)"""


class Wanted:
    """Keys and generations of collections, in constant memory. It may also report some that were not added."""

    def __init__(self) -> None:
        self._slots = bytearray(_FILTER_SLOTS)

    def add(self, item: Key | int) -> None:
        """Add a key or a generation."""
        self._slots[hash(item) % _FILTER_SLOTS] = True

    def __contains__(self, item: Key | int) -> bool:
        return bool(self._slots[hash(item) % _FILTER_SLOTS])

    def among(self, items: Iterable[Key | int]) -> list[int]:
        """Return whether each item is contained, without a call for each."""
        slots = self._slots
        return [slots[code % _FILTER_SLOTS] for code in map(hash, items)]


class State:
    """The selected data of a dump. Its attributes are complete after a reading of all blocks."""

    def __init__(self, dump: DumpSource) -> None:
        self.dump = dump
        self.marks: dict[Key, Mark] = {}
        """The marks of unfinished restores that concern the selected keys, under their keys in the dump."""
        self.ephemeral: set[Key] = set()
        self.positions = [0] * dump.contents.head.shards
        selection = dump.selection
        self._target_of = selection.mapper() if selection.is_partial else None

    def blocks(self, wanted: Wanted | None = None) -> Iterator[tuple[int, list[Row]] | Members]:
        """Yield each valid block: one of entries as its shard and its rows, and one of members as it is.

        With `wanted`, other keys are skipped quickly. Raises BadDump or OSError.
        """
        attempts = self.dump.contents.attempts
        for _, block in Reader(self.dump.rewind()):
            if isinstance(block, Entries | Members) and block.attempt == attempts[block.shard]:
                yield block if isinstance(block, Members) else (block.shard, self._rows(block, wanted))
            elif isinstance(block, End):
                self.positions[block.shard] = block.position

    def _rows(self, block: Entries, wanted: Wanted | None) -> list[Row]:
        ephemeral = self.dump.contents.ephemeral
        columns = block.values, wire.unpack_u64(block.expiries), wire.unpack_u64(block.versions)
        is_all_data = ephemeral.isdisjoint(block.keys) and not _OWN_NAMES.search(wire.pack(block.keys))
        if is_all_data and self._target_of is None:  # most blocks need no work for each key
            all_rows = zip(block.keys, *columns, strict=True)
            return list(all_rows if wanted is None else compress(all_rows, wanted.among(block.keys)))
        targets = block.keys if self._target_of is None else map(self._target_of, block.keys)
        rows: list[Row] = []
        for key, target, value, expires_ms, version in zip(block.keys, targets, *columns, strict=True):
            if target is None:
                if key == MARK_OF_ALL:
                    self._note_mark(key, value)
            elif wanted is not None and target not in wanted:
                continue
            elif expires_ms and key in ephemeral:
                self.ephemeral.add(target)
            elif is_coordination_entry(key, value):
                self._note_mark(key, value)
            elif type(key) is str or not (is_pubsub(key) or is_script(key)):
                rows.append((target, value, expires_ms, version))
        return rows

    def _note_mark(self, key: Key, value: Any) -> None:
        is_mark = key == MARK_OF_ALL or split(key)[1] == RESTORE_MARK
        mark = Mark.parsed(value) if is_mark else None
        if mark:
            self.marks[key] = mark

    def staging(self, collections: SortedCollections, wanted: Wanted, selects: Callable[[Key], bool]) -> Iterator[Row]:
        """Add the collections that `selects` accepts to `collections`, and yield the other rows that it accepts.

        `wanted` must have their keys and generations.
        """
        for block in self.blocks(wanted):
            if isinstance(block, Members):
                collections.add_members(_only(block, wanted))
                continue
            shard, rows = block
            for row in rows:
                key, value, expires_ms, _ = row
                if not selects(key):
                    continue
                header = header_of(value)
                if header:
                    collections.add_header(shard, key, header, expires_ms)
                else:
                    yield row


def _only(block: Members, wanted: Wanted) -> Members:
    is_wanted = wanted.among(block.generations)
    return block._replace(
        generations=list(compress(block.generations, is_wanted)),
        suffixes=list(compress(block.suffixes, is_wanted)),
        values=list(compress(block.values, is_wanted)),
    )
