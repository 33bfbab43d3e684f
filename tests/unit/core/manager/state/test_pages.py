"""The manager's durable state: it can be read back, and versions and epochs never decrease."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.wording import raises
from zkv.core.manager.effects import OperatorEvent, Persist, StoredState
from zkv.core.manager.event_log import EVENTS_KEPT
from zkv.core.manager.state import pages
from zkv.core.manager.state.pages import DamagedState, StatePages
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, UP, Delta, Member, Shard, ShardMap
from zkv.errors import SettingError, UsageError, ZkvError
from zkv.runtime.manager.stores.sqlite import FILE_NAME, Sqlite

SETTINGS = ClusterSettings(nodes=2, replicas=2, shards=2, lease_ms=500)
A, B, C = (Member(2**62 + n, name, f"tcp://h:{n}", "", 1.5, UP) for n, name in enumerate("ABC"))
CREATE = Persist(None, StoredState(2**63 - 5, SETTINGS, ShardMap.empty(2**63 - 5)))
FORM = Persist(Delta(2**63 - 5, 0, 1, {n: Shard(1, 1, (A.boot, B.boot)) for n in range(2)}, (A, B, C)))
CHANGE = Persist(
    Delta(2**63 - 5, 1, 2, {1: Shard(2, 2, (B.boot,), (A.boot,), (A.boot,))}, (A._replace(state=DEAD),), (C.boot,))
)


def write(store: Sqlite, *effects: Persist | OperatorEvent) -> StoredState | None:
    version, found = store.read()
    state = StatePages(found)
    assert store.swap(version, state.write(effects)) == version + 1
    return state.stored


def stored_in(directory: Path) -> StoredState | None:
    with closing(Sqlite(directory)) as store:
        return StatePages(store.read()[1]).stored


def test_written_state_is_read_back(tmp_path: Path) -> None:
    directory = tmp_path / "made" / "for it"
    assert stored_in(directory) is None
    with closing(Sqlite(directory)) as store:
        for persist in (CREATE, FORM, CHANGE):
            kept = write(store, persist)
        assert store.swap(2, {"cluster": b"of an old version"}) is None
    assert stored_in(directory) == kept
    assert kept is not None
    assert kept.map.shards[1].wait_list == (A.boot,)
    assert C.boot not in kept.map.members


@pytest.mark.parametrize(
    "wrong",
    [
        pytest.param(CREATE, id="created twice"),
        pytest.param(FORM, id="a version twice"),
        pytest.param(Persist(Delta(2**63 - 5, 3, 4, {})), id="a version left out"),
        pytest.param(Persist(Delta(7, 2, 3, {})), id="another cluster"),
        pytest.param(Persist(Delta(2**63 - 5, 2, 3, {1: Shard(1, 3, (B.boot,))})), id="an epoch goes back"),
        pytest.param(Persist(Delta(2**63 - 5, 2, 3, {1: Shard(3, 3, (C.boot,))})), id="a member not in sync"),
        pytest.param(Persist(Delta(2**63 - 5, 2, 3, {0: Shard(1, 3, (A.boot,))})), id="a change without an epoch"),
    ],
)
def test_illegal_change_is_rejected_and_leaves_the_state_unchanged(wrong: Persist) -> None:
    state = StatePages({})
    state.write((CREATE, FORM, CHANGE))
    kept = state.stored
    with raises(ZkvError):
        state.write([wrong])
    assert state.stored == kept


@pytest.mark.extended
def test_largest_state_fits_one_transaction_and_a_change_writes_few_pages() -> None:
    state, cluster = StatePages({}), 2**63 - 5
    create = Persist(None, StoredState(cluster, replace(SETTINGS, shards=65536), ShardMap.empty(cluster)))
    form = Persist(Delta(cluster, 0, 1, dict.fromkeys(range(65536), Shard(1, 1, (A.boot, B.boot))), (A, B, C)))
    written = state.write(
        [create, form, *(OperatorEvent("join", "", {}, number) for number in range(1, 2 * EVENTS_KEPT))]
    )
    assert len(written) < 128
    changed = state.write([Persist(Delta(cluster, 1, 2, {5000: Shard(2, 2, (B.boot,))}))])
    assert changed.keys() == {"cluster", "shards/4"}
    found = StatePages(written | changed).stored
    assert found is not None
    assert replace(found, events=()) == state.stored


def test_placement_resets_and_events_are_read_back(tmp_path: Path) -> None:
    with closing(Sqlite(tmp_path)) as store:
        write(store, CREATE, OperatorEvent("manager", "starts", {"boot": "a"}, 1, 7))
        write(store, FORM._replace(layout="{}"))
        write(store, Persist(Delta(2**63 - 5, 1, 2, {1: Shard(2, 2, (C.boot,), created_epoch=2)})))
        write(store, Persist(None, layout="[]", factors={"A": 0.75, "B": 1.25}))
        write(store, Persist(None, backfilled={0: frozenset((C.boot,))}))
        for numbers in (range(2, EVENTS_KEPT + 305), range(EVENTS_KEPT + 305, EVENTS_KEPT + 310)):
            write(store, *(OperatorEvent("join", f"node {number}", {}, number) for number in numbers))
    kept = stored_in(tmp_path)
    assert kept is not None
    assert (kept.layout, kept.resets, kept.map.shards[1].created_epoch) == ("[]", 1, 2)
    assert kept.factors == {"A": 0.75, "B": 1.25}
    assert [event.number for event in kept.events] == [*range(310, EVENTS_KEPT + 310)]
    assert kept.backfilled == {0: {C.boot}}
    assert kept.events[-1] == OperatorEvent("join", f"node {EVENTS_KEPT + 309}", {}, EVENTS_KEPT + 309)


def test_change_before_the_cluster_exists_is_rejected() -> None:
    with raises(ZkvError):
        StatePages({}).write([FORM])


def test_state_directory_is_locked_against_a_second_manager(tmp_path: Path) -> None:
    state = Sqlite(tmp_path)
    other = f"from zkv.runtime.manager.stores.sqlite import Sqlite; Sqlite({str(tmp_path)!r})"
    done = subprocess.run([sys.executable, "-c", other], capture_output=True, text=True, check=False)
    with raises(SettingError) as refused:
        Sqlite(tmp_path)
    assert str(refused.value) in done.stderr
    write(state, CREATE)
    state.close()
    Sqlite(tmp_path).close()


def test_killed_manager_releases_the_lock_and_keeps_its_last_change(tmp_path: Path) -> None:
    killed = (
        f"import os, runpy, signal; names = runpy.run_path({__file__!r}); "
        f"state = names['Sqlite']({str(tmp_path)!r}); "
        "names['write'](state, names['CREATE'], names['FORM']); os.kill(os.getpid(), signal.SIGKILL)"
    )
    done = subprocess.run([sys.executable, "-c", killed], capture_output=True, text=True, check=False)
    assert done.returncode == -9, done.stderr
    kept = stored_in(tmp_path)
    assert kept is not None
    assert kept.map.version == 1


def test_invalid_file_and_unknown_format_are_reported(tmp_path: Path) -> None:
    path = tmp_path / FILE_NAME
    path.write_bytes(b"not a database" * 100)
    with pytest.raises(DamagedState, match=FILE_NAME):
        Sqlite(tmp_path)
    path.unlink()
    with closing(Sqlite(tmp_path)) as store, pytest.MonkeyPatch.context() as patch:
        patch.setattr(pages, "FORMAT", 99)
        write(store, CREATE)
    with pytest.raises(UsageError, match=r" 99\b"):
        Sqlite(tmp_path)


def test_file_in_place_of_the_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for place in (tmp_path / "file", tmp_path / "file" / "state"):
        with raises(UsageError):
            Sqlite(place)
