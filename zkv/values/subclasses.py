"""The forms of subclasses of containers and standard types, which `zkv.values.bases` turns into records.

These forms apply only to types that have no form in `zkv.values.forms`, and only after the client's codec has rejected
the value. A value that does not equal its base value, such as a pandas Timestamp with nanoseconds, is rejected.

The forms of models and of their field types are here too, so that a program whose codec stores them keeps its encoding.
"""

from __future__ import annotations

import dataclasses
from enum import Enum
from typing import Any, Final

from zkv.errors import UsageError
from zkv.values.attributes import attribute_finder
from zkv.values.bases import COPIES
from zkv.values.forms import FORMS, Form, FormTable, packed_record, subclass_form
from zkv.values.models import field_types, state
from zkv.values.names import stored_name

_WITH_NAN: Final = frozenset(("builtins:complex", "decimal:Decimal"))
"""Types that skip the equality check: their copies are always exact, and a NaN would not equal its copy."""


def _base_form(kind: type) -> Form | None:
    """Return the form of a subclass, or None if it has no supported base."""
    # The base value would lose the names of the fields and members of these.
    if issubclass(kind, Enum) or dataclasses.is_dataclass(kind):
        return None
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):  # a named tuple
        return None
    for base in kind.__mro__[1:]:
        name = stored_name(base)
        if name in COPIES:
            form = FORMS[base]
            if form is not None:
                return subclass_form(kind, base, _form_via_base(base, name, form))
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


def _form_via_base(base: Any, name: str, form: Form) -> Form:
    copy = COPIES[name]

    def pack(value: Any) -> Any:
        try:
            plain = copy(base, value)
            # The second test fails if the methods of a container show other items than it holds.
            is_exact = name in _WITH_NAN or bool(value == plain and base.__eq__(plain, value))
        except (TypeError, ValueError, OverflowError):  # pandas' NaT is a datetime whose year is NaN
            return None
        return form.pack(plain) if is_exact else None

    return form._replace(pack=pack)
