"""Check after every step that loads leave each key whole, on every in-sync replica (SAFETY 51).

Each value that is loaded is an *edition*. Every item of a collection has a label that names its edition, the size of
that edition, and its own place in it. The items that producers add have no label. Nobody deletes these keys.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.processes import NodeProcess
from zkv.core.keys import END, member_prefix
from zkv.core.protocol import inline
from zkv.core.protocol.collections import STREAM, header_of
from zkv.core.protocol.groups import GROUP
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.streams import STATE
from zkv.core.shardmap import shard_of

GROUP_NAME: Final = b"billing"
"""The consumer group that every edition of a stream has."""
CHECKED: Final = "loaded collections found whole"
_LABEL: Final = re.compile(rb"<edition (\d+) of (\d+) items: (\d+)>")


def label(edition: int, length: int, place: int) -> bytes:
    """Return the label of an item."""
    return b"<edition %d of %d items: %d>" % (edition, length, place)


def edition_at(process: NodeProcess, key: bytes) -> int | None:
    """Return the edition that a node has under a key, if any. Raises `Violation` unless it is whole."""
    store = process.core.state.storage.store
    shard = shard_of(key, process.sim.settings.shards)
    texts: list[Any] = [store.value(shard, key)]
    needed = []
    header = header_of(texts[0])
    if inline.is_inline(texts[0]):
        texts = [text for member in inline.members_of(texts[0]).items() for text in member]
    elif header:
        prefix = member_prefix(shard, header.generation)
        members = store.collections.members.select(shard, prefix, prefix + END, 2**20)
        texts = members + [store.value(shard, member) for member in members]
        needed = [prefix]
        if header.kind == STREAM:
            needed += [prefix + STATE, prefix + GROUP + GROUP_NAME]
        if len(members) <= header.length:
            raise Violation("wrong-load", f"{process.pid} has only {members} for the {header} of {key!r}")
    found = {tuple(map(int, row)) for row in _LABEL.findall(b"".join(text for text in texts if type(text) is bytes))}
    if not found:
        return None
    edition, length, _ = min(found)
    if found != {(edition, length, place) for place in range(length)} or not all(each in texts for each in needed):
        raise Violation("wrong-load", f"{key!r} is not whole at {process.pid}, which has the items {sorted(found)}")
    process.sim.counters[CHECKED] += bool(header)
    return edition


def check_step(keys: Collection[bytes], process: NodeProcess, applied: list[WritesPart]) -> None:
    """Check the keys in the shards to which a step has written. A learner may lack some members."""
    for part in applied:
        for key, value in zip(part.keys, part.values, strict=True):
            if value is None and key in keys:
                raise Violation("wrong-load", f"{process.pid} has deleted {key!r}, which a load was to replace")
    written = {shard for part in applied for shard in part.shards}
    known = process.core.map
    for key in keys if written and known.version else ():
        shard = shard_of(key, len(known.shards))
        if shard in written and process.boot in known.shards[shard].replicas:
            edition_at(process, key)
