"""Defines what the fixtures contain. Both the writer, running under a release, and the tests import this module.

Stored records name their class by module, so this module and its classes must keep their names. Never change a value
here, because the committed fixtures contain it.
"""

import dataclasses
import datetime
import enum
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np

LONG_S = 1e9
"""The TTL, delay and hide time of everything that must still be in force when a test runs: almost 32 years."""
SHARDS = 8
LONG_JOB = "x" * 1000
"""Too long to be stored in the job's own key."""


class Color(enum.Enum):
    RED = 1


class Permission(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: float


@dataclasses.dataclass
class Order:
    number: int
    items: list


BASIC_VALUES = {
    "str": "grüße ✓",
    "empty": "",
    "bytes": b"\x00\xff",
    b"\xff bytes key": "value",
    "int": -(2**63),
    "unsigned": 2**64 - 1,
    "float": 0.1,
    "infinity": float("-inf"),
    "bool": True,
    "none": None,
    "list": [1, "two", [3.0, None, False]],
    "tuple": (1, ("two", b"three")),
    "dict": {"b": 1, "a": {2: (3,)}},
    "array": np.arange(6, dtype="<i4").reshape(2, 3),
    "scalar": np.float32(1.5),
}
"""The types of every release."""


def extended_values():
    """Return values of the types that af4916d added. The range needs `PickleCodec`."""
    from zkv import Entry, PutResult

    return {
        "set": {1, 2},
        "frozenset": frozenset({3}),
        "namedtuple": Point(1, 2.5),
        "dataclass": Order(7, [Point(0, 0.5), Color.RED]),
        "enum": Color.RED,
        "flag": Permission.READ | Permission.WRITE,
        "bigint": -(2**100),
        "decimal": Decimal("1.10"),
        "complex": 1 + 2j,
        "uuid": UUID(int=0x1234),
        "datetime": datetime.datetime(2026, 10, 25, 2, 30, 0, 1, fold=1),
        "zoned": datetime.datetime(2026, 7, 1, 12, tzinfo=ZoneInfo("Europe/Berlin")),
        "date": datetime.date(2026, 2, 28),
        "time": datetime.time(23, 59, 1, tzinfo=datetime.UTC),
        "timedelta": datetime.timedelta(days=-1, microseconds=5),
        "results": [PutResult(1, "server1"), Entry("key", "value", 2, "server2")],
        "codec": range(1, 10),
    }


EDITED_VALUES = {"overwritten": "second", "counter": 5, "appended": "onetwo", "persisted": 1, "expiring": "later"}
"""The results of the writes in `write_fixtures.store_values`."""
CACHED_ARGUMENTS = (7, "text", {"a": (1, 2.5)})
CACHED_RESULT = {"answer": 49}


# --- what e55a988b added ---------------------------------------------------------------------------------------------

LONG_TEXT = "a" * 1024
SUFFIXES = ("ü", "end")
"""Appended to `LONG_TEXT`, which is long enough for the nodes to log only the suffixes."""
NAMESPACE = "shop"
TUPLE_VALUES = {
    ("events",): "the partition alone",
    ("events", b"\x00\xff"): "bytes",
    ("events", "grüße\x00"): "str",
    ("events", float("-inf")): "infinity",
    ("events", -(2**63)): "lowest",
    ("events", 0.5): "float",
    ("events", 7): Point(1, 2.5),
    ("events", 7, "nested"): None,
    ("events", 2**64 - 1): "highest",
    (b"\xff partition", 1): "other partition",
}
"""In the order of the keys within each partition."""
HASH = {b"\xff": b"\x00", "count": 5, "list": [1, ("two",)], "name": "grüße ✓", -1: None, 2.5: Color.RED}
DEQUE = ["left", 1, b"two", None, {"three": 3.0}]
SORTED_SET = [("lowest", float("-inf")), (b"tie", 1), ("tie", 1), (7, 1), ("float", 2.5), ("large", 2**60 + 1)]
LONG_DEQUE = list(range(4100))
"""Longer than the 4,096 items of one request."""
ACCOUNTS = {"prepared": ("prepared:a", "prepared:b"), "committed": ("committed:a", "committed:b")}
"""The keys of the transactions that are open in a run directory. The two keys of each are in different shards."""


SET = {"text", "", b"\xff\0", -7, 2**63, 1.5}
LONG_FIELD = "f" * 5000
STREAM = [("5-1", {"text": "hello"}), ("6-0", b"\xff"), (f"{2**50}-3", None)]
"""The entries after one with the id 5-0, which is trimmed."""
