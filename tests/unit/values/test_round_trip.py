"""Any value comes back equal and with the same type at every level, or it is refused when it is encoded."""

import collections
import dataclasses
import datetime as dt
import enum
import random
import typing
import uuid
import zoneinfo
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath

import numpy
import pydantic
import pytest

from zkv import UsageError
from zkv.codecs import PickleCodec
from zkv.text.opaque_values import DISPLAY_ENCODING
from zkv.values import Typed

VALUES_PER_SEED = 300


class Color(enum.StrEnum):
    RED = "red"


@dataclasses.dataclass
class Box:
    content: object


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    content: object


class Row(typing.NamedTuple):
    content: object


class Model(pydantic.BaseModel, extra="allow"):
    content: typing.Any = None
    table: dict[typing.Any, typing.Any] = {}
    number: float = 0.0


class Seasons(dt.tzinfo):
    """Like the example in Python's manual, it has an offset even without a date."""

    def utcoffset(self, when):
        return dt.timedelta(hours=2 if when and 3 < when.month < 11 else 1)

    def dst(self, when):
        return None

    def tzname(self, when):
        return "Seasons"


class Declining:
    def encode(self, value):
        raise TypeError("not mine")


ARGUMENTS = {
    str: ("é",),
    bytes: (b"\xff",),
    int: (2**70,),
    float: (1.5,),
    complex: (1, 2),
    Decimal: ("1.50",),
    uuid.UUID: ("12345678" * 4,),
    dt.date: (2020, 1, 2),
    dt.time: (1, 2, 3),
    dt.datetime: (2020, 1, 2, 3, 4, 5, 6, dt.timezone(dt.timedelta(hours=1), "CET")),
    dt.timedelta: (1, 2, 3),
}
CONTAINERS = (list, tuple, set, frozenset, dict, collections.OrderedDict, collections.Counter)
SUB = {base: type(f"Sub{base.__name__}", (base,), {"__module__": __name__}) for base in (*ARGUMENTS, *CONTAINERS)}
globals().update((kind.__name__, kind) for kind in SUB.values())

ZONES = [None, dt.UTC, zoneinfo.ZoneInfo("Europe/Berlin"), dt.timezone(dt.timedelta(hours=-3), "[fold=1]")]
HASHABLE = [
    *(None, True, 0, -(2**63), 2**64, -0.0, "", b"", Color.RED, Fraction(1, 3), PurePosixPath("a")),
    *(numpy.float64(1), numpy.int8(1), numpy.str_("a"), numpy.bytes_(b"a")),
    *(base(*arguments) for base, arguments in ARGUMENTS.items()),
    *(SUB[base](*arguments) for base, arguments in ARGUMENTS.items()),
    *(dt.datetime(2026, 7, 1, tzinfo=zone) for zone in ZONES),
    *(dt.time(1, tzinfo=zone) for zone in ZONES),
]
NEEDS_CODEC = [
    range(3),
    dt.datetime(2026, 1, 1, tzinfo=Seasons()),
    collections.defaultdict(Seasons),
    collections.UserDict(a=1),
]


class Values:
    """Draws values, and records whether any part of them has no built-in encoding."""

    def __init__(self, rng):
        self.rng = rng
        self.needs_codec = False

    def key(self, depth):
        if depth and self.rng.random() < 0.3:
            wrap = self.rng.choice([Frozen, Row, lambda x: (x,), lambda x: SUB[frozenset]([x])])
            return wrap(self.key(depth - 1))
        return self.rng.choice(HASHABLE)

    def value(self, depth):
        chance = self.rng.random()
        if chance < 0.02:
            self.needs_codec = True
            return self.rng.choice(NEEDS_CODEC)
        if chance < 0.06:
            return bytearray(b"ab")
        if chance < 0.25 or not depth:
            return self.key(depth)
        value = self.rng.choice([self.sequence, self.members, self.mapping, self.record, self.scalar])(depth - 1)
        if hasattr(value, "__dict__") and self.rng.random() < 0.3:
            object.__setattr__(value, "note", self.value(depth - 1))
        return value

    def some(self, draw, depth):
        return [draw(depth) for _ in range(self.rng.randrange(3))]

    def scalar(self, depth):
        base = self.rng.choice(list(ARGUMENTS))
        return SUB[base](*ARGUMENTS[base])

    def sequence(self, depth):
        return self.rng.choice([list, tuple, collections.deque, SUB[list], SUB[tuple]])(self.some(self.value, depth))

    def members(self, depth):
        return self.rng.choice([set, frozenset, SUB[set], SUB[frozenset]])(self.some(self.key, depth))

    def mapping(self, depth):
        items = {key: self.value(depth) for key in self.some(self.key, depth)}
        if self.rng.random() < 0.2:
            return collections.defaultdict(self.rng.choice([None, list, int, collections.Counter]), items)
        base = self.rng.choice([dict, collections.OrderedDict, collections.Counter])
        return self.rng.choice([base, SUB[base]])(items)

    def record(self, depth):
        kind = self.rng.choice([Box, Frozen, Row, Model])
        record = kind(content=self.value(depth))
        if kind is Model:
            record.table = self.mapping(depth)
            record.number = self.rng.choice([1.5, 1, SUB[float](2)])
            record.further = self.value(depth)
        return record


def state_of(value):
    """Return all that a program can observe of a value, in a form that == compares exactly."""
    state = [type(value)]
    if isinstance(value, enum.Enum):
        return [*state, value.name]
    if isinstance(value, dict):
        state += [[list(map(state_of, item)) for item in value.items()], getattr(value, "default_factory", None)]
    elif isinstance(value, set | frozenset):
        state.append(sorted((state_of(item) for item in value), key=repr))
    elif isinstance(value, list | tuple | collections.deque):
        state.append(list(map(state_of, value)))
    elif isinstance(value, dt.datetime | dt.time):
        state += [value.isoformat(), type(value.tzinfo), value.tzname()]
    elif isinstance(value, Model):
        state += [state_of(value.model_extra), sorted(value.model_fields_set)]
    elif isinstance(value, Frozen):
        state.append(state_of(value.content))
    elif not isinstance(value, Box):
        state.append(repr(value))
    return [*state, {name: state_of(item) for name, item in getattr(value, "__dict__", {}).items()}]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("codec", [None, Declining()], ids=["no codec", "declining codec"])
def test_value_comes_back_whole_and_only_one_that_needs_a_codec_is_refused(codec, seed):
    typed = Typed(codec)
    rng = random.Random(seed)
    for _ in range(VALUES_PER_SEED):
        values = Values(rng)
        value = values.value(3)
        try:
            stored = typed.encode(value)
        except UsageError:
            assert values.needs_codec, value
            continue
        assert state_of(typed.decode(stored)) == state_of(value)
        DISPLAY_ENCODING.decode(stored)


@pytest.mark.parametrize("value", NEEDS_CODEC, ids=lambda value: type(value).__name__)
def test_codec_gets_what_would_be_refused(value):
    typed = Typed(PickleCodec())
    for outer in (value, [value], Box(value)):
        with pytest.raises(UsageError):
            Typed().encode(outer)
        assert state_of(typed.decode(typed.encode(outer))) == state_of(outer)
