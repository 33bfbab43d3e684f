"""Derive validators for stored fields from a model's core schema, which `pydantic_core.core_schema` specifies.

Invariant: these validators call no function of the application, import nothing, and leave a valid value unchanged.

A stored field is the *output* of the model's validation, so it must not go through all of it again: a password would be
hashed twice, a `FutureDate` would expire, and an `ImportString` would import a stored name. Only the parts of the
schema that are listed here are kept. Any other part accepts every value.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Final

Schema = dict[str, Any]

_ANY: Final[Schema] = {"type": "any"}
_KEPT_TYPES: Final = frozenset(
    {"none", "bool", "int", "float", "complex", "decimal", "str", "bytes", "uuid", "literal", "enum", "fraction"}
    | {"date", "time", "datetime", "timedelta", "url", "multi-host-url"}
    | {"list", "tuple", "set", "frozenset", "dict", "deque", "ordered-dict", "counter", "nullable", "lax-or-strict"}
)
_KEPT_CODE: Final = (
    "collections.",
    "ipaddress.",
    "pathlib.",
    "pydantic.networks._Base",
    "pydantic.types.SecretStr",
    "pydantic.types.SecretBytes",
    "pydantic._internal._generate_schema.GenerateSchema._path_schema.",
    "pydantic._internal._std_types_schema.",  # older versions convert paths and collections here
    "pydantic._internal._validators.defaultdict_validator",
    "pydantic._internal._validators.ip_",
)
"""Prefixes of the names of the functions and classes with which pydantic merely converts a value to its type."""
_DROPPED_KEYS: Final = frozenset(
    ("ref", "metadata", "serialization", "now_op", "missing", "strict", "strip_whitespace")
)
"""Strict mode is meant for input. It would reject the dict that stands for an OrderedDict in data without `*base`."""
_CONFIG: Final = {
    **dict.fromkeys(("strict", "str_strip_whitespace", "str_to_lower", "str_to_upper"), False),
    "hide_input_in_errors": True,
}
_CHILD_KEYS: Final = ("schema", "items_schema", "keys_schema", "values_schema", "lax_schema", "strict_schema")
_DELEGATES: Final = {"default": "schema", "function-before": "schema", "json-or-python": "python_schema"}
"""Type of a schema -> the key of the inner schema that describes its output."""


@lru_cache(maxsize=1024)
def validators_of(model: Any) -> dict[str, Callable[[Any], Any]]:
    """Return a function for each field of a model class, which returns the valid value or raises ValueError."""
    schema = model.__pydantic_core_schema__
    definitions = {definition["ref"]: definition for definition in schema.get("definitions", ())}
    schema = _find("model", schema, definitions)
    config = schema.get("config", {})
    if schema.get("root_model"):
        fields = {"root": schema}
    else:
        fields = _find("model-fields", schema, definitions).get("fields", {})
    validator = sys.modules["pydantic_core"].SchemaValidator
    return {
        name: validator(_reduced(field["schema"], definitions, config), config | _CONFIG).validate_python
        for name, field in fields.items()
    }


def _find(kind: str, schema: Schema, definitions: dict[str, Schema]) -> Schema:
    """Unwrap `schema` until it has the type `kind`. The result is empty if the model has a schema of its own."""
    while schema and schema["type"] != kind:
        schema = definitions[schema["schema_ref"]] if "schema_ref" in schema else schema.get("schema", {})
    return schema


def _reduced(schema: Schema, definitions: dict[str, Schema], config: dict[str, Any]) -> Schema:
    """Return the part of `schema` that keeps the invariant."""
    kind = schema["type"]
    reduce = partial(_reduced, definitions=definitions, config=config)
    if kind in _DELEGATES:
        return reduce(schema[_DELEGATES[kind]])
    if kind == "definition-ref":
        others = dict(definitions)  # a recursive type is checked down to its first repetition
        return _reduced(others.pop(schema["schema_ref"], _ANY), others, config)
    if kind in ("model", "dataclass"):  # its fields are a record of their own
        return {"type": "is-instance", "cls": schema.get("generic_origin") or schema["cls"]}
    if kind == "str" and any(schema.get(case, config.get(f"str_{case}")) for case in ("to_lower", "to_upper")):
        return {"type": "str"}  # its constraints describe the text before the change of case
    if kind == "enum" and schema["cls"]._missing_.__module__ != "enum":  # a conversion would call that method
        return {"type": "is-instance", "cls": schema["cls"]}
    if kind in ("union", "tagged-union"):
        labelled = schema["choices"] if kind == "union" else schema["choices"].values()
        choices = [reduce(choice[0] if type(choice) is tuple else choice) for choice in labelled]
        return _ANY if _ANY in choices else {"type": "union", "choices": choices}
    if kind not in _KEPT_TYPES and not _name_of_code(schema).startswith(_KEPT_CODE):
        return _ANY
    kept = {key: value for key, value in schema.items() if key not in _DROPPED_KEYS}
    for key in kept.keys() & _CHILD_KEYS:
        kept[key] = list(map(reduce, kept[key])) if type(kept[key]) is list else reduce(kept[key])
    return kept


def _name_of_code(schema: Schema) -> str:
    """Return the full name of the function that a schema calls, or of the class that it tests for."""
    code = schema["function"]["function"] if schema["type"].startswith("function-") else schema.get("cls")
    if isinstance(code, partial):
        code = code.func
    return f"{getattr(code, '__module__', '')}.{getattr(code, '__qualname__', '')}"
