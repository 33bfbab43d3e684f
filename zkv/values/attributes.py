"""Find and restore an object's *attributes*: what its `__dict__` and its slots hold besides its fields.

A record keeps them in its map `*private`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any, Final

from zkv.values.codes import name_of
from zkv.values.losses import warn_once

PREFIX: Final = "."
"""Distinguishes the stored name of an attribute from the private attributes that a model declares."""
OBJECT: Final = "*object"
"""The name of a further attribute, which holds the whole object as the writer's codec has encoded it."""
UNREADABLE: Final = object()
"""Stands for a stored attribute that this process cannot decode."""
ROW_STATE: Final = "_sa_instance_state"
"""The attribute that ties a row of SQLAlchemy or SQLModel to its session. A reader creates a new one."""

AttributeFinder = Callable[[Any], dict[str, Any]]


def attribute_finder(kind: type, fields: Iterable[str]) -> AttributeFinder | None:
    """Return a function that returns the attributes of an instance, or None if instances have no room for any.

    It omits the result of a `cached_property`, which the reader computes again, and names such as `__orig_class__`.
    """
    members = {name: member for base in reversed(kind.__mro__) for name, member in vars(base).items()}
    omitted = {*fields, *(name for name, member in members.items() if _is_cached_property(member))}

    def is_attribute(name: object) -> bool:
        return name not in omitted and type(name) is str and not name[:2] == name[-2:] == "__"

    slots = {name: member for name, member in members.items() if _is_slot(member) and is_attribute(name)}
    has_dict = bool(kind.__dictoffset__)

    def find(value: Any) -> dict[str, Any]:
        state = value.__dict__ if has_dict else {}
        if not slots and omitted.issuperset(state):
            return {}
        found = {name: item for name, item in list(state.items()) if is_attribute(name)}
        for name, slot in slots.items():
            with suppress(AttributeError):  # the slot is empty
                found[name] = slot.__get__(value)
        return found

    return find if has_dict or slots else None


def new_object(kind: type) -> Any:
    """Return an object without fields, and without calling the `__new__` or `__init__` of its class.

    A row of SQLAlchemy is set up as a new one that belongs to no session. Its fields could not be assigned otherwise.
    """
    blank: Any = object.__new__(kind)
    manager = kind.__dict__.get("_sa_class_manager")
    if manager is not None:
        manager.mapper.registry.configure(cascade=True)  # the first row that a program creates would do this
        manager.setup_instance(blank)
    return blank


def validated_columns(kind: type) -> Collection[str]:
    """Return the columns of a row of SQLAlchemy whose assignment calls a validator, which may change the value."""
    manager = kind.__dict__.get("_sa_class_manager")
    if manager is None:
        return ()
    return [name for name in manager.mapper.validators if name in manager.mapper.columns]


def restore_attributes(record: Any, attributes: dict[str, Any]) -> None:
    """Set the attributes without calling the application's code or hiding a method. Warn of those that remain."""
    kind = type(record)
    lost = []
    for name, value in attributes.items():
        member: Any = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
        has_place = _is_slot(member) or (kind.__dictoffset__ and not hasattr(type(member), "__get__"))
        if name == OBJECT:
            if type(value) is not kind:
                lost.append("that a codec has stored")
        elif value is UNREADABLE or not has_place:
            lost.append(name)
        elif _is_slot(member):
            member.__set__(record, value)
        else:
            vars(record)[name] = value
    if lost:
        warn_once(
            kind,
            "read",
            f"a {name_of(kind)} is read without the attributes {', '.join(lost)}: "
            "read it with the classes and the codec that stored it",
        )


def _is_cached_property(member: object) -> bool:
    """Return whether a member of a class works like `functools.cached_property`, as those of frameworks do."""
    return hasattr(type(member), "__get__") and not (hasattr(type(member), "__set__") or callable(member))


def _is_slot(member: object) -> bool:
    return type(member) is MemberDescriptorType and "__slots__" in vars(member.__objclass__)
