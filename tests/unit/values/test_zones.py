"""A time zone comes back with its rules, or is refused."""

import datetime as dt

import pydantic
import pytest

from zkv import UsageError
from zkv.values import TYPED
from zkv.values.codes import CODE_DATETIME

HOUR = dt.timedelta(hours=1)


@pytest.mark.parametrize(
    ("zone", "suffix"),
    [(dt.timezone(HOUR), b""), (dt.timezone(HOUR, "UTC+01:00"), b""), (dt.timezone(HOUR, "CET"), b"[name=CET]")],
)
def test_only_a_named_offset_has_a_tag(zone, suffix):
    stored = TYPED.encode(dt.datetime(2026, 1, 1, tzinfo=zone))
    assert stored == (CODE_DATETIME, b"2026-01-01T00:00:00+01:00" + suffix)
    assert TYPED.decode(stored).tzname() == zone.tzname(None)


@pytest.mark.parametrize("offset", ["+00:00", "-03:30"])
def test_offset_that_pydantic_has_parsed_is_stored_as_a_plain_offset(offset):
    text = f"2026-01-01T00:00:00{offset}"
    assert TYPED.encode(pydantic.TypeAdapter(dt.datetime).validate_python(text)) == (CODE_DATETIME, text.encode())


def test_zone_of_another_class_is_refused_although_it_has_a_key():
    class Keyed(dt.tzinfo):
        key = "Europe/Berlin"

        def utcoffset(self, _):
            return HOUR

    with pytest.raises(UsageError, match="ZoneInfo"):
        TYPED.encode(dt.datetime(2026, 7, 1, tzinfo=Keyed()))


@pytest.mark.extended
def test_zone_of_dateutil_is_refused_unless_it_is_fixed():
    tz = pytest.importorskip("dateutil.tz")
    with pytest.raises(UsageError, match="ZoneInfo"):
        TYPED.encode(dt.datetime(2026, 1, 1, tzinfo=tz.gettz("Europe/Berlin")))
    for zone in (tz.UTC, tz.tzoffset(None, 3600), tz.tzoffset("BRT", -10800)):
        value = dt.datetime(2026, 1, 1, tzinfo=zone)
        assert TYPED.decode(TYPED.encode(value)).isoformat() == value.isoformat()
