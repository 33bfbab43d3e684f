"""Parsing of cluster addresses."""

import pytest

from zkv import SettingError
from zkv.core.locations import Location, parse_location


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        *((f"{scheme}db:5550", Location("tcp://db:5550")) for scheme in ("", "tcp://", "zkv://", " ZKV://")),
        ("db:5550/\r\n", Location("tcp://db:5550")),
        ("[::1]:5550/shop", Location("tcp://[::1]:5550", "shop")),
        ("zkv://a:1, b:2,tcp://c:3/shop/", Location("tcp://a:1,tcp://b:2,tcp://c:3", "shop")),
        ("zkv://a:1/0?secret=/etc/zkv%20key&timeout_s=2.5", Location("tcp://a:1", "0", "/etc/zkv key", 2.5)),
        ("zkv://localhost", Location("tcp://localhost:5550")),
        ("ZKV://10.0.0.1/shop?timeout_s=2", Location("tcp://10.0.0.1:5550", "shop", None, 2.0)),
        ("zkv://[::1]/shop", Location("tcp://[::1]:5550", "shop")),
        ("zkv://a, b:2,zkv://c.example", Location("tcp://a:5550,tcp://b:2,tcp://c.example:5550")),
        ("zkv://", Location("")),
        ("zkv:///shop", Location("", "shop")),
    ],
)
def test_location_is_parsed(text, expected):
    assert parse_location(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "db",
        "tcp://",
        "tcp://db",
        "zkv://5550",
        "zkv://db:",
        "zkv://db,",
        "db:65536",
        "redis://db:1",
        "u:p@db:1",
        "a:1,",
        "a:1/b/c",
        "a:1?db=0",
        "a:1?timeout_s=x",
        5550,
    ],
)
def test_invalid_location_is_refused(text):
    with pytest.raises(SettingError):
        parse_location(text)


def test_password_is_not_repeated_in_the_error():
    with pytest.raises(SettingError) as raised:
        parse_location("zkv://user:hunter2@db:5550")
    assert "hunter2" not in str(raised.value)
