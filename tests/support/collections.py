"""Collections of every kind, for the tests of the tools that copy them."""

from zkv.client.collections.stored_items import ItemPages
from zkv.client.queues.layout import QueueKeys
from zkv.client.scans.scan import ALL_PREFIXES, Scan
from zkv.client.streams.copies import read_stream
from zkv.core.protocol import wire
from zkv.core.protocol.collections import MEMBER_BYTES, QUEUE, STREAM, header_of

KEYS = 13
"""The number of keys that `fill` stores."""
LONGEST = bytes(MEMBER_BYTES // 2)
"""The field or member that is longest when packed."""
JOBS = QueueKeys("jobs").collection
HOUR_MS = 3_600_000
"""The unit in which due times are compared. A test must take less than half of it."""


def call(kv, key, *arguments):
    return kv._run(kv._call_collection(key, arguments))


def fill(kv):
    kv.put("plain", 1)
    kv.hash("hash").update({"a": None, b"\xff": (1, 2), 3: b"x", 2**60: {"k": [1]}, 1.5: "\x1b[2J", "": float("inf")})
    kv.touch("hash", ttl_s=1000)
    kv.deque("long").extend(range(4200))
    kv.deque("long").appendleft("first")
    kv.touch("long", ttl_s=1000)
    kv.deque(b"wide").extend([bytes([n]) * 60_000 for n in range(20)])
    kv.sorted_set(("board", 1)).update({"ada": 1.5, b"bob": float("-inf"), 7: 2**63})
    kv.set("set").update([*range(4200), "text", b"\xff", 1.5, LONGEST])
    kv.hash("names").update({LONGEST: 1, "é" * 16_384: 2})
    kv.sorted_set("ranks").update({LONGEST: 1} | {number: -number for number in range(4200)})
    kv.stream("stream", max_age_s=1000).add_many([None, b"\xff", *range(2100)])
    kv.stream("stream").trim(2101)
    kv.stream("empty stream", maxlen=0).add("trimmed")
    edited = kv.deque("edited")
    edited.extend(range(5))
    edited.remove(3)
    for number in range(20):
        edited.insert(1 + number // 2, f"inserted {number}")
    kv.hash("replaced").update({"old": 1})
    kv.delete("replaced")
    kv.hash("replaced").update({"new": 2})
    jobs = [[b"z", "held", 9, 0, 0, False], [b"y", "one", 0, 0, 2, False], [b"\xff", "two", 0, 0, 0, False]]
    jobs += [
        [b"w", "urgent", 5, 0, 0, False],
        ["cart:é".encode(), "later", -7, 3 * HOUR_MS, 1, False],
        [b"x", "dead", 0, 0, 5, True],
    ]
    call(kv, JOBS, "queue.put", jobs)
    call(kv, JOBS, "queue.take_with_causes", 1, HOUR_MS, None)


def pages_of(reading, call):
    """Yield the pages of a `Reading`, whose calls `call` executes."""
    result = None
    while True:
        try:
            step = reading.send(result)
        except StopIteration:
            return
        if isinstance(step, list):
            result = None
            if step:
                yield step
        else:
            result = call(*step)


def stored_items(kv, key, kind):
    """Return all items of a collection that does not change meanwhile. `key` includes its namespace."""
    pages = ItemPages(kv, key, kind, stored=True)
    if kind == STREAM:
        return [item for page in pages_of(read_stream(), pages._call) for item in page]
    items, cursor = pages._page(None, None)
    while cursor is not None:
        more, cursor = pages._page(cursor, None)
        items += more
    return items


def contents(kv, without=()):
    """Return stored key -> (whether it expires, its value or items). Jobs are by due time, in hours."""
    found = {}
    for prefix in ALL_PREFIXES:
        scan = Scan(wire.SCAN_ENTRIES, prefix, stored=True)
        while not scan.done:
            for page in kv._next_pages(scan):
                for key, value, expiry in zip(page.keys, page.values, page.expiries or [0] * 512, strict=False):
                    if key in without:
                        continue
                    if header := header_of(value):
                        value = stored_items(kv, key, header.kind)
                        assert len(value) == header.length + (header.kind == STREAM)  # its bounds
                        if header.kind == QUEUE:
                            value = [(*job[:3], round(job[3] / HOUR_MS), *job[4:]) for job in value]
                            value.sort(key=lambda job: job[3])
                    found[key] = bool(expiry), value
    return found
