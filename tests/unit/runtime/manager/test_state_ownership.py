"""A manager with a full or stalled disk stops only when it has something to store on which others may rely."""

import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv.core.manager.cluster_clock import Anchor
from zkv.core.manager.effects import OperatorEvent, Persist, Send
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.state.pages import StatePages
from zkv.runtime.manager.state_ownership import SoleOwnership, StateUnwritable
from zkv.runtime.manager.stores.interface import StoreUnavailable
from zkv.runtime.manager.stores.sqlite import Sqlite


def test_manager_continues_if_only_the_anchor_cannot_be_stored(monkeypatch):
    renewal = Persist(None, anchor=Anchor(1, 1))
    steps = [[Persist(None, ManagerHarness().disk)], [renewal], [renewal._replace(layout="")]]
    with closing(SoleOwnership(None)) as ownership:
        ownership.core = Mock(step=Mock(side_effect=steps))
        ownership.step((), ())
        monkeypatch.setattr(Sqlite, "swap", Mock(side_effect=StoreUnavailable("the disk is full")))
        assert ownership.step((), ()) == [renewal]
        with pytest.raises(StateUnwritable):
            ownership.step((), ())


class Stalled:
    """A manager with one stored event, whose writes in the background wait until `thaw` is set."""

    def __init__(self, directory, monkeypatch):
        self.ownership = SoleOwnership(str(directory))
        self.log = EventLog(())
        self.ownership.core = Mock(log=self.log)
        self.step(Persist(None, ManagerHarness().disk), self.event("manager"))
        self.thaw = threading.Event()
        swap = Sqlite.swap

        def stalled_swap(*arguments):
            assert self.thaw.wait(60)
            return swap(*arguments)

        monkeypatch.setattr(Sqlite, "swap", stalled_swap)

    def event(self, kind) -> OperatorEvent:
        self.log.add(kind, kind)
        return self.log.take()[0]

    def step(self, *effects, ready=()):
        self.ownership.core.step.return_value = list(effects)
        assert self.ownership.step((), ready) == list(effects)

    def listed(self):
        listing = self.log.listing(0, 10)
        assert listing["last"] == len(listing["events"])
        return [event["kind"] for event in listing["events"]]


def kinds_in(store):
    return [event.kind for event in StatePages(store.read()[1]).stored.events]


@pytest.fixture
def stalled(tmp_path, monkeypatch):
    stalled = Stalled(tmp_path / "state", monkeypatch)
    with closing(stalled.ownership):
        yield stalled
        stalled.thaw.set()


def test_replies_wait_for_no_observation_and_list_only_stored_events(stalled):
    stalled.step(stalled.event("disk"), Send(b"route", b"frame"))
    stalled.step(Persist(None, anchor=Anchor(1, 1)), stalled.event("stall"), Send(b"route", b"frame"))
    assert stalled.listed() == kinds_in(stalled.ownership._store) == ["manager"]
    stalled.thaw.set()
    stalled.step(ready={stalled.ownership.fd})
    assert stalled.listed() == ["manager", "disk"]
    stalled.step(ready={stalled.ownership.fd})
    assert stalled.listed() == kinds_in(stalled.ownership._store) == ["manager", "disk", "stall"]


@pytest.mark.parametrize("is_event", [False, True])
def test_change_is_stored_with_all_earlier_events_before_its_step_ends(stalled, is_event):
    stalled.step(stalled.event("disk"))
    stalled.step(stalled.event("stall"))
    stalled.thaw.set()
    stalled.step(stalled.event("flush") if is_event else Persist(None, factors={"a": 0.5}))
    store = stalled.ownership._store
    assert kinds_in(store) == ["manager", "disk", "stall"] + ["flush"] * is_event
    assert StatePages(store.read()[1]).stored.factors == ({} if is_event else {"a": 0.5})


def test_manager_stops_if_an_event_cannot_be_stored(stalled, monkeypatch):
    monkeypatch.setattr(Sqlite, "swap", Mock(side_effect=StoreUnavailable("the disk is full")))
    stalled.step(stalled.event("disk"))
    with pytest.raises(StateUnwritable):
        stalled.step(ready={stalled.ownership.fd})


def test_stop_stores_the_remaining_events(tmp_path, monkeypatch):
    stalled = Stalled(tmp_path, monkeypatch)
    with closing(stalled.ownership):
        stalled.step(stalled.event("disk"))
        stalled.step(stalled.event("stall"))
        stalled.thaw.set()
    with closing(Sqlite(tmp_path)) as store:
        assert kinds_in(store) == ["manager", "disk", "stall"]
