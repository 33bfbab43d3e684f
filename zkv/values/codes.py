"""The extension type codes of values (listed in docs/internals/protocol.md), and helpers that show values in error
messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgpack import ExtType

from zkv.core.protocol import collections
from zkv.errors import ProtocolError, UsageError, WrongType

if TYPE_CHECKING:
    from zkv.codecs import Codec

Wire: TypeAlias = bytes | str | int | float | bool | ExtType
"""The wire form of a value."""

DEPTH_LIMIT: Final = 64
"""The maximum nesting depth of containers in one value."""

CODE_PACKED: Final = 1
"""A value that MessagePack encodes as nil, an array or a map, including everything that it contains."""
CODE_ARRAY: Final = 2
"""A numpy array or scalar."""

# These codes appear as the first item of an array within CODE_PACKED, and give the array's Python type.
CODE_TUPLE: Final = 3
CODE_SET: Final = 4
CODE_FROZENSET: Final = 5
CODE_RECORD: Final = 6
"""A dataclass, a named tuple, a pydantic model or an instance of a subclass."""

# These codes appear as a whole value or within CODE_PACKED.
CODE_MEMBER: Final = 7
"""An Enum member."""
CODE_INT: Final = collections.CODE_INT
"""An integer beyond 64 bits."""
CODE_DECIMAL: Final = 9
CODE_COMPLEX: Final = 10
CODE_UUID: Final = 11
CODE_DATETIME: Final = 12
CODE_DATE: Final = 13
CODE_TIME: Final = 14
CODE_TIMEDELTA: Final = 15
CODE_CODEC: Final = 16
"""Bytes produced by the codec of `Client(codec=…)`."""
CODE_COLLECTION: Final = collections.CODE_COLLECTION
"""The header of a collection, which only nodes create."""


def encoded_by(codec: Codec, value: Any) -> ExtType:
    """Return the extension that holds the codec's bytes. Raise UsageError if the codec rejects the value."""
    try:
        return ExtType(CODE_CODEC, codec.encode(value))
    except Exception as error:
        raise UsageError(
            f"the codec cannot encode a value of type {name_of(type(value))}: {type(error).__name__}: {error}"
        ) from error


def not_a_value(data: bytes) -> WrongType:
    """Return the error for a read of a key that holds the header of a collection, whose data is given."""
    header = collections.header_of(ExtType(CODE_COLLECTION, data))
    kind = "collection" if header is None else collections.KIND_NAMES.get(header.kind, "collection")
    return WrongType(f"the key holds a {kind}, not a value: open it with {kind.replace(' ', '_')}(name)")


def too_deep() -> UsageError:
    """Return the error for a value that exceeds `DEPTH_LIMIT`."""
    return UsageError(f"the value is nested deeper than {DEPTH_LIMIT} levels, or contains itself")


def decoding_error(error: Exception, what: str, decode: Callable[[], object]) -> Exception:
    """Return the exception to raise after `decode` has raised `error`.

    Decoders raise exceptions of any type, and so do signal handlers. Only invalid data fails a second time.
    """
    try:
        decode()
    except Exception:  # noqa: BLE001 - see above
        return ProtocolError(f"cannot decode {what}: {type(error).__name__}: {error}")
    return error


def name_of(kind: type) -> str:
    """Return the name of a type for use in an error message."""
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def short(value: Any) -> str:
    """Return an abbreviated `repr` of a value for use in an error message."""
    try:
        text = repr(value)
    except Exception:  # noqa: BLE001 - str() of an int of 4301 digits is a ValueError, a __repr__ may raise anything
        return f"a very large {name_of(type(value))}"
    return text if len(text) <= 60 else text[:50] + "…"
