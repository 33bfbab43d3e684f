"""Register records as the bodies of frames, encode and decode them, and define the fields that they share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, NamedTuple, TypeVar

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import FieldCodec, RecordCodec, U64s, as_array, number_up_to

M = TypeVar("M", bound=tuple[Any, ...])
Record = type[tuple[Any, ...]]
KIND_OF: Final[dict[Record, int]] = {}
"""The frame kind of each record."""


class _Codecs(dict[Record, RecordCodec]):
    """Compiles the codec of a record on first use.

    Compiling all of them takes 25 ms, an eighth of the startup time of `zkv-client`, which needs only a few.
    """

    def __init__(self) -> None:
        super().__init__()
        self.factories: dict[Record, Callable[[Any], RecordCodec]] = {}

    def __missing__(self, record: Record) -> RecordCodec:
        form = self[record] = self.factories[record](record)
        return form


CODECS: Final = _Codecs()
"""The codec of each record type."""


def body_of(kind: int, make: Callable[[Any], RecordCodec] = as_array) -> Callable[[type[M]], type[M]]:
    """Return a decorator that registers a record as the body of frames of `kind`."""

    def enter(record: type[M]) -> type[M]:
        KIND_OF[record] = kind
        CODECS.factories[record] = make
        return record

    return enter


def packed(message: tuple[Any, ...]) -> bytes:
    """Return the encoded body of a message."""
    return wire.pack(CODECS[type(message)].encode(message))


def encode(message: tuple[Any, ...], cluster: int, sender: int, target: int, map_version: int) -> bytes:
    """Return a message as a complete frame."""
    return wire.encode_header(KIND_OF[type(message)], cluster, sender, target, map_version) + packed(message)


def read(record: type[M], frame: bytes) -> M:
    """Return the message in a frame, which must be of the record's kind. Raises one of `wire.UNPARSABLE`."""
    message: M = CODECS[record].decode(wire.decode_body(frame))
    return message


MAX_COUNT: Final = 2**50
"""Highest count or measurement, chosen so that the sum over all members fits into 64 bits."""
Count = Annotated[int, number_up_to(MAX_COUNT)]
Id = Annotated[int, number_up_to(2**63 - 1)]
"""An identifier. It has 63 bits because some stores hold it as a signed integer."""
ShortText = Annotated[str, FieldCodec(test="type({0}) is str and len({0}) <= 64")]
"""A short string that the manager keeps for each member."""


class Epochs(NamedTuple):
    """A list of shards with the epoch of each."""

    shards: U64s
    epochs: U64s
