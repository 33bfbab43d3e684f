"""The manager's log says when failovers take longer than usual."""

import logging
from types import SimpleNamespace

from zkv.runtime.manager.server import _ManagerServer


def test_beginning_and_end_of_a_slowdown_are_logged_once_each(caplog):
    server = SimpleNamespace(_slowdown=1)
    with caplog.at_level(logging.INFO, "zkv.manager"):
        for slowdown in (1, 10, 10, 1, 1):
            _ManagerServer._log_slowdown(server, SimpleNamespace(slowdown=slowdown))
    began, ended = caplog.messages
    assert "10 times as long" in began
    assert "usual speed" in ended
