"""The commands that describe a connection and the server."""

import pytest

from tests.support.gateway import OK

pytestmark = pytest.mark.process


def test_client_list_shows_what_the_client_has_said(ask):
    assert ask.pipeline([["client", "setname", "a"], ["client", "setinfo", "LIB-NAME", "b"]]) == [OK, OK]
    assert b" name=a lib-name=b " in ask("client", "list")
    assert ask("client", "info") == ask("client", "list")
    assert ask("acl", "whoami") == b"default"


def test_server_describes_itself(ask):
    assert b"redis_version:7.0" in ask("info")
    assert ask("command", "count") == sum(b"|" not in name for name in ask("command", "list"))
