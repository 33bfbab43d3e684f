"""Undoes what a local start has changed in its data directory, if it fails before the cluster is ready.

The launcher writes `plan.json` of an existing cluster, and adds or drains nodes, only after the data is served. That
leaves the files of a new cluster, a generated secret, and the settings that the manager has amended. WALs and shard
maps are never rolled back, because some shards may have acknowledged writes.
"""

from __future__ import annotations

import shutil
from contextlib import closing, suppress
from pathlib import Path

from zkv.core.manager.state.pages import StatePages
from zkv.launcher.files.datadir import SECURE_MARKER, SPEC_FILE
from zkv.launcher.spec import MANAGER, ClusterSpec, node_names
from zkv.runtime.manager.stores.sqlite import Sqlite
from zkv.runtime.wal.verify import stored_state


class Rollback:
    """What the data directory held before a start. Use it only while the directory is locked and no process runs."""

    def __init__(self, spec: ClusterSpec, data_dir: Path, *, is_resuming: bool) -> None:
        self._state_dir = data_dir / MANAGER
        self._is_resuming = is_resuming
        names = ["secret"] if is_resuming else [*node_names(spec.nodes), MANAGER, SPEC_FILE, SECURE_MARKER, "secret"]
        self._new = [data_dir / name for name in names if not (data_dir / name).exists()]
        self._state = None
        with suppress(OSError):  # a start does not otherwise need room for temporary files
            self._state = stored_state(self._state_dir) if is_resuming else None

    def apply(self) -> None:
        """Undo the changes. Raises OSError or ZkvError."""
        if self._is_resuming:
            self._restore_settings()
        elif self._has_formed():
            return
        for path in self._new:
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)

    def _restore_settings(self) -> None:
        if self._state is not None:
            with closing(Sqlite(self._state_dir)) as store:
                version, pages = store.read()
                changed = StatePages(pages).amend(self._state.settings.to_wire())
                if changed:
                    store.swap(version, changed)

    def _has_formed(self) -> bool:
        """Return whether a node may have served. The manager stores its first map before any node learns of it."""
        with closing(Sqlite(self._state_dir)) as store:
            stored = StatePages(store.read()[1]).stored
        return stored is not None and stored.map.version > 0
