"""Generate the functions that encode and decode message records, from the fields of named tuples.

The annotation of a field carries a `FieldCodec`, which says how the field is encoded and how it is validated on
arrival. All columns of a record must have the same length.

The two functions of a record are compiled once from source text, as `namedtuple` does. A loop over the fields would add
2 µs to each message.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import cache
from typing import Annotated, Any, Final, NamedTuple, get_args, get_type_hints

from zkv.core.protocol import wire
from zkv.core.protocol.wire import Malformed


class FieldCodec(NamedTuple):
    """The encoding and validation of one field."""

    pack: Callable[[Any], Any] | None = None
    """Converts the field to a type that MessagePack supports; None if no conversion is needed."""
    read: Callable[[Any], Any] | None = None
    """The inverse of `pack`, which raises `Malformed`; None if no conversion is needed."""
    test: str = ""
    """An inline alternative to `read`: a Python expression over `{0}` that must be true."""
    is_column: bool = False
    """Whether the field has one item for each row, and must therefore be as long as the other columns."""
    compile: Callable[[], FieldCodec] | None = None
    """If set, it returns the real codec. A process then compiles only the records that it uses."""


def number_up_to(maximum: int) -> FieldCodec:
    """Return the codec of an integer from 0 to `maximum`."""
    return FieldCodec(test=f"type({{0}}) is int and 0 <= {{0}} <= {maximum}")


Number = Annotated[int, number_up_to(2**64 - 1)]
Real = Annotated[float, FieldCodec(read=wire.real)]
Text = Annotated[str, FieldCodec(test="type({0}) is str")]
Flag = Annotated[bool, FieldCodec(test="type({0}) is bool")]
Octets = Annotated[bytes, FieldCodec(test="type({0}) is bytes")]
Numbers = Annotated[Sequence[int], FieldCodec(list, lambda item: list(map(wire.number, _as_list(item))))]
"""An array of numbers."""
Texts = Annotated[Sequence[str], FieldCodec(list, lambda item: [wire.text(element) for element in _as_list(item)])]
Table = Annotated[dict[str, Any], FieldCodec(test="type({0}) is dict")]
"""A map with string keys, whose values the receiver must validate."""
Counts = Annotated[
    dict[str, int],
    FieldCodec(
        test="type({0}) is dict and all(type(k) is str and type(n) is int and 0 <= n < 2**50 for k, n in {0}.items())"
    ),
]
U8s = Annotated[bytes, FieldCodec(bytes, test="type({0}) is bytes", is_column=True)]
U16s = Annotated[Sequence[int], FieldCodec(wire.pack_u16, wire.unpack_u16, is_column=True)]
U64s = Annotated[Sequence[int], FieldCodec(wire.pack_u64, wire.unpack_u64, is_column=True)]
Items = Annotated[Sequence[Any], FieldCodec(test="type({0}) is list", is_column=True)]
"""A column of arbitrary objects."""
Keys = Annotated[Sequence[Any], FieldCodec(test="type({0}) is list and are_keys(map(type, {0}))", is_column=True)]


class RecordCodec(NamedTuple):
    """The functions that convert a record to and from its MessagePack body."""

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    """Raises one of `wire.UNPARSABLE`."""


def as_array(record: type[tuple[Any, ...]], own_length: Collection[str] = ()) -> RecordCodec:
    """Compile the codec of a record that is sent as an array.

    The columns named in `own_length` must have equal lengths, but may differ in length from the other columns.
    """
    hints = get_type_hints(record, include_extras=True)
    scope: dict[str, Any] = {"new": tuple.__new__, "record": record, "listed": _as_list, "refuse": _refuse}
    scope["are_keys"] = frozenset((str, bytes)).issuperset
    packed: list[str] = []
    steps: list[str] = []
    columns: dict[bool, list[tuple[bool, str]]] = {False: [], True: []}
    fields = ""
    for name in record._fields:  # type: ignore[attr-defined]
        codec, may_be_nil = _codec_of(hints[name])
        scope[f"pack_{name}"] = codec.pack
        scope[f"read_{name}"] = codec.read
        field = f"_{name}"  # the prefix avoids shadowing a name in `scope`
        fields += f"{field}, "
        unless_nil = f"None if {field} is None else " if may_be_nil else ""
        or_nil = f"{field} is None or " if may_be_nil else ""
        packed.append(field if codec.pack is None else f"{unless_nil}pack_{name}({field})")
        if codec.read is not None:
            steps.append(f"{field} = {unless_nil}read_{name}({field})")
        if codec.test:
            steps.append(f"{or_nil}{codec.test.format(field)} or refuse(record, {name!r})")
        if codec.is_column:
            columns[name in own_length].append((may_be_nil, name))
    for alike in filter(None, columns.values()):
        (_, first), *others = sorted(alike)  # the columns that cannot be nil come first
        for may_be_nil, name in others:
            or_nil = f"_{name} is None or " if may_be_nil else ""
            steps.append(f"{or_nil}len(_{name}) == len(_{first}) or refuse(record, {name!r})")
    body = "".join(f"    {step}\n" for step in steps)
    exec(
        f"def fields_of(one):\n    {fields}= one\n    return [{', '.join(packed)}]\n"
        f"def record_of(body):\n    {fields}= body if type(body) is list else listed(body)\n"
        f"{body}    return new(record, ({fields}))\n",
        scope,
    )
    return RecordCodec(scope["fields_of"], scope["record_of"])


_IDENTITY: Final = FieldCodec()


def _codec_of(hint: Any) -> tuple[FieldCodec, bool]:
    """Return the codec of a field, and whether the field may be nil."""
    for annotated in (hint, *get_args(hint)):
        for annotation in getattr(annotated, "__metadata__", ()):
            if isinstance(annotation, FieldCodec):
                codec = annotation.compile() if annotation.compile else annotation
                may_be_nil = type(None) in get_args(hint)
                return codec, may_be_nil
    return _IDENTITY, False


def _refuse(record: type[tuple[Any, ...]], name: str) -> None:
    raise Malformed(f"{record.__name__}: {name} has the wrong type, range or length")


def _as_list(item: object) -> list[Any]:
    if type(item) is list:
        return item
    raise Malformed("expected an array")


# --- other encodings --------------------------------------------------------------------------------------------------


def array_of(record: type[tuple[Any, ...]], form: Callable[[Any], RecordCodec] = as_array) -> FieldCodec:
    """Return the codec of a field that is an array of `record`, each in this `form`."""

    @cache
    def compiled() -> FieldCodec:
        fields_of, record_of = form(record)
        return FieldCodec(lambda rows: list(map(fields_of, rows)), lambda item: list(map(record_of, _as_list(item))))

    return FieldCodec(compile=compiled)


def as_single_field(record: type[tuple[Any, ...]]) -> RecordCodec:
    """Return the codec of a record that is sent as its only field, without an enclosing array."""
    fields_of, record_of = as_array(record)
    return RecordCodec(lambda instance: fields_of(instance)[0], lambda body: record_of([body]))


def open_ended(record: type[tuple[Any, ...]], appended: int = 0) -> RecordCodec:
    """Return the codec of a record that is sent as an array to which later releases may append fields.

    A sender may omit the last `appended` fields, which are then None.
    """
    length = len(record._fields)  # type: ignore[attr-defined]
    fields_of, record_of = as_array(record)
    return RecordCodec(fields_of, lambda body: record_of((_as_list(body) + [None] * appended)[:length]))


def with_optional_last(record: type[tuple[Any, ...]]) -> RecordCodec:
    """Return the codec of an array whose last field is omitted if it is None."""
    shorter = len(record._fields) - 1  # type: ignore[attr-defined]
    fields_of, record_of = as_array(record)

    def encode(instance: Any) -> Any:
        fields = fields_of(instance)
        return fields[:shorter] if instance[-1] is None else fields

    def decode(body: Any) -> Any:
        if len(_as_list(body)) == shorter:
            body = [*body, None]
        return record_of(body)

    return RecordCodec(encode, decode)


def with_optional_fields(record: type[tuple[Any, ...]], count: int) -> RecordCodec:
    """Return a codec like `with_optional_last`, for a record with `count` such fields at its end."""
    full = len(record._fields)  # type: ignore[attr-defined]
    fields_of, record_of = as_array(record)

    def encode(instance: Any) -> Any:
        length = full
        while length > full - count and instance[length - 1] is None:
            length -= 1
        return fields_of(instance)[:length]

    def decode(body: Any) -> Any:
        lacking = full - len(_as_list(body))
        if 0 < lacking <= count:
            body = body + [None] * lacking
        return record_of(body)

    return RecordCodec(encode, decode)


def nested(record: type[tuple[Any, ...]]) -> FieldCodec:
    """Return the codec of a field that is an `open_ended` record."""
    return FieldCodec(compile=lambda: FieldCodec(*open_ended(record)))


def as_nil(record: type[tuple[Any, ...]]) -> RecordCodec:
    """Return the codec of a record without fields, which is sent as nil."""
    return RecordCodec(lambda _: None, lambda _: record())


def as_map(record: type[tuple[Any, ...]]) -> RecordCodec:
    """Return the codec of a record that is sent as a map keyed by its field names.

    Fields that are None are omitted, and receivers ignore unknown names, so fields can be added later. The field names
    are part of the wire format.
    """
    names: tuple[str, ...] = record._fields  # type: ignore[attr-defined]
    fields_of, record_of = as_array(record)

    def map_of(instance: Any) -> Any:
        return {name: item for name, item in zip(names, fields_of(instance), strict=True) if item is not None}

    def one_of(body: Any) -> Any:
        if type(body) is not dict:
            raise Malformed("expected a map")
        return record_of(list(record(**{name: body[name] for name in names if name in body})))

    return RecordCodec(map_of, one_of)
