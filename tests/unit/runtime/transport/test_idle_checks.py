"""When the listeners of a process in idle mode must be checked."""

import mmap

import pytest
import zmq

from zkv.core.protocol.access import Rejections
from zkv.core.settings import ManagerConfig
from zkv.runtime.transport import connection_limits
from zkv.runtime.transport.auth import IDLE_CHECK_MS, Listeners


@pytest.fixture
def listeners():
    with zmq.Context() as context:
        made = Listeners(context, ManagerConfig(in_memory=True))
        yield made
        made.close()


def test_idle_listeners_are_checked_only_for_a_reason(listeners, monkeypatch):
    monkeypatch.setattr(connection_limits, "_page_faults", lambda: 7)
    rejections = Rejections()
    listeners.tick(rejections, 0.0)
    assert not listeners.needs_tick(rejections, IDLE_CHECK_MS - 1)
    assert listeners.needs_tick(rejections, IDLE_CHECK_MS)
    rejections.offenders.add(b"route")
    assert listeners.needs_tick(rejections, 1.0)
    listeners.connections.due_ms = 1.0
    assert listeners.needs_tick(Rejections(), 1.0)


def test_growth_of_the_process_is_a_reason(listeners):
    listeners.tick(Rejections(), 0.0)
    with mmap.mmap(-1, mmap.PAGESIZE) as page:
        page[0] = 1
        assert listeners.needs_tick(Rejections(), 1.0)
