"""Converts between the pages of a dump and *rows*, in which each key has a version of its own.

A dump lists the members of an inline collection with the version 0, in the same page as its header. They change only
with that header, and a node that omits the header omits them too. A row therefore holds such a collection
whole, in the form of `zkv.core.protocol.inline`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from zkv.core.keys import any_special, is_member, member_prefix, split_member
from zkv.core.namespaces import Key
from zkv.core.protocol import inline, wire
from zkv.core.protocol.collections import header_of
from zkv.data.format import Entries, has_headers

InlineMembers = defaultdict[int, dict[bytes, Any]]
"""Generation -> suffix -> value, for the members whose header has yet to follow."""


class Changes(NamedTuple):
    """Some rows of a shard that differ from those of the link's parent. A link has each key at most once."""

    rows: Entries
    """The value None means that the key was deleted."""
    are_new: bytes
    """For each row, 1 if the parent lacks its key, and otherwise 0."""


def select(rows: Entries, places: Sequence[int]) -> Entries:
    """Return the rows with these indices, which must be ascending."""
    if len(places) == len(rows.keys):
        return rows
    return rows._replace(
        keys=[rows.keys[at] for at in places],
        versions=b"".join([rows.versions[8 * at : 8 * at + 8] for at in places]),
        values=[rows.values[at] for at in places],
        expiries=b"".join([rows.expiries[8 * at : 8 * at + 8] for at in places]),
    )


def joined(parts: Sequence[Entries]) -> Entries:
    """Return the rows of some parts of one shard as one."""
    return parts[0]._replace(
        keys=[key for part in parts for key in part.keys],
        versions=b"".join(part.versions for part in parts),
        values=[value for part in parts for value in part.values],
        expiries=b"".join(part.expiries for part in parts),
    )


def count_keys(keys: Sequence[Key]) -> int:
    """Return how many of some rows' keys are not those of members."""
    return len(keys) - sum(map(is_member, keys)) if any_special(keys) else len(keys)


def rows_of(page: Entries, waiting: InlineMembers | None = None) -> Entries:
    """Return a page as rows. `waiting` carries inline members over to the next call, if a page comes in parts."""
    if waiting is None:
        waiting = defaultdict(dict)
    versions = wire.unpack_u64(page.versions)
    if 0 in versions:
        for key, version, value in zip(page.keys, versions, page.values, strict=True):
            if not version and isinstance(key, bytes):
                generation, suffix = split_member(key)
                waiting[generation][suffix] = value
        page = select(page, [at for at, version in enumerate(versions) if version])
    if not waiting:
        return page
    return page._replace(values=[_with_members(value, waiting) for value in page.values])


def _with_members(value: Any, waiting: InlineMembers) -> Any:
    header = header_of(value)
    if header is None or header.generation not in waiting:
        return value
    return inline.packed(header.kind, header.generation, header.length, waiting.pop(header.generation))


def page_of(rows: Entries) -> Entries:
    """Return rows as a page of a dump. This reverses `rows_of`."""
    if not has_headers(rows.values):
        return rows
    keys = [*rows.keys]
    values = [*inline.all_bare(rows.values)]
    for value in filter(inline.is_inline, rows.values):
        header = header_of(value)
        assert header is not None
        members = inline.members_of(value)
        keys += [member_prefix(rows.shard, header.generation) + suffix for suffix in members]
        values += members.values()
    zeros = bytes(8 * (len(keys) - len(rows.keys)))
    return rows._replace(keys=keys, versions=rows.versions + zeros, values=values, expiries=rows.expiries + zeros)
