"""An example of every kind of write, for tests that must cover them all.

Each example names the operations that prepare a key, and those that then write it. All keys are prepared with a time
to live, so that a write that sets one needs no more memory for it.
"""

from typing import NamedTuple

from zkv.core import operations
from zkv.core.keys import END
from zkv.core.protocol import wire
from zkv.core.protocol.steps import Op
from zkv.core.protocol.streams import MAX_ID, ZERO_ID, pack_id

HOUR_MS = 3_600_000
GROUP = b"a"


class Size(NamedTuple):
    """The size of a value or an item, and the number of items of a collection."""

    item_bytes: int
    items: int


SIZES = {"small": Size(12, 10), "large": Size(3000, 3)}
MEMBER_BYTES = 800
"""The longest member of a sorted set, which is part of a key."""


class Write(NamedTuple):
    """A kind of write. `addressed` fills in its key, and the version or the claims that it needs."""

    name: str
    setup: list[Op]
    op: Op
    grows: bool
    """Whether the key needs more memory afterwards, once tombstones have been dropped."""
    needs_claims: bool
    """Whether the jobs of its queue or group must be taken after the setup."""

    @property
    def take_all(self):
        """The call that takes those jobs."""
        return TAKE_ENTRIES if verb_of(self.op).startswith("group.") else TAKE_ALL


def plain(op, value=None):
    return Op(op, "", value, 0, HOUR_MS if op in operations.TAKES_TTL else 0)


def verb(*call):
    return Op(operations.COLLECTION, "", wire.pack(call))


TAKE_ALL = verb("queue.take_with_causes", 100, HOUR_MS, None)
TAKE_ENTRIES = verb("group.take", GROUP, 100, HOUR_MS, None)


def verb_of(op):
    """Return the verb of a call on a collection, or None for another operation."""
    return wire.unpack(op.value)[0] if op.op == operations.COLLECTION else None


def addressed(write, key, version, claims):
    """Return the operation of a write for a key that has `version`. `claims` has the claim of each taken job."""
    op = write.op._replace(key=key, operand=version if write.op.op in operations.COMPARING else 0)
    if not write.needs_claims:
        return op
    call = wire.unpack(op.value)
    at = next(at for at, argument in enumerate(call) if type(argument) is list)
    call[at] = [(job, claims[job], *more) for job, _, *more in call[at]]
    return op._replace(value=wire.pack(call))


def _writes(setup, *, growing=(), steady=(), needs_claims=False):
    for ops, grows in ((growing, True), (steady, False)):
        for op in ops:
            name = f"{verb_of(op) or operations.TABLE[op.op].name} on {_subject(setup)}{', growing' * grows}"
            yield Write(name, [*setup, plain(operations.TOUCH)] if setup else [], op, grows, needs_claims)


def _subject(setup):
    return (verb_of(setup[-1]) or type(setup[-1].value).__name__) if setup else "nothing"


def _plain_writes(size):
    old, new = b"o" * size.item_bytes, b"n" * size.item_bytes
    replacing = [operations.PUT, operations.PUT_IF_VERSION, operations.PUT_KEEPING_TTL, operations.GETSET]
    replacing.append(operations.PUT_VALUE)
    increments = [operations.INCR, operations.INCR_WITH_TTL, operations.INCR_INTEGER, operations.INCR_DECIMAL]
    yield from _writes(
        [],
        growing=[
            *(plain(op, new) for op in (*replacing, operations.PUT_IF_ABSENT, operations.APPEND)),
            *(plain(op, 1) for op in increments),
        ],
    )
    yield from _writes(
        [plain(operations.PUT, old)],
        growing=[plain(operations.APPEND, new), plain(operations.PUT, 2 * new)],
        steady=[
            *(plain(op, new) for op in (*replacing, operations.PUT_IF_PRESENT, operations.PUT_VALUE_IF_PRESENT)),
            *(plain(op) for op in (*sorted(operations.DELETES), operations.TOUCH)),
            plain(operations.RENEW, old),
        ],
    )
    yield from _writes(
        [plain(operations.PUT, 1000)], steady=[plain(op, 1) for op in (*increments, operations.INCR_IF_PRESENT)]
    )


def _collection_writes(size):
    old, new = b"o" * size.item_bytes, b"n" * size.item_bytes
    names, more = ([b"%s%03d" % (prefix, number) for number in range(size.items)] for prefix in (b"a", b"b"))
    members, joining = ([name.ljust(min(size.item_bytes, MEMBER_BYTES)) for name in some] for some in (names, more))
    whole_key = [plain(operations.DELETE), plain(operations.TOUCH), plain(operations.PUT, new)]
    hash_ = verb("hash.update", [*((name, old) for name in names), (b"count", 1000)])
    deque = verb("deque.push", [old] * size.items, False, None)
    set_ = verb("set.add", members)
    scores = verb("sorted.update", [(member, 1000) for member in members])
    queue = verb("queue.put", [(name, old, 0, 0, 0, False) for name in names])
    stream = verb("stream.add", [(b"", old)] * size.items, None, 0)
    claims = [(name, 0) for name in names]

    yield from _writes([], growing=[hash_, deque, set_, scores, queue, stream])
    yield from _writes(
        [stream],
        growing=[verb("stream.add", [(b"", new)] * size.items, None, 0)],
        steady=[
            verb("stream.add", [(b"", new)], size.items, 0),
            verb("stream.restore", MAX_ID, ZERO_ID, True, HOUR_MS),
            verb("stream.trim", 1, ZERO_ID),
            verb("stream.clear"),
        ],
    )
    yield from _writes(
        [hash_],
        growing=[
            verb("hash.update", [(name, new) for name in more]),
            verb("hash.setdefault", more[0], new),
            verb("hash.add", more[0], new),
            verb("hash.incr", more[0], 1),
            verb("hash.incr_integer", more[0], 1),
            verb("hash.incr_decimal", more[0], 0.5),
        ],
        steady=[
            verb("hash.update", [(name, new) for name in names]),
            verb("hash.incr", b"count", 1),
            verb("hash.incr_integer", b"count", 1),
            verb("hash.delete", names),
            verb("hash.pop", names[0]),
            verb("hash.clear"),
            *whole_key,
        ],
    )
    yield from _writes(
        [deque],
        growing=[
            verb("deque.push", [new] * size.items, True, None),
            verb("deque.replace", 0, 2 * new),
            verb("deque.insert", 1, new, None),
        ],
        steady=[
            verb("deque.push", [new], False, size.items),
            verb("deque.replace", 0, new),
            verb("deque.pop", True),
            verb("deque.pop_many", True, 2),
            verb("deque.pop_text", True),
            verb("deque.remove", old, 2, False, None),
            verb("deque.trim", 1, -1, None),
            verb("deque.clear"),
        ],
    )
    yield from _writes(
        [set_],
        growing=[verb("set.add", joining)],
        steady=[verb("set.discard", members[:2]), verb("set.pop", 2), verb("set.pop_at", [5, 0]), verb("set.clear")],
    )
    yield from _writes(
        [scores],
        growing=[
            verb("sorted.update", [(member, 1) for member in joining]),
            verb("sorted.incr", joining[0], 1),
            verb("sorted.add", [(member, 1) for member in joining], 1),
        ],
        steady=[
            verb("sorted.update", [(member, 2000) for member in members]),
            verb("sorted.incr", members[0], 1),
            verb("sorted.remove", members[:2]),
            verb("sorted.remove_page", b"", END, None, 2, False),
            verb("sorted.remove_members", b"", END, None, 2, False),
            verb("sorted.pop", 2, False),
            verb("sorted.clear"),
        ],
    )
    yield from _writes(
        [queue],
        growing=[
            verb("queue.put", [(name, new, 0, 0, 0, False) for name in more]),
            verb("queue.add", more[0], new, 0, 0),
            verb("queue.put_with_causes", [(more[0], new, 0, 0, 1, True, b"the cause")]),
        ],
        steady=[
            TAKE_ALL,
            verb("queue.take_with_causes", 100, HOUR_MS, None),
            verb("queue.set_claims", [(names[0], 7)], True),
            verb("queue.cancel", names[0]),
            verb("queue.clear"),
        ],
    )
    yield from _writes(
        [queue],
        needs_claims=True,
        steady=[
            verb("queue.extend", claims, 2 * HOUR_MS, False),
            verb("queue.release_with_cause", claims, 0, False, b"the cause"),
            verb("queue.revive", claims),
            verb("queue.done", claims[:2], True),
        ],
    )


def _group_writes(size):
    ids = [pack_id(1, number) for number in range(size.items)]
    stream = verb("stream.add", [(entry_id, b"o" * size.item_bytes) for entry_id in ids], None, 0)
    group, read = verb("group.create", GROUP, ZERO_ID, -1, True), verb("consumer.read", GROUP, b"a", 100, False)
    claims = [(entry_id, 0) for entry_id in ids]

    yield from _writes([stream], growing=[group], steady=[verb("stream.keep", True)])
    yield from _writes(
        [stream, group],
        growing=[
            verb("group.put", GROUP, [(ids[0], ids[1], b"a", 1, False, True, None, 0, b"")], 0),
            verb("consumer.create", GROUP, [b"a"]),
        ],
        steady=[TAKE_ENTRIES, verb("group.seek", GROUP, None, -1), verb("stream.set_last", MAX_ID, None, ZERO_ID)],
    )
    yield from _writes([stream, group, verb("consumer.create", GROUP, [b"a"])], steady=[read])
    yield from _writes(
        [stream, group, read],
        steady=[
            verb("group.set_claims", GROUP, [(entry_id, 7) for entry_id in ids]),
            verb("group.delete", GROUP),
            verb("stream.delete", ids[:1]),
            verb("consumer.delete", GROUP, b"a"),
            verb("consumer.history", GROUP, b"a", ZERO_ID, 100),
            verb("consumer.ack", GROUP, ids[:2]),
            verb("consumer.claim", GROUP, b"a", ids[:1], 0, [None, None, None, None, False, False]),
            verb("consumer.sweep", GROUP, b"a", ZERO_ID, 100, 1000, 0, False),
        ],
    )
    yield from _writes(
        [stream, group],
        needs_claims=True,
        steady=[
            verb("group.extend", GROUP, claims, 2 * HOUR_MS, False),
            verb("group.release", GROUP, claims[:1], 0, False, b"the cause"),
            verb("group.revive", GROUP, claims),
            verb("group.done", GROUP, claims[:2], True),
        ],
    )


def every_write(size):
    """Return the examples with values and items of a `Size`."""
    return [*_plain_writes(size), *_collection_writes(size), *_group_writes(size)]
