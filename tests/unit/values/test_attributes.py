"""An object comes back with the state beyond its fields, or zkv warns."""

import threading
from collections import namedtuple
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Generic, TypeVar

import pytest
from pydantic import BaseModel

from zkv.codecs import PickleCodec
from zkv.text.opaque_values import DISPLAY_ENCODING
from zkv.values import TYPED, Typed, losses, whole
from zkv.values.stripping import without_attributes

T = TypeVar("T")
PICKLING = Typed(PickleCodec())


@dataclass
class Item(Generic[T]):
    content: T = 1

    @cached_property
    def size(self):
        return 1


class Slots:
    __slots__ = ("empty", "note")


@dataclass(frozen=True, slots=True)
class Frozen(Slots):
    content: int = 1


class Row(namedtuple("Row", "content", defaults=[1])):
    pass


class Model(BaseModel, extra="allow"):
    content: int = 1
    _seen: int = 2


class Discreet(Item):
    def __getstate__(self):
        return vars(self) | {"note": "withheld"}


@pytest.fixture(autouse=True)
def no_unexpected_warning(caplog):
    losses._REPORTED.clear()
    yield
    assert not caplog.get_records("call")


def having(value, **attributes):
    for name, attribute in attributes.items():
        object.__setattr__(value, name, attribute)
    return value


def read_back(value, typed=TYPED):
    return typed.decode(typed.encode(value))


@pytest.mark.parametrize("typed", [TYPED, PICKLING])
@pytest.mark.parametrize("kind", [Item, Frozen, Row, Model])
def test_attributes_come_back_and_are_not_displayed(kind, typed):
    value = having(kind(), note=[having(Item(), home=Path("sesame"))])
    for read in read_back([value, value], typed):
        assert (read, read.note[0].home) == (value, Path("sesame"))
    assert DISPLAY_ENCODING.decode(TYPED.encode(value)) == {"content": 1}


def test_cached_property_and_type_arguments_do_not_change_the_bytes():
    used = Item[int]()
    assert used.size == 1
    assert TYPED.encode(used) == TYPED.encode(Item())


@pytest.mark.parametrize("typed", [TYPED, PICKLING])
@pytest.mark.parametrize("kind", [Item, Row, Model])
def test_unsupported_attribute_is_omitted_with_one_warning(kind, typed):
    value = having(kind(), note=2, guard=threading.Lock())
    with pytest.warns(RuntimeWarning, match="attributes guard,") as caught:
        assert read_back(value, typed).note == read_back(value, typed).note == 2
    assert len(caught) == 1


def test_warning_is_logged_if_warnings_are_errors(caplog):
    assert read_back(having(Item(), note=object())) == Item()
    assert len(caplog.records) == 1
    caplog.clear()


@pytest.mark.parametrize("kind", [Item, Row])
@pytest.mark.parametrize("other", [TYPED, Typed(SimpleNamespace(decode=repr))])
def test_codec_keeps_the_object_and_other_readers_get_its_fields(kind, other):
    stored = PICKLING.encode(having(kind(), note=range(3)))
    assert PICKLING.decode(stored).note == range(3)
    with pytest.warns(RuntimeWarning, match="codec"):
        assert other.decode(stored) == kind()


def test_state_that_a_class_withholds_is_not_stored():
    value = having(Discreet(), note="sesame")
    assert read_back(value, PICKLING).note == "withheld"
    with pytest.warns(RuntimeWarning, match="note"):
        assert b"sesame" not in TYPED.encode(value).data + PICKLING.encode(value).data


@pytest.mark.parametrize("typed", [TYPED, PICKLING])
def test_references_to_a_parent_are_omitted(typed):
    root = Item([])
    root.content += [having(Item(), parent=root, note=2) for _ in range(1000)]
    with pytest.warns(RuntimeWarning, match="parent"):
        assert vars(read_back(root, typed).content[-1]) == {"content": 1, "note": 2}


@pytest.mark.parametrize("step", [1, -1])
def test_long_chain_is_omitted(step):
    chain = [Item()]
    for _ in range(1000):
        chain.append(having(Item(), previous=chain[-1]))
    with pytest.warns(RuntimeWarning, match="chain"):
        assert read_back(chain[::step]) == chain


@pytest.mark.parametrize(("field_bytes", "note_bytes", "copies"), [(0, 2000, 1), (600, 600, 1), (0, 600, 5)])
def test_attributes_do_not_make_a_value_too_large(monkeypatch, field_bytes, note_bytes, copies):
    monkeypatch.setattr(whole, "LIMIT_BYTES", 1000)
    with pytest.warns(RuntimeWarning, match="large"):
        stored = TYPED.encode([having(Item(bytes(field_bytes)), note=bytes(note_bytes))] * copies)
    assert stored == TYPED.encode([Item(bytes(field_bytes))] * copies)


@dataclass(init=False)
class Expiring:
    """Its field can be read only so many times, like one that another thread is changing."""

    content: int
    reads_left = 0

    def __getattr__(self, name):
        if name != "content":
            raise AttributeError(name)
        Expiring.reads_left -= 1
        if Expiring.reads_left < 0:
            raise RuntimeError("the content has changed")
        return 1


@pytest.mark.parametrize("reads", range(3))
def test_attribute_that_fails_during_or_after_its_trial_is_omitted(reads, monkeypatch):
    monkeypatch.setattr(Expiring, "reads_left", reads)
    with pytest.warns(RuntimeWarning, match="without the attributes note"):
        assert TYPED.encode(having(Item(), note=Expiring())) == TYPED.encode(Item())


@pytest.mark.parametrize(
    ("kind", "typed"), [(Item, TYPED), (Frozen, TYPED), (Row, TYPED), (Model, TYPED), (Item, PICKLING)]
)
def test_removing_attributes_gives_the_encoding_of_the_fields(kind, typed):
    def nested(make):
        return {"list": [make(), 1.0, None], (1, b"key"): (Item(make()), {"*private": {".note": 1}})}

    extra = {"pages": range(3)} if typed is PICKLING else {}
    stored = typed.encode(nested(lambda: having(kind(), note=having(Item(), inner=1), **extra)))
    with pytest.warns(RuntimeWarning, match="without the attributes note"):
        assert without_attributes(stored) == typed.encode(nested(kind))


@pytest.mark.parametrize("base", [str, int, dict, list, tuple])
def test_subclass_with_attributes_is_stored_as_its_base_with_a_warning(base):
    kind = type("Sub", (base,), {})
    assert read_back(kind()) == base()
    with pytest.warns(RuntimeWarning, match="note"):
        assert read_back(having(kind(), note=2)) == base()


class Key(Item):
    def __hash__(self):
        return vars(self).setdefault("note", 2**40)


class Lazy(dict):
    def items(self):
        raise RuntimeError("not loaded")

    __iter__ = keys = items


@pytest.mark.parametrize("value", [having(Key(), note=2**40), having(Item(), note=Lazy(a=1))], ids=["hash", "lazy"])
def test_memoised_hash_and_attribute_that_raises_are_omitted(value):
    with pytest.warns(RuntimeWarning, match="note"):
        assert not hasattr(read_back(value), "note")
