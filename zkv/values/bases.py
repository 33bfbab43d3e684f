"""Store an instance of a subclass, such as a Counter, as a record of its class and its value as the base type.

A class that is written in Python has no state beyond that value and its attributes, so the reader can build an instance
without calling the class's `__new__` or `__init__`. An extension module can add further state. Its subclasses are
therefore refused, unless they are listed here as base types.
"""

from __future__ import annotations

import importlib
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from functools import lru_cache, partial
from types import BuiltinFunctionType
from typing import Any, Final

from zkv.errors import UsageError, ZkvError
from zkv.values.codes import name_of, short
from zkv.values.names import class_of, is_findable, stored_name

BASE: Final = "*base"
FACTORY: Final = "*factory"

_IMMUTABLE_TYPE: Final = 1 << 8
"""The bit of `type.__flags__` that no class written in Python has."""


def _time_fields(value: Any) -> tuple[Any, ...]:
    return value.hour, value.minute, value.second, value.microsecond, value.tzinfo


def _whole(make: Any, value: Any) -> Any:
    return make(value)


COPIES: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "builtins:dict": lambda make, value: make(value.items()),
    "builtins:list": _whole,
    "builtins:tuple": _whole,
    "builtins:set": _whole,
    "builtins:frozenset": _whole,
    "builtins:complex": lambda make, value: make(value.real, value.imag),
    "decimal:Decimal": _whole,
    "uuid:UUID": lambda make, value: make(int=value.int),
    "datetime:date": lambda make, value: make(value.year, value.month, value.day),
    "datetime:time": lambda make, value: make(*_time_fields(value), fold=value.fold),
    "datetime:datetime": lambda make, value: make(
        value.year, value.month, value.day, *_time_fields(value), fold=value.fold
    ),
    "datetime:timedelta": lambda make, value: make(value.days, value.seconds, value.microseconds),
}
"""Stored name of a base type -> function that takes a constructor with that type's parameters, and copies a value."""

_STORED_AS: Final = {
    **{name: name for name in COPIES},
    **{f"builtins:{name}": f"builtins:{name}" for name in ("str", "bytes", "int", "float")},
    "builtins:bytearray": "builtins:bytes",
    "collections:OrderedDict": "builtins:dict",
    "collections:defaultdict": "builtins:dict",
    "numpy:str_": "builtins:str",
    "numpy:bytes_": "builtins:bytes",
}
"""Stored name of each base type that a reader can build -> that of the type of its record's `*base`."""
_FACTORIES: Final = frozenset(
    {f"builtins:{name}" for name in ("list", "dict", "set", "frozenset", "tuple")}
    | {f"builtins:{name}" for name in ("str", "bytes", "int", "float", "bool")}
    | {"collections:Counter", "collections:OrderedDict", "collections:deque", "decimal:Decimal", "datetime:timedelta"}
)
"""The factories that a stored defaultdict may name. Others would let stored data call the application's code."""
_STAND_INS: Final = frozenset(
    [f"freezegun.api:Fake{name}" for name in ("Date", "Datetime")]
    + [f"sqlalchemy.orm.collections:Instrumented{name}" for name in ("List", "Set", "Dict")]
)


def is_stand_in(kind: type) -> bool:
    """Return whether a library substitutes this class for the base type, which is what the program has asked for."""
    return stored_name(kind) in _STAND_INS


def record_fields(value: Any, packed: Any) -> dict[str, Any]:
    """Return the fields of the value's record, given its packed base value. Raise UsageError if it has no record."""
    kind: type = type(value)
    base = _buildable_base(kind)
    if base is None:
        raise _refusal(kind, "an extension module defines its class")
    if not is_findable(kind):
        raise _refusal(kind, "a reader could not find its class by name at the top level of a module")
    if not issubclass(kind, defaultdict) or value.default_factory is None:
        return {BASE: packed}
    factory = value.default_factory
    if not isinstance(factory, type) or stored_name(factory) not in _FACTORIES:
        raise _refusal(kind, f"its factory {short(factory)} is not a standard type such as list or int")
    return {BASE: packed, FACTORY: stored_name(factory)}


def _refusal(kind: type, reason: str) -> UsageError:
    base = next(_STORED_AS[name] for name in map(stored_name, kind.__mro__) if name in _STORED_AS)
    return UsageError(
        f"cannot store a value of type {name_of(kind)}, because {reason}: convert it to a plain "
        f"{base.partition(':')[2]}, or open the client with a codec (see zkv.codecs)"
    )


def instance_from(kind: Any, stored: dict[str, Any]) -> Any:
    """Return the instance whose record has these fields. Raise ZkvError if the class now has another base type."""
    base = _buildable_base(kind)
    value = stored[BASE]
    if base is None or not isinstance(value, class_of(_STORED_AS[stored_name(base)])):
        raise ZkvError(f"cannot decode a {name_of(kind)}: in this program it is not a {name_of(type(value))}")
    instance = COPIES.get(stored_name(base), _whole)(partial(_new, base, kind), value)
    if FACTORY in stored:
        if not issubclass(kind, defaultdict) or stored[FACTORY] not in _FACTORIES:
            raise ZkvError(f"cannot decode a {name_of(kind)} with the factory {short(stored[FACTORY])}")
        module, _, name = stored[FACTORY].partition(":")
        object.__setattr__(instance, "default_factory", getattr(importlib.import_module(module), name))
    return instance


def _new(base: Any, kind: type, *arguments: Any, **keywords: Any) -> Any:
    """Construct a `kind` with the methods of `base` alone."""
    if base.__init__ is object.__init__:
        return base.__new__(kind, *arguments, **keywords)
    instance = base.__new__(kind)
    if base in (OrderedDict, defaultdict):  # one constructor calls an overridden method, and one takes a factory
        for key, item in arguments[0].items():
            base.__setitem__(instance, key, item)
    else:
        base.__init__(instance, *arguments, **keywords)
    return instance


@lru_cache(maxsize=1024)
def _buildable_base(kind: type) -> Any:
    """Return the listed type from which `kind` is derived by classes that are written in Python, or else None."""
    base = next((base for base in kind.__mro__ if stored_name(base) in _STORED_AS), None)
    if base is None:
        return None
    for added in set(kind.__mro__).difference(base.__mro__):
        if added.__flags__ & _IMMUTABLE_TYPE or isinstance(vars(added).get("__new__"), BuiltinFunctionType):
            return None
    return base
