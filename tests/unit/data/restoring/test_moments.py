"""The times that `zkv admin restore --to` accepts and refuses."""

import time
from datetime import datetime

import pytest

from zkv.data.restoring.moments import parse_moment
from zkv.errors import UsageError
from zkv.text.cluster import local_time


def ms(text):
    return round(1000 * datetime.fromisoformat(text).timestamp())


NOW_MS = ms("2027-01-09T14:30:00Z")


@pytest.fixture(autouse=True)
def central_europe():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("10m", "2027-01-09T14:20"),
        ("1h30m", "2027-01-09T13:00"),
        ("0s", "2027-01-09T14:30"),
        ("14:02", "2027-01-09T13:02"),
        ("9:02:03", "2027-01-09T08:02:03"),
        ("14:02 UTC", "2027-01-09T14:02"),
        ("00:10+10:00", "2027-01-09T14:10"),
        ("2027-01-08 14:02:03.123", "2027-01-08T13:02:03.123"),
        ("2027-01-08 14:02:03.123 CET", "2027-01-08T13:02:03.123"),
        ("2026-07-01T14:02", "2026-07-01T12:02"),
        ("2026-10-25 02:30+01:00", "2026-10-25T01:30"),
        ("2026-10-25 02:30 CEST", "2026-10-25T00:30"),
        ("20270108T140203Z", "2027-01-08T14:02:03"),
    ],
)
def test_time_is_local_unless_it_names_its_zone(text, utc):
    assert parse_moment(text, NOW_MS) == ms(f"{utc}Z")


def test_time_of_an_event_means_its_millisecond():
    assert parse_moment(local_time(NOW_MS - 1001), NOW_MS) == NOW_MS - 1001


@pytest.mark.parametrize(
    "text",
    [
        *(
            "",
            "10",
            "-5m",
            "yesterday",
            "25:00",
            "2027-01-08",
            "01/02/2027 14:02",
            "2027-02-30 14:02",
            "0001-01-01 0:00",
        ),
        *("14:02 EST", "14:02 CEST", "2:02 PM", "9" * 400 + "d", "999999999999d"),
        "15:31",  # in the future
        "2026-10-25 02:30",  # occurred twice
        "2026-03-29 02:30",  # was skipped
    ],
)
def test_invalid_or_ambiguous_time_is_refused(text):
    with pytest.raises(UsageError):
        parse_moment(text, NOW_MS)
