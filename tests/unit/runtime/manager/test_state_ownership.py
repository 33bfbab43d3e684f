"""A manager with a full disk stops only when it has something to store on which others may rely."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv.core.manager.cluster_clock import Anchor
from zkv.core.manager.effects import Persist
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
