"""Stores and checks the values that release 0.8 added: instances of subclasses, which keep their types.

The fixtures contain these values, and name the classes and their module. Never change, rename or move one.
"""

import datetime
from collections import Counter, OrderedDict, defaultdict
from decimal import Decimal

from tests.compat.attribute_data import with_attributes
from tests.compat.support import WAIT_S
from zkv import StreamId


class Name(str):
    pass


class Cents(int):
    pass


class Price(Decimal):
    pass


class Basket(list):
    pass


class Options(dict):
    pass


VALUES = {
    "counter": Counter(a=2, b=1),
    "ordered": OrderedDict(b=1, a=2),
    "with a factory": defaultdict(list, a=[1]),
    "without a factory": defaultdict(None, a=1),
    "bytearray": bytearray(b"\x00\xff"),
    "stream id": StreamId("5-9"),
    "named offset": datetime.datetime(2027, 1, 9, tzinfo=datetime.timezone(datetime.timedelta(hours=1), "CET")),
    "str": Name("grüße"),
    "int": Cents(-250),
    "decimal": Price("1.10"),
    "list": with_attributes(Basket([Name("lamp"), Counter(a=1)]), owner="ada"),
    "dict": Options({Name("key"): bytearray(b"value")}),
}


def state_of(value):
    """Return the type, the text and the attributes of a value, and those of its items."""
    items = [*value, *value.values()] if isinstance(value, dict) else value if isinstance(value, list) else ()
    return type(value), repr(value), getattr(value, "__dict__", None), list(map(state_of, items))


def store(kv):
    """Store each value as a key of its own, and a few as items of collections."""
    kv.mput(VALUES)
    kv.hash("hash")["counter"] = VALUES["counter"]
    kv.stream("stream").add(VALUES["bytearray"])
    kv.queue("jobs").put(VALUES["list"])


def check(kv):
    """Check what `store` has stored."""
    assert set(kv.keys()) == {*VALUES, "hash", "stream", kv.queue("jobs").key}
    assert {key: state_of(kv.get(key)) for key in VALUES} == {key: state_of(value) for key, value in VALUES.items()}
    assert state_of(kv.hash("hash")["counter"]) == state_of(VALUES["counter"])
    assert [state_of(entry.value) for entry in kv.stream("stream")] == [state_of(VALUES["bytearray"])]
    assert state_of(kv.queue("jobs").take(WAIT_S).value) == state_of(VALUES["list"])
