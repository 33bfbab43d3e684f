"""A single manager notices that its state is a copy, which may be older than the nodes' maps (SAFETY 30)."""

import shutil
from contextlib import closing

from tests.unit.core.manager.harness import ManagerHarness
from zkv.core.manager.effects import Persist
from zkv.core.manager.state.pages import StatePages
from zkv.runtime.manager.state_ownership import SoleOwnership
from zkv.runtime.manager.stores.sqlite import Sqlite


def is_doubtful_at_start(directory):
    with closing(SoleOwnership(str(directory))) as ownership:
        ownership.begin(lambda pages, now_ms: None, [1, 2], 0.0)
        return ownership.durable.is_doubtful


def test_copied_state_is_doubtful_but_a_renamed_one_is_not(tmp_path):
    with closing(Sqlite(tmp_path / "state")) as store:
        store.swap(0, StatePages({}).write([Persist(None, ManagerHarness().disk)]))
    assert not is_doubtful_at_start(tmp_path / "state")
    shutil.copytree(tmp_path / "state", tmp_path / "copy")
    assert not is_doubtful_at_start((tmp_path / "state").rename(tmp_path / "renamed"))
    assert is_doubtful_at_start(tmp_path / "copy")
    assert is_doubtful_at_start(tmp_path / "copy"), "a restart has ended the doubt"
