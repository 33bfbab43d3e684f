"""Encode a value whose objects have attributes (see `zkv.values.attributes`), and decide which of them are stored.

Invariant: an attribute never makes the encoding fail. Each is first encoded on trial. If that fails, the object is
offered to the codec, and otherwise the attribute is omitted with a warning. The fields are stored in either case, so
that a reader without the codec still gets them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgpack import ExtType

from zkv._signals import is_interruption
from zkv.core.settings import ClusterSettings
from zkv.core.units import exact_size
from zkv.errors import TooLarge, UsageError
from zkv.values.attributes import OBJECT, PREFIX, ROW_STATE
from zkv.values.codes import CODE_RECORD, Wire, encoded_by, name_of
from zkv.values.forms import packed_record
from zkv.values.losses import warn_once
from zkv.values.models.state import PRIVATE

if TYPE_CHECKING:
    from zkv.codecs import Codec

LIMIT_BYTES: Final = ClusterSettings().value_limit_bytes
"""A larger value is stored without attributes. A client applies lower limits later (`zkv.client.fitting`)."""
LEVELS_LIMIT: Final = 8
"""The length of the longest chain of attributes that is stored, as in `node.next.next`."""

OnAttributes = Callable[[Any, dict[str, Any], Any], Any]
"""Takes an object, its attributes and what would be packed without them, and returns what to pack."""
_Encode = Callable[[Any, int, "Codec | None", OnAttributes], Wire]

_UNSUPPORTED: Final = "they hold an unsupported type: use a cached_property, or a codec that accepts the object"
_OWN_STATE: Final = "the class defines how it is pickled: make them fields, or use a codec that accepts the object"
_CYCLIC: Final = "they form a cycle or a long chain: set them again after reading"
_HASH: Final = "a hash differs between processes: use a cached_property"
_SUBCLASS: Final = "it is converted to its base type: use a dataclass"
_UNSTABLE: Final = "they changed while they were encoded: use a cached_property"
LARGE: Final = (
    f"the write would be too large for the cluster's --value-limit-bytes, for {exact_size(LIMIT_BYTES)}, or for the "
    "limit of a transaction or pipeline: store them separately"
)
COMPARED: Final = "the items of a deque are compared by their fields: make them fields"


class _Encoded:
    """What this process has encoded so far."""

    has_attributes = False
    """Whether any value had attributes. Until then, a client need not search its writes for them."""


ENCODED: Final = _Encoded()


def encode_whole(encode: _Encode, value: Any, limit_bytes: int, codec: Codec | None) -> Wire:
    """Return the wire form of `value`, with all attributes that can be stored."""
    try:
        whole = encode(value, min(limit_bytes, LIMIT_BYTES), codec, _Pass(encode, codec, {}).pack)
    except Exception as error:  # if the fields have caused it, it is raised again below
        if is_interruption(error):
            raise
        reason = LARGE if isinstance(error, UsageError) else _UNSTABLE
    else:
        ENCODED.has_attributes = True
        return whole
    return encode(value, limit_bytes, codec, partial(omit_attributes, reason))


def omit_attributes(reason: str, value: Any, names: Iterable[str], packed: Any) -> Any:
    """Warn that the attributes are not stored, and return `packed`."""
    warn_of_omission(reason, type(value), names)
    return packed


def warn_of_omission(reason: str, kind: type, names: Iterable[str]) -> None:
    """Warn that an object of this class is stored without these attributes."""
    warn_once(kind, "store", f"a {name_of(kind)} is stored without the attributes {', '.join(names)}, because {reason}")


class _Verdict(NamedTuple):
    """The result of an attribute's trial."""

    attribute: Any
    """Keeps its `id` from being reused."""
    obstacle: str = ""
    """The reason why it cannot be stored, if there is one."""
    own_bytes: int = 0
    """Its size without the attributes that it contains."""
    levels: int = 0


class _TrialFailed(Exception):
    """Ends the trial of an attribute that contains an object which cannot be stored whole. Its text is the obstacle."""


class _Pass:
    """One run of the encoder: over the value itself at level 0, and over an attribute on trial at the other levels."""

    def __init__(self, encode: _Encode, codec: Codec | None, verdicts: dict[int, _Verdict], level: int = 0) -> None:
        self._encode = encode
        self._codec = codec
        self._verdicts = verdicts
        self._level = level
        self._added_bytes = 0
        self._added_levels = 0

    def pack(self, value: Any, attributes: dict[str, Any], packed: Any) -> Any:
        """Return `packed` with the attributes that can be stored."""
        kind: type = type(value)
        if not is_record(packed):
            return self._omit(_SUBCLASS, value, attributes, packed)
        kept = {}
        obstacles = {}
        for name, attribute in attributes.items():
            verdict = _Verdict(attribute, _OWN_STATE) if _defines_pickling(kind) else self._verdict(attribute)
            if _is_hash_of(value, attribute):
                obstacles[name] = _HASH
            elif verdict.obstacle:
                obstacles[name] = verdict.obstacle
            else:
                kept[PREFIX + name] = attribute
                self._count(verdict.own_bytes, verdict.levels)
        # A cycle alone is not offered to the codec, which would store a whole tree once for each of its nodes.
        needs_codec = {_UNSUPPORTED, _OWN_STATE} & set(obstacles.values())
        encoded = self._offer(value) if needs_codec else None
        if encoded:
            kept[PREFIX + OBJECT] = encoded
            self._count(len(encoded.data), 0)
        else:
            lost = {name: obstacle for name, obstacle in obstacles.items() if name != ROW_STATE}
            if lost:
                self._omit("; or ".join(sorted(set(lost.values()))), value, lost, packed)
        return _with_private(packed, kept) if kept else packed

    def _verdict(self, attribute: Any) -> _Verdict:
        key = id(attribute)
        if key not in self._verdicts:
            self._verdicts[key] = _Verdict(attribute, _CYCLIC)  # applies if its own trial meets it again
            if self._level < LEVELS_LIMIT:
                self._verdicts[key] = _Pass(self._encode, None, self._verdicts, self._level + 1)._try(attribute)
        return self._verdicts[key]

    def _try(self, attribute: Any) -> _Verdict:
        try:
            wire = self._encode(attribute, LIMIT_BYTES, None, self.pack)
        except _TrialFailed as failure:
            return _Verdict(attribute, str(failure))
        except TooLarge:
            return _Verdict(attribute, LARGE)
        except Exception as error:  # a lazy container runs the application's code
            if is_interruption(error):
                raise
            return _Verdict(attribute, _UNSUPPORTED)
        if self._added_levels >= LEVELS_LIMIT:
            return _Verdict(attribute, _CYCLIC)
        data = wire.data if isinstance(wire, ExtType) else wire
        size_bytes = len(data) if isinstance(data, str | bytes) else 1
        return _Verdict(attribute, own_bytes=size_bytes - self._added_bytes, levels=self._added_levels + 1)

    def _offer(self, value: Any) -> ExtType | None:
        try:
            return None if self._codec is None else encoded_by(self._codec, value)
        except UsageError as error:
            if is_interruption(error):
                raise
            return None

    def _omit(self, reason: str, value: Any, names: Iterable[str], packed: Any) -> Any:
        if self._level:
            raise _TrialFailed(reason)
        return omit_attributes(reason, value, names, packed)

    def _count(self, size_bytes: int, levels: int) -> None:
        """Raise TooLarge early, because the copies of an attribute that many objects share could fill the memory."""
        self._added_bytes += size_bytes
        self._added_levels = max(self._added_levels, levels)
        if self._added_bytes > LIMIT_BYTES:
            raise TooLarge(f"the attributes have more than {LIMIT_BYTES} bytes")


@lru_cache(maxsize=1024)
def _defines_pickling(kind: type) -> bool:
    """Return whether the class chooses which state leaves the process, for example to withhold a password."""
    methods = (getattr(kind, name) for name in ("__getstate__", "__reduce__", "__reduce_ex__"))
    packages = {(getattr(method, "__module__", None) or "builtins").partition(".")[0] for method in methods}
    return not packages <= {"builtins", "dataclasses", "pydantic"}


def _is_hash_of(value: Any, attribute: Any) -> bool:
    """Return whether an attribute memoises the object's hash. A small number is rather an id that serves as one."""
    try:
        return type(attribute) is int and abs(attribute) >= 2**32 and hash(value) == attribute
    except Exception as error:
        if is_interruption(error):
            raise
        return False


def is_record(packed: Any) -> bool:
    """Return whether something that is about to be packed, or was only unpacked, is a record."""
    if type(packed) is not list or not packed:
        return False
    return type(packed[0]) is ExtType and packed[0].code == CODE_RECORD


def _with_private(packed: list[Any], entries: dict[str, Any]) -> list[Any]:
    """Return the record with further entries in its map `*private`."""
    name, *fields = packed[0].data.decode().split(" ")
    stored = dict(zip(fields, packed[1:], strict=True))
    stored[PRIVATE] = stored.get(PRIVATE, {}) | entries
    return packed_record(" ".join((name, *stored)), stored.values())
