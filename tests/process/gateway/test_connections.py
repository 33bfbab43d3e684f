"""The commands that describe a connection and the server."""

import pytest

from tests.support.gateway import OK, Typed

pytestmark = pytest.mark.process


def test_client_list_shows_what_the_client_has_said(ask):
    assert ask.pipeline([["client", "setname", "a"], ["client", "setinfo", "LIB-NAME", "b"]]) == [OK, OK]
    assert b" name=a lib-name=b " in ask("client", "list")
    assert ask("client", "info") == ask("client", "list")
    assert ask("acl", "whoami") == b"default"


def test_server_describes_itself(ask):
    assert b"redis_version:7.0" in ask("info")
    assert ask("command", "count") == sum(b"|" not in name for name in ask("command", "list"))


def test_reset_makes_the_connection_like_a_new_one(ask):
    ask.pipeline([["set", "a", 0], ["client", "setname", "a"], ["select", 1], ["watch", "a"], ["set", "a", 1]])
    for state in (["subscribe", "news"], ["multi"], ["hello", 3]):
        ask(*state)
        assert ask("reset") == Typed("+", b"RESET")
        assert ask.pipeline([["multi"], ["get", "a"], ["publish", "news", "x"], ["exec"]])[-1] == [b"0", 0]
    assert b" name= " in ask("client", "info")
    assert b" resp=2" in ask("client", "info")
