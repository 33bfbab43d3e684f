"""Durations as text."""

import pytest

from zkv.core.durations import exact_duration, parse_duration
from zkv.errors import SettingError


@pytest.mark.parametrize(
    ("text", "duration_s"),
    [("90", 90), ("0.5", 0.5), ("500ms", 0.5), ("15m", 900), (" 15 min ", 900), ("1h30m", 5400), ("1.5d", 129_600)],
)
def test_duration_is_parsed_and_survives_formatting(text, duration_s):
    assert parse_duration(text) == parse_duration(exact_duration(duration_s)) == duration_s


@pytest.mark.parametrize("text", ["", "h", "-1h", "1M", "1h30", "1,5h", "hourly", "nan", "1e9", "9" * 400])
def test_unclear_duration_is_refused(text):
    with pytest.raises(SettingError, match="is not a duration"):
        parse_duration(text)
