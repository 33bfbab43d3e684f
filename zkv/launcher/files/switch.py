"""Replaces the cluster in a data directory by its successor, so that a kill leaves one of them whole (SAFETY 73).

    .zkv-reshard/new/   the successor: its nodes, its manager and its `plan.json`
    .zkv-replaced/      the old cluster, until the successor has served

The data directory itself cannot be renamed, because it may be a mount point or hold other files. One rename therefore
decides the switch: it replaces `plan.json` by a marker. The next start then moves the remaining directories, and
the new `plan.json` last. The marker has a version that no reader of plans accepts, so nothing starts on a mixture.
"""

from __future__ import annotations

import os
import shutil
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from zkv.errors import SettingError
from zkv.launcher.files.datadir import SPEC_FILE
from zkv.launcher.files.dir_lock import DirectoryLock
from zkv.runtime.files.atomic import sync_path, write_atomically

WORK_DIR: Final = ".zkv-reshard"
"""The launcher of a private cluster holds its lock."""
NEW_DIR: Final = f"{WORK_DIR}/new"
REPLACED_DIR: Final = ".zkv-replaced"
_MARKER: Final = b'{"version": 3, "switching": true}'
_EXIT_WAIT_S: Final = 10.0
_POLL_S: Final = 0.02


def decide(data_dir: Path) -> None:
    """Make the complete successor the cluster of a locked data directory. Call `settle` next. Raises OSError."""
    new = data_dir / NEW_DIR
    (data_dir / REPLACED_DIR).mkdir(mode=0o700)
    for path in (*new.rglob("*"), new, new.parent, data_dir):
        sync_path(path)
    write_atomically(data_dir / SPEC_FILE, _MARKER)


def is_decided(data_dir: Path) -> bool:
    """Return whether a switch has been decided, and is not complete. Raises OSError."""
    if not (data_dir / NEW_DIR / SPEC_FILE).exists():
        return False
    has_begun = any(data_dir.glob(f"{REPLACED_DIR}/*"))  # this holds even if the marker has been lost
    return has_begun or (data_dir / SPEC_FILE).read_bytes() == _MARKER


def settle(data_dir: Path) -> None:
    """Complete the switch of a locked data directory if it was decided, and else abandon it. Raises OSError."""
    if not (data_dir / WORK_DIR).exists():
        return
    if is_decided(data_dir):
        _move_into_place(data_dir)
    with closing(DirectoryLock(data_dir / WORK_DIR)) as lock:
        deadline_s = time.monotonic() + _EXIT_WAIT_S
        while not _try_to_take(lock) and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)  # the private cluster of a start that was killed is still exiting
        lock.take()
        shutil.rmtree(data_dir / WORK_DIR)


def _try_to_take(lock: DirectoryLock) -> bool:
    with suppress(BlockingIOError):
        lock.take()
    return lock.is_held


def _move_into_place(data_dir: Path) -> None:
    new = data_dir / NEW_DIR
    for name in sorted(path.name for path in new.iterdir() if path.is_dir()):
        if (data_dir / name).exists():
            _move(name, data_dir, data_dir / REPLACED_DIR)
        _move(name, new, data_dir)
    _move(SPEC_FILE, new, data_dir)


def _move(name: str, source: Path, target: Path) -> None:
    (source / name).replace(target / name)
    sync_path(target)
    sync_path(source)


def recover(data_dir: Path) -> None:
    """Settle a change of shards that was interrupted, before a start reads the directory. Raises SettingError."""
    if not os.path.exists(data_dir / WORK_DIR):
        return
    try:
        with closing(DirectoryLock(data_dir)) as lock:
            lock.take()
            settle(data_dir)
    except BlockingIOError:
        raise SettingError(f"another start is changing the number of shards in {data_dir}: wait for it") from None
    except OSError as error:
        raise SettingError(f"cannot recover from the interrupted change of shards in {data_dir}: {error}") from None


def discard_replaced(data_dir: Path) -> None:
    """Delete the cluster that a switch has replaced. Raises OSError.

    Call this only once all shards have been served without it. It must precede the building of another successor,
    because `is_decided` would take these files for the beginning of that switch.
    """
    if (data_dir / REPLACED_DIR).exists():
        shutil.rmtree(data_dir / REPLACED_DIR)
        sync_path(data_dir)
