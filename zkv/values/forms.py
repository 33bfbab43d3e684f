"""Pack and unpack the types that MessagePack lacks. Packing looks up a `Form` by type; unpacking looks up a code.

Types that are encoded as text use ASCII and Python's own notation, which other languages can also parse.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from enum import Enum
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgpack import ExtType, Timestamp

from zkv.values import bases, classes, codes
from zkv.values.arrays import array_to_wire, is_numpy
from zkv.values.attributes import AttributeFinder, attribute_finder
from zkv.values.models.field_types import Wrapped
from zkv.values.names import is_findable, stored_name
from zkv.values.zones import decode_zoned, encode_zoned, with_zone

INT_LOW: Final = -(2**63)
INT_HIGH: Final = 2**64 - 1
"""The range of MessagePack's integers."""


def _integer(value: int) -> Any:
    whole = int.__int__(value)
    return whole if INT_LOW <= whole <= INT_HIGH else ExtType(_BIG.code, _BIG.encode(whole))


_PLAIN: Final[dict[type, Callable[[Any], Any]]] = {
    str: str.__str__,
    bytes: lambda value: b"".join((value, b"")),
    bytearray: bytes,
    int: _integer,
    float: float.__float__,
}
"""Functions that convert an instance of a subclass to the base type, ignoring overrides, and a bytearray to bytes."""


def plain(text: str | bytes) -> str | bytes:
    """Return `text` as an exact str or bytes, not a subclass."""
    kind = str if isinstance(text, str) else bytes
    return text if type(text) is kind else _PLAIN[kind](text)


class Form(NamedTuple):
    """Describes how to pack the values of one type."""

    pack: Callable[[Any], Any]
    """Returns what MessagePack should pack in place of a value, or None if this value cannot be stored."""
    columns: Callable[[Any], Iterable[Iterable[Any]]] | None = None
    """Returns the groups of items in a container, which are packed too. None if the type is not a container."""
    attributes: AttributeFinder | None = None
    """Returns the state of a value that `pack` omits. None if the type has no such state."""
    exact: Callable[[Any, Any], Any] | None = None
    """Takes a value and the result of `pack`, and adds the class or the time zone, or raises UsageError. None if `pack`
    loses neither."""


def _marked(code: int) -> Form:
    marker = ExtType(code, b"")
    return Form(lambda value: [marker, *value], lambda value: (value,))


def _packed_member(member: Enum) -> ExtType:
    return ExtType(codes.CODE_MEMBER, classes.member_to_text(member).encode())


def packed_record(head: str, values: Iterable[Any]) -> list[Any]:
    """Return what to pack for a record whose head depends on the value."""
    return [ExtType(codes.CODE_RECORD, head.encode()), *values]


def subclass_form(kind: type, base: type, form: Form) -> Form:
    """Return the form of a subclass, given one that packs its instances as `base`."""
    if bases.is_stand_in(kind):
        return form

    def exact(value: Any, packed: Any) -> Any:
        fields = bases.record_fields(value, packed if form.exact is None else form.exact(value, packed))
        return packed_record(" ".join((stored_name(kind), *fields)), fields.values())

    return form._replace(attributes=attribute_finder(kind, getattr(base, "__slots__", ())), exact=exact)


_CONTAINERS: Final[dict[type, Form]] = {
    list: Form(lambda value: value, lambda value: (value,)),
    dict: Form(lambda value: value, lambda value: (value, value.values())),
    tuple: _marked(codes.CODE_TUPLE),
    set: _marked(codes.CODE_SET),
    frozenset: _marked(codes.CODE_FROZENSET),
    Wrapped: Form(lambda value: packed_record(value.head, [value.content]), lambda value: ([value.content],)),
}


class _Atom(NamedTuple):
    """The encoding of a standard Python type that is not a container."""

    code: int
    module: str
    name: str
    encode: Callable[[Any], bytes]
    decode: Callable[[Any, bytes], Any]
    """Takes the type, which is imported on demand, and the bytes, and returns the value."""
    exact: Callable[[Any, Any], Any] | None = None


def _text(value: Any) -> bytes:
    return str(value).encode()


def _parsed(kind: Any, data: bytes) -> Any:
    return kind(data.decode())


def _microseconds(value: Any) -> bytes:
    return b"%d" % ((value.days * 86400 + value.seconds) * 1_000_000 + value.microseconds)


_BIG: Final = _Atom(codes.CODE_INT, "builtins", "int", b"%x".__mod__, lambda kind, data: kind(data, 16))
ATOMS: Final = (
    _BIG,
    _Atom(codes.CODE_DECIMAL, "decimal", "Decimal", _text, _parsed),
    _Atom(codes.CODE_COMPLEX, "builtins", "complex", _text, _parsed),
    _Atom(codes.CODE_UUID, "uuid", "UUID", attrgetter("bytes"), lambda kind, data: kind(bytes=data)),
    _Atom(codes.CODE_DATETIME, "datetime", "datetime", encode_zoned, decode_zoned, with_zone),
    _Atom(codes.CODE_DATE, "datetime", "date", _text, lambda kind, data: kind.fromisoformat(data.decode())),
    _Atom(codes.CODE_TIME, "datetime", "time", encode_zoned, decode_zoned, with_zone),
    _Atom(
        codes.CODE_TIMEDELTA, "datetime", "timedelta", _microseconds, lambda kind, data: kind(microseconds=int(data))
    ),
)
_BY_NAME: Final = {(atom.module, atom.name): atom for atom in ATOMS}
_BY_CODE: Final = {atom.code: atom for atom in ATOMS}


NATIVE: Final = frozenset({ExtType, Timestamp, memoryview})
"""Types that MessagePack would pack natively inside a value, but that would be decoded as a different type."""


class FormTable(dict[type, Form | None]):
    """A cache that maps each type to its `Form`, or to None if its values cannot be stored."""

    def __init__(self, find: Callable[[type], Form | None]) -> None:
        super().__init__()
        self._find = find

    def __missing__(self, kind: type) -> Form | None:
        if len(self) >= TYPES_LIMIT:
            self.clear()  # bound the cache in a program that keeps creating classes
        form = self[kind] = self._find(kind)
        return form


TYPES_LIMIT: Final = 1024


def _form_of(kind: type) -> Form | None:
    if kind in _CONTAINERS:
        return _CONTAINERS[kind]
    if kind in NATIVE:
        return None
    if is_numpy(kind):
        return Form(array_to_wire)
    if issubclass(kind, Enum):
        return Form(_packed_member, exact=classes.checked_member) if is_findable(kind) else None
    for base, make in _PLAIN.items():
        if issubclass(kind, base):
            is_native = kind is base and base is not bytearray
            return Form(make) if is_native else subclass_form(kind, base, Form(make))
    atom = _BY_NAME.get((kind.__module__, kind.__qualname__))
    # While freezegun is active, the module has a subclass under the type's name.
    if atom is not None and kind in getattr(getattr(sys.modules.get(atom.module), atom.name, None), "__mro__", ()):
        code = atom.code
        out = atom.encode
        return Form(lambda value: ExtType(code, out(value)), exact=atom.exact)
    record = classes.record_of(kind)
    if record is None:
        return None
    marker = ExtType(codes.CODE_RECORD, record.head.encode())
    values = record.values
    return Form(lambda value: [marker, *values(value)], lambda value: (values(value),), record.attributes)


FORMS: Final = FormTable(_form_of)


def atom_from(code: int, data: bytes) -> Any:
    """Decode an `_Atom` value. Raise KeyError for an unknown code; invalid data raises the type's own exception."""
    import importlib

    atom = _BY_CODE[code]
    return atom.decode(getattr(importlib.import_module(atom.module), atom.name), data)
