"""Store instances of subclasses of containers and standard types as their base type.

These forms apply only to types that have no form in `zkv.values.forms`, and only after the client's codec has rejected
the value. A value that does not equal its base value, such as a pandas Timestamp with nanoseconds, is rejected.

Subclasses of `str`, `bytes`, `int` and `float` are always stored as their base type. A codec is required for subclasses
of numpy arrays, and for a hashable subclass of `dict`, `list` or `set` that is used in a dict key or a set member.

The forms of models and of their field types are here too, so that a program whose codec stores them keeps its encoding.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

from zkv.errors import UsageError
from zkv.values.attributes import attribute_finder
from zkv.values.forms import FORMS, Form, FormTable, packed_record
from zkv.values.models import field_types, state


def _time_fields(value: Any) -> tuple[Any, ...]:
    return value.hour, value.minute, value.second, value.microsecond, value.tzinfo


_COPIES: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "builtins.dict": lambda base, value: base(value.items()),
    "builtins.list": lambda base, value: base(value),
    "builtins.tuple": lambda base, value: base(value),
    "builtins.set": lambda base, value: base(value),
    "builtins.frozenset": lambda base, value: base(value),
    "builtins.complex": lambda base, value: base(value.real, value.imag),
    "decimal.Decimal": lambda base, value: base(value),
    "uuid.UUID": lambda base, value: base(int=value.int),
    "datetime.date": lambda base, value: base(value.year, value.month, value.day),
    "datetime.time": lambda base, value: base(*_time_fields(value), fold=value.fold),
    "datetime.datetime": lambda base, value: base(
        value.year, value.month, value.day, *_time_fields(value), fold=value.fold
    ),
    "datetime.timedelta": lambda base, value: base(value.days, value.seconds, value.microseconds),
}
"""Name of a base type -> function that takes this type and an instance of a subclass, and returns the base value."""
_WITH_NAN: Final = frozenset(("builtins.complex", "decimal.Decimal"))
"""Types that skip the equality check: their copies are always exact, and a NaN would not equal its copy."""


def _base_form(kind: type) -> Form | None:
    """Return the form that stores values of `kind` as its base type, or None if it has no supported base."""
    # These are stored with their class or not at all: the base value would lose the names of fields and members.
    if issubclass(kind, Enum) or dataclasses.is_dataclass(kind):
        return None
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):  # a named tuple
        return None
    for base in kind.__mro__[1:]:
        name = f"{base.__module__}.{base.__qualname__}"
        if name in _COPIES:
            form = FORMS[base]
            if form is not None:
                return _form_via_base(base, name, form)._replace(attributes=attribute_finder(kind, vars(base)))
    return None


def _pydantic_form(kind: type) -> Form | None:
    """Return the form of a model, or of a field type such as a path, which may also occur outside a model."""
    if state.is_model(kind):
        return Form(
            lambda model: packed_record(*state.record_of(model)),
            lambda model: (state.fields_of(model).values(),),
            attribute_finder(kind, state.field_names(kind)),
        )
    if field_types.field_type_of(kind):
        return Form(_pack_field_type, lambda value: (_pack_field_type(value)[1:],))
    return None


def _pack_field_type(value: Any) -> list[Any]:
    record = field_types.wrapped(value)
    if record.head.startswith("zoneinfo:") and value.key is None:
        raise UsageError("cannot store a ZoneInfo that has no key: create it from the name of its zone")
    return packed_record(record.head, [record.content])


BASE_FORMS: Final = FormTable(lambda kind: _pydantic_form(kind) or _base_form(kind))


def loses_hash(kind: type) -> bool:
    """Return whether values of `kind` can be dict keys or set members although their base values cannot."""
    return issubclass(kind, dict | list | set) and getattr(kind, "__hash__", None) is not None


def _form_via_base(base: type, name: str, form: Form) -> Form:
    copy = _COPIES[name]
    columns = form.columns

    def pack(value: Any) -> Any:
        try:
            plain = copy(base, value)
            is_exact = name in _WITH_NAN or bool(value == plain)
        except (TypeError, ValueError, OverflowError):  # pandas' NaT is a datetime whose year is NaN
            return None
        return form.pack(plain) if is_exact else None

    return Form(pack, columns)
