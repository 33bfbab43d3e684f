"""Stores and checks the values that release 0.6 added: objects with attributes that are not fields."""

from dataclasses import dataclass
from typing import NamedTuple

from pydantic import BaseModel

from tests.compat.support import WAIT_S


# The fixtures name these classes and their module, so they must not be renamed or moved.
@dataclass
class Report:
    title: str


@dataclass
class Slotted:
    __slots__ = ("title", "words")
    title: str


class Point(NamedTuple):
    x: int


class LabelledPoint(Point):
    pass


class Customer(BaseModel):
    name: str


def with_attributes(value, **attributes):
    for name, attribute in attributes.items():
        object.__setattr__(value, name, attribute)
    return value


REPORT = with_attributes(Report("sales"), rendered="é" * 10, _pages=(1, 2.0))
OBJECTS = {
    "dataclass": REPORT,
    "slots": with_attributes(Slotted("costs"), words={"costs"}),
    "named tuple": with_attributes(LabelledPoint(1), label=b"\xff"),
    "model": with_attributes(Customer(name="Ada"), greeting="Dear Ada"),
    "chain": with_attributes(Report("summary"), source=REPORT),
    "stored by the codec": with_attributes(Report("index"), pages=range(3)),
}


def state_of(value):
    """Return the type, the fields and the attributes of an object, and those of the reports among its attributes."""
    names = getattr(value, "__dict__", None) or Slotted.__slots__
    members = {name: getattr(value, name) for name in names}
    states = {name: state_of(item) if type(item) is Report else repr(item) for name, item in members.items()}
    return type(value), repr(value), states


def store(kv):
    """Store everything. The client needs a `PickleCodec`."""
    kv.mput(OBJECTS)
    kv.hash("hash")["report"] = REPORT
    kv.stream("stream").add(REPORT)
    kv.queue("jobs").put(REPORT)


def check(kv):
    """Check what `store` has stored."""
    assert {key for key in kv.keys() if not key.startswith("zkv:")} == {*OBJECTS, "hash", "stream"}  # noqa: SIM118
    assert list(map(state_of, kv.mget(list(OBJECTS)))) == list(map(state_of, OBJECTS.values()))
    (entry,) = kv.stream("stream")
    for report in (kv.hash("hash")["report"], entry.value, kv.queue("jobs").take(WAIT_S).value):
        assert state_of(report) == state_of(REPORT)
