"""Encode instances of an application's own classes: Enum members, named tuples and dataclasses.

A value is stored as the name of its class, followed by the member's name or by the names and values of the fields. The
reader must have imported the class. A name can resolve only to an Enum, a named tuple, a dataclass or one of the types
of `zkv.values.models` and `zkv.values.bases`. The object is created without calling `__new__`, `__init__` or
`__post_init__`. If the class has gained a field, its `default_factory` is called.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Sequence
from enum import Enum, Flag
from typing import Any, NamedTuple

from zkv.errors import UsageError, ZkvError
from zkv.values.attributes import (
    OBJECT,
    PREFIX,
    AttributeFinder,
    attribute_finder,
    fields_with_setters,
    new_object,
    restore_attributes,
    undo_conversion,
    validated_columns,
)
from zkv.values.bases import BASE, FACTORY, instance_from
from zkv.values.codes import short
from zkv.values.evolution import check_change, check_renaming
from zkv.values.models import state
from zkv.values.models.field_types import field_type_of, standard_type
from zkv.values.names import class_of, display_name, is_findable, stored_name
from zkv.values.unknown import keep_unknown, removed_fields


class RecordLayout(NamedTuple):
    """Describes how to encode the instances of one named tuple or dataclass."""

    head: str
    """`MODULE:CLASS FIELD FIELD …`"""
    values: Callable[[Any], Sequence[Any]]
    """Returns the values of an instance's fields, in order."""
    attributes: AttributeFinder


def record_of(kind: type) -> RecordLayout | None:
    """Return the `RecordLayout` of a named tuple or dataclass.

    Return None for other classes and for those a reader cannot find.
    """
    fields = _fields_of(kind)
    if fields is None or not is_findable(kind):
        return None
    head = " ".join((stored_name(kind), *fields))
    if issubclass(kind, tuple):
        return RecordLayout(head, _items_of, attribute_finder(kind, fields))

    def values(value: Any) -> Sequence[Any]:
        try:
            return [getattr(value, name) for name in fields]
        except AttributeError as error:
            raise UsageError(
                f"cannot store a {display_name(stored_name(kind))} with a missing field: {error}"
            ) from None

    return RecordLayout(head, values, attribute_finder(kind, fields))


def _items_of(value: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the items of a named tuple, whose class may iterate over something else, such as names and values."""
    return tuple(tuple.__iter__(value))


def record_from(head: str, values: Sequence[Any]) -> Any:
    """Return an instance of the class that `head` names.

    Raise ZkvError if no class has that name, or if the values do not fit it.
    """
    name, *fields = head.split(" ")
    kind = standard_type(name) or class_of(name)
    known = _fields_of(kind)
    if known == tuple(fields) and len(fields) == len(values):
        return _instance(kind, fields, values)
    stored = dict(zip(fields, values, strict=True))
    attributes = _take_attributes(kind, stored) if state.PRIVATE in stored else {}
    if BASE in stored:
        record = instance_from(kind, stored)
        rest = _without(stored, (BASE, FACTORY))
    elif known is None:
        record, rest = _other_record_from(kind, name, stored)
    else:
        record = _instance(kind, known, _adapted(kind, known, stored), attributes.get(OBJECT))
        rest = _without(stored, known)
    unplaced = restore_attributes(record, attributes)
    if unplaced:
        rest[state.PRIVATE] = rest.get(state.PRIVATE, {}) | unplaced
    unknown = _unknown_part(kind, rest) if rest else None
    if unknown:
        keep_unknown(record, unknown)
    return record


def _without(stored: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in stored.items() if name not in names}


def _unknown_part(kind: type, rest: dict[str, Any]) -> dict[str, Any]:
    """Return what must be stored again of the part of a record that the class has not read."""
    removed = {prefix + name for name in removed_fields(kind) for prefix in ("", PREFIX)}
    fields = _without(rest, {*removed, *state.SPECIAL_FIELDS})
    private = _without(rest.get(state.PRIVATE, {}), {*removed, state.UNCHECKED})
    # The marks that keep a newer model from validating a field stay with that field.
    unchecked = [name for name in rest.get(state.PRIVATE, {}).get(state.UNCHECKED, ()) if name in fields]
    if unchecked:
        private[state.UNCHECKED] = unchecked
    special = {
        state.UNSET: [name for name in rest.get(state.UNSET, ()) if name in fields],
        state.EXTRA: _without(rest.get(state.EXTRA, {}), removed),
        state.PRIVATE: private,
    }
    return fields | {name: part for name, part in special.items() if part}


def _take_attributes(kind: type, stored: dict[str, Any]) -> dict[str, Any]:
    """Remove the attributes from a record and return them. Those that have become fields are added to `stored`."""
    private = stored[state.PRIVATE]
    attributes = {name.removeprefix(PREFIX): private[name] for name in private if name.startswith(PREFIX)}
    stored[state.PRIVATE] = {name: item for name, item in private.items() if not name.startswith(PREFIX)}
    for name in state.field_names(kind) if state.is_model(kind) else _fields_of(kind) or ():
        if name in attributes:
            stored.setdefault(name, attributes.pop(name))
    return attributes


def _instance(kind: Any, known: Sequence[str], values: Sequence[Any], from_codec: Any = None) -> Any:
    """Return a named tuple or dataclass with these fields. Its other state is that of `from_codec`, if that fits."""
    fits = type(from_codec) is kind
    if issubclass(kind, tuple):
        items = tuple.__new__(kind, values)
        if fits and kind.__dictoffset__:
            vars(items).update(vars(from_codec))
        return items
    record = from_codec if fits else new_object(kind)
    validated = validated_columns(kind)
    for field, value in zip(known, values, strict=True):
        if field in validated:
            vars(record)[field] = value  # a validator that hashes a password, for example, must not run twice
        else:
            object.__setattr__(record, field, value)  # also works for a frozen dataclass
    for field in fields_with_setters(kind):
        undo_conversion(record, field, values[known.index(field)])
    return record


def lacks_field(name: str, field: str) -> bool:
    """Return whether this program has the class called `name`, and can read it without the stored `field`."""
    try:
        kind = class_of(name)
    except ZkvError:
        return False
    known = state.names_read_by(kind) if state.is_model(kind) else _fields_of(kind)
    return known is not None and field not in (*known, *state.SPECIAL_FIELDS)


def _other_record_from(kind: type, name: str, stored: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return a model or a field type, and the part of the record that its class has not read."""
    if state.is_model(kind):
        return state.model_from(kind, stored)
    field_type = field_type_of(kind)
    if field_type is not None and field_type.field in stored:
        return field_type.restore(kind, stored[field_type.field]), {}
    raise ZkvError(
        f"cannot decode a {display_name(name)}: in this program it is not a named tuple, dataclass or pydantic model"
    )


def _adapted(kind: type, known: Sequence[str], stored: dict[str, Any]) -> list[Any]:
    """Return the values of the `known` fields, given those that another version of the class has stored."""
    values: dict[str, Any] = {}
    factories = {name: _default_factory(kind, name, values) for name in known if name not in stored}
    check_change(kind, stored, known, [name for name, factory in factories.items() if factory is None])
    check_renaming(kind, stored.keys() - {*known, *state.SPECIAL_FIELDS}, factories)
    for name in known:
        factory = factories.get(name)
        values[name] = stored[name] if factory is None else factory()
    return list(values.values())


def _default_factory(kind: Any, name: str, earlier: dict[str, Any]) -> Callable[[], Any] | None:
    """Return a function that returns the default of a field, or None if the field has no default."""
    if issubclass(kind, tuple):
        defaults = getattr(kind, "_field_defaults", {})
        return (lambda: defaults[name]) if name in defaults else None
    field = getattr(kind, "__pydantic_fields__", {}).get(name)
    if field:  # the dataclass's own default may be a `Field(…)`
        return None if field.is_required() else lambda: state.default_of(field, earlier)
    field = kind.__dataclass_fields__[name]
    if field.default is not dataclasses.MISSING:
        return lambda: field.default
    return None if field.default_factory is dataclasses.MISSING else field.default_factory


def member_to_text(member: Enum) -> str:
    """Return `MODULE:CLASS MEMBER`. A combination of flags has no name and is written as its number."""
    kind = type(member)
    name = member.name if member.name in kind.__members__ else member.value
    return f"{stored_name(kind)} {name}"


def checked_member(member: Enum, packed: Any) -> Any:
    """Return `packed`. Raise UsageError if a reader would not find the member, because `_missing_` has created it."""
    kind = type(member)
    if isinstance(member, Flag) or kind._member_map_.get(member._name_) is member:
        return packed
    raise UsageError(f"cannot store {short(member)}, because its class does not define that member: store its value")


def member_from(text: str) -> Any:
    """Decode the result of `member_to_text`. Raise ZkvError if the class or the member does not exist."""
    name, _, member = text.partition(" ")
    kind = class_of(name)
    if issubclass(kind, Enum):
        if member in kind.__members__:
            return kind.__members__[member]
        if issubclass(kind, Flag) and member.isdecimal():
            return kind(int(member))
    raise ZkvError(f"cannot decode an Enum value: in this program, {display_name(name)} has no member {member}")


def _fields_of(kind: type) -> tuple[str, ...] | None:
    """Return the field names of a named tuple or dataclass, or None for any other class."""
    if issubclass(kind, tuple):
        fields = getattr(kind, "_fields", None)
        return fields if type(fields) is tuple and set(map(type, fields)) <= {str} else None
    # A class with its own `__new__`, such as a subclass of dict or Exception, cannot be created by `object.__new__`.
    if dataclasses.is_dataclass(kind) and kind.__new__ is object.__new__:
        return tuple(field.name for field in dataclasses.fields(kind))
    return None
