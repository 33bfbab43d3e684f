"""Encode a datetime or time with its time zone, as in RFC 9557: 2026-07-01T12:00:00+02:00[Europe/Berlin].

A `ZoneInfo` is stored as its key, and a zone with a fixed offset as that offset and its name. Any other zone is
refused, because a sum that crosses a change of daylight saving time would be wrong with the offset alone.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from msgpack import ExtType

from zkv.errors import UsageError, ZkvError
from zkv.values.codes import name_of, short

_FOLD_TAG: Final = "[fold=1]"
_NAME_TAG: Final = "[name="


def encode_zoned(value: Any) -> bytes:
    """Return the text of a value with its offset, and with the key of its zone if that has one.

    A value without an offset gets a tag if `fold` is set, which marks the repeated hour at the end of daylight saving
    time.
    """
    key = getattr(value.tzinfo, "key", None)
    second = value.fold and value.utcoffset() is None
    return "".join((value.isoformat(), f"[{key}]" if key else "", _FOLD_TAG if second else "")).encode()


def with_zone(value: Any, packed: ExtType) -> ExtType:
    """Add the name of a fixed offset to the result of `encode_zoned`. Raise UsageError if the zone cannot be stored."""
    zone = value.tzinfo
    datetime = sys.modules["datetime"]
    if zone is None or zone is datetime.UTC:
        return packed
    has_key = bool(getattr(zone, "key", None))
    if has_key and _is_zone_info(zone):
        return packed
    if has_key or (type(zone) is not datetime.timezone and not _is_fixed(value)):
        raise UsageError(
            f"cannot store a {name_of(type(value))} with the time zone {short(zone)}, whose rules would be lost: "
            "convert it to UTC or to a named zone, as in value.astimezone(ZoneInfo('Europe/Berlin'))"
        )
    name = value.tzname()
    default = datetime.timezone(value.utcoffset()).tzname(None)
    if name in (None, default):
        return packed
    if type(zone) is not datetime.timezone and name == default.removeprefix("UTC"):  # pydantic's spelling of no name
        return packed
    return ExtType(packed.code, packed.data + f"{_NAME_TAG}{name}]".encode())


def _is_zone_info(zone: Any) -> bool:
    """Return whether a zone would come back from its key. Those of other libraries, such as dateutil, have keys too."""
    import zoneinfo

    return isinstance(zone, zoneinfo.ZoneInfo)


def _is_fixed(value: Any) -> bool:
    """Return whether the value's zone has an offset that depends on no date, and has it in both halves of the year."""
    zone = value.tzinfo
    offset = zone.utcoffset(None)
    if offset is None or offset != value.utcoffset():
        return False
    if not hasattr(value, "month"):
        return True
    return all(value.replace(month=month, day=1).utcoffset() == offset for month in (1, 7))


def decode_zoned(kind: Any, data: bytes) -> Any:
    """Return the datetime or time. Raise ZkvError if this machine lacks its zone."""
    whole, has_name, name = data.decode().partition(_NAME_TAG)
    text, _, key = whole.removesuffix(_FOLD_TAG).partition("[")
    value = kind.fromisoformat(text)
    if whole.endswith(_FOLD_TAG):
        return value.replace(fold=1, tzinfo=_zone(key.removesuffix("]")) if key else None)
    if not key:
        if text[-16:-7] in ("+00:00:00", "-00:00:00"):
            value = value.replace(tzinfo=_subsecond_offset(text[-16:]))
        if has_name:
            value = value.replace(tzinfo=type(value.tzinfo)(value.utcoffset(), name.removesuffix("]")))
        return value
    zone = _zone(key.removesuffix("]"))
    for fold in (0, 1):
        local = value.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == value.utcoffset():
            return local
    return value.astimezone(zone)  # the zone's rules differ on this machine, so preserve the instant


def _subsecond_offset(offset: str) -> Any:
    """Return the zone for an offset below one second, such as "+00:00:00.000001". Python 3.11 parses it as zero."""
    from datetime import timedelta, timezone

    return timezone(timedelta(microseconds=int(offset[0] + offset[-6:])))


def _zone(key: str) -> Any:
    import zoneinfo

    try:
        return zoneinfo.ZoneInfo(key)
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
        raise ZkvError(f"cannot decode a value with the unknown time zone {key}: pip install tzdata") from None
