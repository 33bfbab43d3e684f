"""Convert a pydantic model to the fields of a record, and back (see docs/internals/formats.md).

The record holds the state that pydantic gives to pickle. `model_dump` is unsuitable, because it is meant for output: it
masks secrets, omits excluded fields, and forgets the classes of nested models.
"""

from __future__ import annotations

import re
import sys
from collections import deque
from collections.abc import Callable, Collection
from contextvars import ContextVar, copy_context
from enum import Enum
from operator import is_
from typing import Any, Final

from zkv.errors import UsageError, ZkvError
from zkv.values.attributes import ROW_STATE, new_object
from zkv.values.codes import name_of
from zkv.values.evolution import check_change, check_renaming
from zkv.values.models.field_types import wrapped
from zkv.values.models.validation import validators_of
from zkv.values.names import SCRIPT, is_findable, stored_name
from zkv.values.unknown import Unreadable

UNSET: Final = "*unset"
EXTRA: Final = "*extra"
PRIVATE: Final = "*private"
ARGUMENTS: Final = "*arguments"
SPECIAL_FIELDS: Final = (UNSET, EXTRA, PRIVATE, ARGUMENTS)
UNCHECKED: Final = "*unchecked"
"""The entry of `*private` that lists the fields which a reader must not validate."""

_KEEPS_INVALID: Final = ContextVar("keeps_invalid", default=False)


class IncompleteModel(UsageError):
    """A model lacks a field, as one from `model_construct` may."""


def encode_as_computed(encode: Callable[[Any], Any], value: Any) -> Any:
    """Return `encode(value)`, but accept the fields of models that validation would reject."""
    context = copy_context()
    context.run(_KEEPS_INVALID.set, True)
    return context.run(encode, value)


def is_model(kind: Any) -> bool:
    """Return whether `kind` is a pydantic 2 model whose class and fields a record can name."""
    if _base_model() not in kind.__mro__[1:] or not hasattr(kind, "__pydantic_generic_metadata__"):
        return False
    if not is_findable(_origin(kind)):
        return False
    return not any(" " in name or name in SPECIAL_FIELDS for name in kind.model_fields)


def field_names(kind: Any) -> list[str]:
    """Return the names of the fields that a model class declares."""
    return list(kind.model_fields)


def fields_of(model: Any) -> dict[str, Any]:
    """Return the fields of the model's record. Raise UsageError if the model lacks one."""
    kind = type(model)
    state = _base_model().__getstate__(model)
    try:
        fields = {name: state["__dict__"][name] for name in kind.model_fields}
    except KeyError as error:
        advice = "; call session.refresh(row) after a commit" if ROW_STATE in state["__dict__"] else ""
        raise IncompleteModel(f"cannot store a {name_of(kind)} with a missing field: {error}{advice}") from None
    special = {
        UNSET: [name for name in fields if name not in state["__pydantic_fields_set__"]],
        EXTRA: state["__pydantic_extra__"],
        PRIVATE: state["__pydantic_private__"],
        ARGUMENTS: _arguments(kind),
    }
    fields.update((name, value) for name, value in special.items() if value)
    return {name: wrapped(value) for name, value in fields.items()}


def record_of(model: Any) -> tuple[str, list[Any]]:
    """Return the head and the values of the model's record. Raise UsageError if a reader would reject it."""
    kind: type = type(model)
    fields = fields_of(model)
    unset = fields.get(UNSET, ())
    state = vars(model)
    try:
        valid = _validated(kind, state, unset)
        # A reader must not convert a field that holds another type than its annotation, such as a Counter for a dict.
        unchecked = [
            name for name, value in valid.items() if value is not state[name] and not _is_same(value, state[name])
        ]
    except ValueError as error:
        if not _KEEPS_INVALID.get():
            raise UsageError(f"cannot store a {name_of(kind)}: {error}") from None
        unchecked = [name for name in validators_of(kind) if not _is_valid(model, name, unset)]
    if unchecked:
        fields[PRIVATE] = fields.get(PRIVATE, {}) | {UNCHECKED: unchecked}
    return " ".join((stored_name(_origin(kind)), *fields)), list(fields.values())


def _is_valid(model: Any, name: str, unset: Any) -> bool:
    """Return whether a reader's validation leaves the field as it is."""
    value = vars(model)[name]
    try:
        return _is_same(_validated(type(model), {name: value}, unset)[name], value)
    except ValueError:
        return False


def _is_same(valid: Any, value: Any) -> bool:
    """Return whether validation has changed neither a value nor a type, at any level."""
    if valid is value:
        return True
    if type(valid) is not type(value):
        return False
    if isinstance(value, (list, tuple, deque)):
        return _are_same(valid, value)
    if isinstance(value, dict):
        if getattr(valid, "default_factory", None) is not getattr(value, "default_factory", None):
            return False
        return _are_same(valid, value) and _are_same(valid.values(), value.values())
    if isinstance(value, set | frozenset):
        originals = {item: item for item in value}
        return valid == value and all(_is_same(item, originals[item]) for item in valid)
    return bool(valid == value)


def _are_same(valid: Collection[Any], items: Collection[Any]) -> bool:
    if len(valid) != len(items):
        return False
    return all(map(is_, valid, items)) or all(map(_is_same, valid, items))  # the first loop runs in C


def model_from(kind: Any, stored: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return the model, and the part of the record that its class lacks. Raise ZkvError if the fields do not fit."""
    unset = stored.pop(UNSET, ())
    extra = stored.pop(EXTRA, {})
    private = stored.pop(PRIVATE, {})
    arguments = stored.pop(ARGUMENTS, None)
    if arguments:
        kind = next((known for known in kind.__subclasses__() if _arguments(known) == arguments), kind)
    validators_of(kind)  # completes the fields of a class with forward references
    rest: dict[str, Any] = {}
    if stored.keys() != kind.model_fields.keys():
        stored, rest, extra = _matched(kind, stored, extra)
    try:
        values = _with_defaults(kind, _validated(kind, stored, unset, private.get(UNCHECKED, ())))
    except ValueError as error:
        raise ZkvError(f"cannot decode a {name_of(kind)}: {error}; read it with the class that stored it") from None
    if kind.model_config.get("extra") == "allow":
        extra |= {name: rest.pop(name) for name in list(rest) if rest[name] is not Unreadable.FIELD}
    else:
        if extra:
            rest[EXTRA] = extra
        extra = None
    if rest or private:
        rest[UNSET] = unset
        rest[PRIVATE] = {name: item for name, item in private.items() if name not in kind.__private_attributes__}
    model = new_object(kind)
    state = {
        "__dict__": values | vars(model),
        "__pydantic_fields_set__": {*stored, *(extra or ())}.difference(unset),
        "__pydantic_extra__": extra,
        "__pydantic_private__": _private_attributes(kind, private, values),
    }
    for name, part in state.items():
        # A RootModel has None as a class attribute, and setting that would add it to the fields.
        if part is not None or getattr(kind, name) is not None:
            object.__setattr__(model, name, part)
    return model, rest


def default_of(field: Any, earlier: dict[str, Any]) -> Any:
    """Return the default of a pydantic field or private attribute, whose factory may take the `earlier` fields."""
    if field.default_factory is None:
        return field.get_default()
    takes_data = getattr(field, "default_factory_takes_validated_data", False)
    return field.default_factory(earlier) if takes_data else field.default_factory()


def names_read_by(kind: Any) -> set[str]:
    """Return the names of the stored fields and private attributes from which a model class takes its state."""
    fields = (alias for item in kind.model_fields.items() for alias in _names(*item))
    return {*SPECIAL_FIELDS, *fields, *kind.__private_attributes__}


def _names(name: str, field: Any) -> list[str]:
    """Return the names under which another version of the class may have stored a field."""
    aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
    return [name, *(alias for alias in aliases if isinstance(alias, str))]


def _matched(kind: Any, stored: dict[str, Any], extra: dict[str, Any]) -> tuple[dict[str, Any], ...]:
    """Divide what another version of the class has stored into today's fields, other fields and the extra ones."""
    fields = kind.model_fields
    rest = extra | stored
    found = {name: rest.pop(name) for name in fields if name in stored}
    for name, field in fields.items():
        for alias in _names(name, field):
            if name not in found and alias in rest:
                found[name] = rest.pop(alias)
    check_change(kind, stored, fields, [name for name in fields if name not in found and fields[name].is_required()])
    unknown = {name: rest.pop(name) for name in stored if name in rest}
    check_renaming(kind, unknown, [name for name in fields if name not in found])
    return found, unknown, rest


def _validated(kind: Any, values: dict[str, Any], unset: Any, unchecked: Any = ()) -> dict[str, Any]:
    """Return the values as the types of their fields. Raise ValueError, without the value, if one is invalid.

    pydantic does not validate defaults, so an unset field may hold anything, as in `limit: int = None`. It is converted
    only if it is a dict, which stands for a subclass such as defaultdict in data that has no `*base` records.
    """
    valid = dict(values)
    for name, validate in validators_of(kind).items():
        if name not in values or name in unchecked:
            continue
        if name not in unset or type(values[name]) is dict:
            try:
                valid[name] = validate(values[name])
            except sys.modules["pydantic_core"].ValidationError as error:
                if name not in unset:
                    raise ValueError(f"the field {name} is invalid: {error.errors()[0]['msg']}") from None
    return valid


def _with_defaults(kind: Any, stored: dict[str, Any]) -> dict[str, Any]:
    """Return the values of all fields, in the order of the class."""
    values: dict[str, Any] = {}
    for name, field in kind.model_fields.items():
        if name in stored:
            values[name] = stored[name]
        elif kind.model_config.get("validate_default") if field.validate_default is None else field.validate_default:
            values |= _validated(kind, {name: default_of(field, values)}, unset=())
            if kind.model_config.get("use_enum_values") and isinstance(values[name], Enum):
                values[name] = values[name].value
        else:
            values[name] = default_of(field, values)
    return values


def _private_attributes(kind: Any, stored: dict[str, Any], values: dict[str, Any]) -> dict[str, Any] | None:
    if not kind.__private_attributes__:
        return None
    private: dict[str, Any] = {}
    for name, attribute in kind.__private_attributes__.items():
        value = stored[name] if name in stored else default_of(attribute, values | private)
        if value is not sys.modules["pydantic_core"].PydanticUndefined:
            private[name] = value
    return private


def _base_model() -> Any:
    return getattr(sys.modules.get("pydantic.main"), "BaseModel", None)


def _origin(kind: Any) -> Any:
    """Return `Page` for `Page[int]`, and any other model class itself."""
    return kind.__pydantic_generic_metadata__["origin"] or kind


def _arguments(kind: Any) -> str:
    """Return text that identifies the type arguments of a generic model. It is compared, and never evaluated."""
    text = ", ".join(map(repr, kind.__pydantic_generic_metadata__["args"]))
    if not text:
        return ""
    return re.sub(r" at 0x[0-9a-f]+", "", text).replace("__mp_main__", SCRIPT)
