"""Values of subclasses are stored as their base types."""

import collections
import datetime as dt
import decimal
import uuid

import pytest

from zkv.codecs import PickleCodec
from zkv.errors import UsageError
from zkv.values import DEPTH_LIMIT, Typed
from zkv.values.forms import FORMS


class Declining:
    def encode(self, value):
        raise TypeError("not mine")

    def decode(self, data):
        raise AssertionError


class FrozenDict(dict):
    def __hash__(self):
        return 1


def sub(base):
    """Return a subclass whose text forms are wrong, so that a test notices if they are used."""
    return type("Sub", (base,), {"__str__": lambda self: "?", "isoformat": lambda self: "?"})


def reordered():
    value = collections.OrderedDict(a=1, b=2)
    value.move_to_end("a")
    return value


WITH_AND_WITHOUT_CODEC = pytest.mark.parametrize("typed", [Typed(), Typed(Declining())], ids=["plain", "codec"])
ARGUMENTS = [
    (list, ([1, (2,)],)),
    (tuple, ([1, 2],)),
    (set, ([1],)),
    (frozenset, ([1],)),
    (complex, (1, float("nan"))),
    (decimal.Decimal, ("1.50",)),
    (uuid.UUID, ("12345678" * 4,)),
    (dt.date, (2020, 1, 2)),
    (dt.time, (1, 2, 3, 4, dt.UTC)),
    (dt.datetime, (2020, 1, 2, 3, 4, 5, 6, dt.UTC)),
    (dt.timedelta, (1, 2, 3)),
]
PAIRS = [
    (reordered(), {"b": 2, "a": 1}),
    (collections.defaultdict(list, a=[collections.Counter("xx")]), {"a": [{"x": 2}]}),
    *((sub(base)(*arguments), base(*arguments)) for base, arguments in ARGUMENTS),
]


@WITH_AND_WITHOUT_CODEC
@pytest.mark.parametrize(("value", "base"), PAIRS, ids=[type(base).__name__ for _, base in PAIRS])
def test_subclass_is_encoded_exactly_as_its_base_value(typed, value, base):
    assert typed.encode(value) == typed.encode(base)
    assert typed.encode_column([{"in": (value,)}]) == typed.encode_column([{"in": (base,)}])


def test_codec_that_takes_a_subclass_keeps_its_type():
    typed = Typed(PickleCodec())
    assert type(typed.decode(typed.encode(reordered()))) is collections.OrderedDict
    assert type(typed.decode(typed.encode([reordered()]))[0]) is collections.OrderedDict


@WITH_AND_WITHOUT_CODEC
def test_subclass_that_is_cyclic_too_deep_or_holds_a_foreign_value_is_refused(typed):
    cycle, deep = collections.OrderedDict(), 1
    cycle["self"] = [cycle]
    for _ in range(DEPTH_LIMIT + 1):
        deep = collections.OrderedDict(a=deep)
    for value in (cycle, [cycle], deep, collections.OrderedDict(a=object()), sub(list)([memoryview(b"")])):
        with pytest.raises(UsageError):
            typed.encode(value)


@WITH_AND_WITHOUT_CODEC
def test_subclass_that_would_be_an_unhashable_key_is_refused(typed):
    for value in ({FrozenDict(): 1}, {(1, FrozenDict())}, [collections.OrderedDict({FrozenDict(): 1})]):
        with pytest.raises(UsageError):
            typed.encode(value)


def test_hashable_dict_is_accepted_as_a_value():
    assert Typed().encode({"a": FrozenDict(b=1)}) == Typed().encode({"a": {"b": 1}})


def test_subclass_that_differs_from_its_base_value_is_refused():
    datastructures = pytest.importorskip("django.utils.datastructures")
    with pytest.raises(UsageError):
        Typed().encode(datastructures.MultiValueDict({"a": [1, 2]}))  # its items() has only the last values


@pytest.mark.extended
def test_real_and_fake_dates_are_accepted_while_freezegun_is_active():
    freezegun = pytest.importorskip("freezegun")
    real = [dt.datetime(2020, 1, 2, 3), dt.date(2020, 1, 2)]
    expected = Typed().encode(real)
    FORMS.clear()  # as in a process that sees its first date under frozen time
    with freezegun.freeze_time("2020-01-02 03:00"):
        assert Typed().encode(real) == expected
        assert Typed().encode([dt.datetime.now(), dt.date.today()]) == expected
        assert Typed().decode(expected) == real
