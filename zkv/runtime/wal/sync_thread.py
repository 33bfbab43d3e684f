"""The background thread that syncs a WAL."""

from __future__ import annotations

import threading
from collections.abc import Callable


class SyncThread:
    """Calls `sync` every `interval_s`, and on request, between `start` and `stop`."""

    def __init__(self, sync: Callable[[], None], interval_s: float) -> None:
        self._sync = sync
        self._interval_s = interval_s
        self.is_stopped = False
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run, name="wal-sync", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def wake(self) -> None:
        """Make the thread sync immediately."""
        self._wake.set()

    def stop(self) -> bool:
        """Wait for a sync in progress, and end the thread. Return whether it had been started."""
        self.is_stopped = True
        self._wake.set()
        if self._thread.ident is None:
            return False
        self._thread.join()
        return True

    def _run(self) -> None:
        while True:
            self._wake.wait(self._interval_s)
            self._wake.clear()
            if self.is_stopped:
                return
            self._sync()
