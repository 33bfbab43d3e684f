"""The launcher's link to a manager that replies too late."""

from contextlib import closing
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from tests.process.support import WAIT_S
from zkv.errors import ManagerUnreachable
from zkv.launcher.control.manager_link import ManagerRequests


@pytest.mark.parametrize(("is_connected", "reconnections"), [(True, 0), (False, 2)])
def test_request_is_repeated_on_the_same_connection_if_that_is_established(monkeypatch, is_connected, reconnections):
    link = Mock(is_connected=lambda: is_connected)
    monkeypatch.setattr("zkv.runtime.client.admin_link.AdminLink", lambda *_, **__: link)
    send = Mock(side_effect=[ManagerUnreachable("slow"), ManagerUnreachable("slow"), "reply"])
    outcomes = SimpleQueue()
    with closing(ManagerRequests(post=lambda callback: callback(), on_error=outcomes.put)) as requests:
        requests.manager_up("tcp://127.0.0.1:1")
        requests.request(send, outcomes.put, outcomes.put)
        assert outcomes.get(timeout=WAIT_S) == "reply"
    assert link.connect.call_count == reconnections
